//! The runtimes of tokio.

use std::thread::available_parallelism;

use tokio::runtime::{Builder, Runtime};

/// Returns a runtime with one thread per processor, like `#[tokio::main]`.
pub(crate) fn runtime() -> Runtime {
    with_threads(available_parallelism().map_or(2, usize::from))
}

/// Returns a runtime with one thread, which openraft's own benchmark uses for the clients.
pub(crate) fn for_clients() -> Runtime {
    with_threads(1)
}

fn with_threads(threads: usize) -> Runtime {
    let built = Builder::new_multi_thread().worker_threads(threads).enable_all().build();
    built.expect("threads can be started")
}
