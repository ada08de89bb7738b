//! Captures the warnings of a simulation, which runs on the thread of its test.

use std::cell::RefCell;
use std::io;
use std::sync::Once;

use tracing_subscriber::filter::LevelFilter;

/// Runs `test`, and returns the warnings that it has logged.
pub(crate) fn during(test: impl FnOnce()) -> String {
    static SUBSCRIBE: Once = Once::new();
    SUBSCRIBE.call_once(|| {
        let warnings = tracing_subscriber::fmt().with_max_level(LevelFilter::WARN);
        warnings.with_ansi(false).with_writer(|| Log).init();
    });

    LOG.take();
    test();
    String::from_utf8(LOG.take()).unwrap()
}

struct Log;

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.with_borrow_mut(|log| log.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

thread_local! {
    static LOG: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}
