//! The async runtime of this process. All other modules are independent of the runtime.

use std::str::FromStr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{future, io, thread};

use futures::FutureExt as _;
use futures::future::RemoteHandle;
use kontiki::BoxError;
use kontiki::runtime::{Net, Runtime, Smol, Tokio};
use smol::Executor;

/// A runtime on which the benchmark can run.
#[derive(Clone, Copy)]
pub(crate) enum RuntimeKind {
    Smol,
    Tokio,
}

impl RuntimeKind {
    pub(crate) const ALL: [Self; 2] = [Self::Smol, Self::Tokio];

    /// Returns the name that `--runtime` accepts.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Smol => "smol",
            Self::Tokio => "tokio",
        }
    }
}

impl FromStr for RuntimeKind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let kind = Self::ALL.into_iter().find(|kind| kind.name() == name);
        kind.ok_or_else(|| format!("there is no runtime `{name}`; use `smol` or `tokio`"))
    }
}

/// Tasks, timers and sockets in one trait object.
pub(crate) trait Environment: Net + Runtime {}

impl<T: Net + Runtime> Environment for T {}

/// Starts a runtime with one thread for each core, and runs `main` on the calling thread.
/// A process must call this function only once.
pub(crate) fn block_on(
    kind: RuntimeKind,
    main: impl Future<Output = Result<(), BoxError>>,
) -> Result<(), BoxError> {
    let threads = thread::available_parallelism()?.get();
    match kind {
        RuntimeKind::Smol => {
            install(start_smol(threads)?);
            smol::block_on(main)
        }
        RuntimeKind::Tokio => {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            let tokio = builder.worker_threads(threads).enable_all().build()?;
            install(Tokio::new(tokio.handle().clone()));
            tokio.block_on(main)
        }
    }
}

/// Returns the runtime that [`block_on`] has started.
pub(crate) fn current() -> Arc<dyn Environment> {
    Arc::clone(CURRENT.get().expect("the benchmark runs inside `block_on`"))
}

/// Runs a task in the background. Dropping the handle cancels the task.
pub(crate) fn spawn<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> RemoteHandle<T> {
    let (task, handle) = task.remote_handle();
    current().spawn(Box::pin(task));
    handle
}

/// Waits for `duration`.
pub(crate) async fn sleep(duration: Duration) {
    current().timer(now() + duration).await;
}

/// Polls `condition` until it holds. `goal` completes the message "timed out waiting for …".
pub(crate) async fn poll_until(goal: &str, condition: impl Fn() -> bool) -> Result<(), BoxError> {
    let deadline = now() + MAX_WAIT;
    while !condition() {
        if now() >= deadline {
            return Err(format!("timed out after {MAX_WAIT:?} waiting for {goal}").into());
        }
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Returns the time of the monotonic clock.
#[expect(clippy::disallowed_methods, reason = "the benchmark measures real time")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

fn start_smol(threads: usize) -> io::Result<Smol> {
    let executor = Arc::new(Executor::new());
    for number in 0..threads {
        let executor = Arc::clone(&executor);
        let work = move || smol::block_on(executor.run(future::pending::<()>()));
        thread::Builder::new().name(format!("smol-{number}")).spawn(work)?;
    }
    Ok(Smol::on(executor))
}

fn install(runtime: impl Environment) {
    CURRENT.set(Arc::new(runtime)).expect("a process has only one runtime");
}

/// The time after which a wait for the servers ends the benchmark.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(120);

static CURRENT: OnceLock<Arc<dyn Environment>> = OnceLock::new();
