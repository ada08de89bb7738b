//! The environment of a node: an async runtime with tasks, time and randomness ([`Runtime`]),
//! sockets ([`Net`]) and a disk ([`Files`]). These are separate traits, so that an environment
//! without sockets or a disk implements only some of them.

use std::fmt::Debug;
use std::future::poll_fn;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
#[cfg(feature = "storage-file")]
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant, SystemTime};

#[cfg(any(feature = "runtime-async-std", feature = "runtime-smol"))]
mod async_io;
#[cfg(feature = "runtime-async-std")]
mod async_std;
mod connect;
mod files;
mod net;
#[cfg(feature = "storage-file")]
mod os_deletion;
#[cfg(feature = "storage-file")]
mod os_directory;
#[cfg(feature = "storage-file")]
mod os_file_system;
#[cfg(feature = "storage-file")]
mod os_files;
#[cfg(feature = "storage-file")]
mod os_worker;
#[cfg(feature = "runtime-sim")]
pub mod sim;
#[cfg(feature = "runtime-smol")]
mod smol;
#[cfg(feature = "runtime-smol")]
mod smol_stream;
#[cfg(any(feature = "runtime-async-std", feature = "runtime-smol", feature = "runtime-tokio"))]
mod socket;
#[cfg(test)]
mod tests;
#[cfg(feature = "runtime-tokio")]
mod tokio;
#[cfg(feature = "runtime-tokio")]
mod tokio_stream;

#[cfg(feature = "runtime-async-std")]
pub use self::async_std::AsyncStd;
pub use self::connect::{ConnectError, Connector, lookup_host};
pub use self::files::{FileId, FileOp, FileSystem, Files, OpenMode};
#[cfg(feature = "tls")]
pub(crate) use self::net::{Adapted, StreamAdapter};
pub use self::net::{BoxStream, ByteReader, FailedStream, Listener, Net, Stream, boxed_stream};
#[cfg(feature = "storage-file")]
pub use self::os_files::OsFiles;
#[cfg(feature = "storage-file")]
pub(crate) use self::os_files::is_disk_full;
#[cfg(feature = "runtime-smol")]
pub use self::smol::Smol;
#[cfg(feature = "runtime-tokio")]
pub use self::tokio::Tokio;

/// A boxed future that can move between threads.
pub type BoxFuture<'a, T = ()> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Runs tasks and provides timers and randomness.
///
/// # Implementing
///
/// Most runtimes need about 40 lines. The [guide](crate::guide::runtimes) has an example. The crate
/// `kontiki-conformance` tests an implementation. No method may block, except the work passed to
/// `spawn_blocking`. Every method may be called from any thread, including threads that do not
/// belong to the runtime.
#[doc(alias("AsyncRuntime"))]
pub trait Runtime: Debug + Send + Sync + 'static {
    /// Runs `task` to completion in the background. Must not poll the task within this call, and
    /// must not cancel it while the runtime exists.
    fn spawn(&self, task: BoxFuture<'static>);

    /// Returns the current time of the monotonic clock.
    fn now(&self) -> Instant;

    /// Returns a timer that completes at `deadline`, or immediately if `deadline` has passed. It
    /// must never complete early.
    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>>;

    /// Runs `work` on a thread that may block. The work starts immediately, before the future is
    /// polled. The future completes when the work has ended.
    ///
    /// Used only for short jobs, because a runtime may have few threads for them. Dropping the
    /// future does not cancel the work. If `work` panics, the future may stay pending or pass on
    /// the panic, but the process must continue.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static>;

    /// Returns the wall-clock time. Used for display, and for the age of a backup. No timeout
    /// depends on it.
    #[expect(
        clippy::disallowed_methods,
        reason = "the default implementation uses the system clock"
    )]
    fn wall_clock(&self) -> SystemTime {
        SystemTime::now()
    }

    /// Returns a random number with a uniform distribution over `u64`.
    ///
    /// Ids of servers and clusters consist of these numbers, so they must differ between processes.
    /// The default implementation derives them from the randomness of the operating system.
    fn random(&self) -> u64 {
        // Each `RandomState` has different keys. The first keys of a thread come from the system.
        RandomState::new().hash_one(0_u8)
    }

    /// Returns the directory at `path`, for [`Builder::data_dir`](crate::Builder::data_dir). The
    /// default implementation uses the file system.
    #[cfg(feature = "storage-file")]
    fn directory(&self, path: &Path) -> io::Result<Arc<dyn Files>> {
        Ok(Arc::new(OsFiles::new(path)?))
    }

    /// Returns whether the network and the disks are simulated, so that no server needs a secret or
    /// a permit. Not part of the API.
    #[doc(hidden)]
    fn is_simulated(&self) -> bool {
        false
    }
}

/// Passes every call to the shared runtime.
impl<R: Runtime + ?Sized> Runtime for Arc<R> {
    fn spawn(&self, task: BoxFuture<'static>) {
        (**self).spawn(task);
    }

    fn now(&self) -> Instant {
        (**self).now()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        (**self).timer(deadline)
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        (**self).spawn_blocking(work)
    }

    fn wall_clock(&self) -> SystemTime {
        (**self).wall_clock()
    }

    fn random(&self) -> u64 {
        (**self).random()
    }

    #[cfg(feature = "storage-file")]
    fn directory(&self, path: &Path) -> io::Result<Arc<dyn Files>> {
        (**self).directory(path)
    }

    fn is_simulated(&self) -> bool {
        (**self).is_simulated()
    }
}

/// A timer that can be reset.
pub trait Timer: Future<Output = ()> + Send {
    /// Changes the deadline, even if the timer has completed.
    fn reset(self: Pin<&mut Self>, deadline: Instant);
}

/// Longer timeouts have the same effect. The runtime may not support them.
pub(crate) const LONGEST: Duration = Duration::from_secs(365 * 24 * 3600);

/// Returns whether the process or the system has too many open files and connections. The same call
/// may succeed later.
pub(crate) fn is_out_of_files(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| OUT_OF_FILES.contains(&code))
}

/// `EMFILE` and `ENFILE`, or on Windows `ERROR_TOO_MANY_OPEN_FILES` and `WSAEMFILE`.
const OUT_OF_FILES: [i32; 2] = if cfg!(windows) { [4, 10_024] } else { [24, 23] };

/// Lets every other task that is ready run before this one continues.
pub(crate) fn yield_now() -> impl Future<Output = ()> {
    let mut yielded = false;
    poll_fn(move |cx| {
        if yielded {
            return Poll::Ready(());
        }

        yielded = true;
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}
