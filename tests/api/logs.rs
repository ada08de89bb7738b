//! Captures the log lines of each thread. A simulation runs on the thread of its test.

use std::cell::RefCell;
use std::io;
use std::sync::Once;

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

/// Begins to capture lines on this thread. All threads share one subscriber, because `tracing` may
/// forget the subscribers of single threads.
pub(crate) fn install() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let targets = Targets::new()
            .with_target("kontiki_transport_tcp", LevelFilter::DEBUG)
            .with_target("kontiki", LevelFilter::WARN);
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).without_time();
        tracing_subscriber::registry().with(lines.with_writer(|| Log).with_filter(targets)).init();
    });
    LINES.set(Some(String::new()));
}

/// Returns the lines since the last call.
pub(crate) fn take_lines() -> String {
    LINES.replace(Some(String::new())).expect("`install` was called on this thread")
}

/// Returns the warnings and errors since the last call.
pub(crate) fn take_warnings() -> String {
    let is_warning = |line: &&str| line.starts_with(" WARN") || line.starts_with("ERROR");
    take_lines().split_inclusive('\n').filter(is_warning).collect()
}

struct Log;

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LINES.with_borrow_mut(|lines| {
            lines.as_mut().map(|lines| *lines += &String::from_utf8_lossy(bytes))
        });
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

thread_local! {
    static LINES: RefCell<Option<String>> = const { RefCell::new(None) };
}
