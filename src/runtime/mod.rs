//! The environment of a node: an async runtime, sockets and a disk.
//!
//! Adapters for tokio, smol and async-std are included, with the features `runtime-tokio`,
//! `runtime-smol` and `runtime-async-std`. The [guide](crate::guide::runtimes_and_http) shows how
//! to use them. A node runs its own tasks and timers, so you call no `tick`. One executor thread is
//! enough, but states and futures must be `Send`.
//!
//! # Writing an adapter
//!
//! | trait | provides | needed by |
//! |---|---|---|
//! | [`Runtime`] | tasks, time, randomness | every node |
//! | [`Net`] | sockets | `Node::builder`, which passes them to the transport and the HTTP server |
//! | [`Files`] | a disk | the durable log and snapshots |
//!
//! An adapter for another runtime implements `Runtime` and `Net` on the same type. It needs no
//! `Files` of its own, because `OsFiles` works with every runtime. If your transport brings its own
//! sockets, and you use neither kontiki's HTTP server nor its client, `dial` and `listen` may
//! return `ErrorKind::Unsupported`.
//!
//! The traits need no feature of kontiki, but `OsFiles` and `Runtime::directory` need
//! `storage-file`. All traits are object-safe, so an adapter is a value that can contain, for
//! example, the handle of an executor.
//!
//! # Example
//!
//! This is a complete adapter for smol. `main` runs the conformance tests of a runtime, and starts
//! a node. The adapter needs `smol = "2"`, `futures = "0.3"` and `async-trait = "0.1"`.
//!
//! ```
//! use std::future::Future;
//! use std::io;
//! use std::pin::Pin;
//! use std::sync::Arc;
//! use std::task::{Context, Poll};
//! use std::time::Instant;
//!
//! use futures::channel::oneshot;
//! use kontiki::Node;
//! use kontiki::runtime::{BoxFuture, BoxStream, Listener, Net, Runtime, Timer, boxed_stream};
//! use kontiki_conformance::{self as conformance, Fixture, RuntimeFixture};
//! use kontiki_transport_tcp::Tcp;
//! use smol::net::{TcpListener, TcpStream};
//!
//! #[derive(Debug)]
//! struct SmolRuntime;
//!
//! impl Runtime for SmolRuntime {
//!     fn spawn(&self, task: BoxFuture<'static>) {
//!         // Without `detach`, dropping the handle would cancel the task.
//!         smol::spawn(task).detach();
//!     }
//!
//!     fn now(&self) -> Instant {
//!         Instant::now()
//!     }
//!
//!     fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
//!         Box::pin(SmolTimer(smol::Timer::at(deadline)))
//!     }
//!
//!     fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
//!         let (done, end) = oneshot::channel::<()>();
//!         smol::unblock(move || {
//!             // Dropped after the work, or when it panics. Both complete the future.
//!             let _done = done;
//!             work();
//!         })
//!         .detach();
//!         Box::pin(async move {
//!             let _ = end.await;
//!         })
//!     }
//! }
//!
//! struct SmolTimer(smol::Timer);
//!
//! impl Timer for SmolTimer {
//!     fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
//!         self.0.set_at(deadline);
//!     }
//! }
//!
//! impl Future for SmolTimer {
//!     type Output = ();
//!
//!     fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
//!         Pin::new(&mut self.0).poll(cx).map(drop)
//!     }
//! }
//!
//! #[async_trait::async_trait]
//! impl Net for SmolRuntime {
//!     async fn dial(&self, address: &str) -> io::Result<BoxStream> {
//!         let stream = TcpStream::connect(address).await?;
//!         stream.set_nodelay(true)?;
//!         Ok(boxed_stream(stream))
//!     }
//!
//!     async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
//!         Ok(Box::new(SmolListener(TcpListener::bind(address).await?)))
//!     }
//! }
//!
//! struct SmolListener(TcpListener);
//!
//! #[async_trait::async_trait]
//! impl Listener for SmolListener {
//!     async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
//!         let (stream, peer) = self.0.accept().await?;
//!         stream.set_nodelay(true)?;
//!         Ok((boxed_stream(stream), peer.to_string()))
//!     }
//!
//!     fn local_address(&self) -> io::Result<String> {
//!         Ok(self.0.local_addr()?.to_string())
//!     }
//! }
//!
//! /// Provides the adapter to the conformance tests.
//! struct SmolFixture;
//!
//! impl Fixture for SmolFixture {}
//!
//! impl RuntimeFixture for SmolFixture {
//!     fn runtime(&self) -> Arc<dyn Runtime> {
//!         Arc::new(SmolRuntime)
//!     }
//! }
//!
//! fn main() -> Result<(), kontiki::Error> {
//!     for case in conformance::runtime::CASES {
//!         conformance::run_case(conformance::runtime::CASES, case.name(), Arc::new(SmolFixture));
//!     }
//!
//!     smol::block_on(async {
//!         let node = Node::builder(SmolRuntime, ())
//!             .in_memory()
//!             .transport(Tcp::listen("127.0.0.1:0"))
//!             .single_server()
//!             .start()
//!             .await?;
//!         node.propose(&()).await?;
//!         Ok(node.shutdown().await?)
//!     })
//! }
//! ```
//!
//! For production, also enable keep-alive on the sockets, for example with the crate `socket2`.
//! Implement [`Net::lookup`] and [`Net::connect`], and return `true` from
//! [`Net::connects_to_kernel`]. Otherwise, a leader whose machine loses power or its network is
//! replaced only after the election timeout.
//!
//! # Testing an adapter
//!
//! Add `kontiki-conformance` to your dev-dependencies. Its macros create a `#[test]` for each
//! requirement, and a failure prints the requirement and its violation. For the example, call
//! `kontiki_conformance::runtime_tests!(SmolFixture)`. Sockets need a `NetFixture` and
//! `net_tests!`, in another module. `files_tests!` tests an implementation of `Files`, but without
//! crashes.
//!
//! Implement `Fixture::run` only if your runtime must poll the tests itself. If futures can be
//! polled both inside and outside your runtime, create the tests once for each case.
//!
//! The tests run 1,000 tasks at once. If your executor starts a thread for each task, the limits on
//! threads (`ulimit -u`, `pids.max` of a container) must permit that.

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
/// Most runtimes need about 40 lines; the [module](crate::runtime) has an example and explains how
/// to test it. The default implementations suit every runtime except simulated ones.
///
/// No method may block, except the work passed to `spawn_blocking`. Every method may be called from
/// any thread, including threads that do not belong to the runtime.
#[doc(alias("AsyncRuntime"))]
pub trait Runtime: Debug + Send + Sync + 'static {
    /// Runs `task` to completion in the background.
    ///
    /// - This call must not poll the task, because the caller may hold a lock that the task needs.
    /// - The task must not be cancelled while the runtime exists.
    /// - The task can be woken from any thread, even while it is being polled, and must then be
    ///   polled again. A task that always wakes itself must not starve others.
    /// - When the task has finished or panicked, everything that it owns must be dropped, because
    ///   that is how other components detect a panic. A panic must not end other tasks.
    ///
    /// A node has a few tasks, and a transport has one or two for each connection. Most are
    /// long-lived and mostly idle.
    fn spawn(&self, task: BoxFuture<'static>);

    /// Returns the current time of a clock that is monotonic across all threads.
    fn now(&self) -> Instant;

    /// Returns a timer that completes at `deadline`, or immediately if `deadline` has passed. It
    /// must never complete early. A deadline can be centuries away.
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

/// A timer that can be reset. It must wake the task that polled it last.
pub trait Timer: Future<Output = ()> + Send {
    /// Changes the deadline, even if the timer has completed. A task that waits for the timer must
    /// be woken at the new deadline, without another poll.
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
