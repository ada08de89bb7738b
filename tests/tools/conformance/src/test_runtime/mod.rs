//! A runtime whose clock does not count the time that a test spends computing.
//!
//! `clock.rs` has the clock and its timers. `task.rs` and `io.rs` stop it while there is work.

use std::fmt;
use std::future::poll_fn;
use std::io::Result as IoResult;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures::future::join;
use kontiki::runtime::{BoxFuture, Files, Net, Runtime, Timer};

mod clock;
mod io;
mod task;
#[cfg(test)]
mod tests;

use self::clock::{Clock, Speed};
use self::task::Tracked;

/// Wraps a real runtime, so that the result of a test does not depend on the speed of the machine.
///
/// Tasks run on the executor of the real runtime, and use its sockets and files. Only the clock is
/// different: it is paused while a task is running or waiting for a CPU, and during blocking work
/// and file operations. A timeout therefore expires only if all tasks have really been waiting for
/// that time, even on an overloaded machine.
///
/// ```
/// use std::time::Duration;
///
/// use kontiki::runtime::{Runtime as _, Smol};
/// use kontiki_conformance::TestRuntime;
///
/// let runtime = TestRuntime::new(Smol::new());
/// smol::block_on(runtime.run(async {
///     let start = runtime.now();
///     // Computing takes no time on this clock, however busy the machine is.
///     std::hint::black_box((0..1_000_000_u64).sum::<u64>());
///     assert_eq!(runtime.now(), start);
///     runtime.timer(start + Duration::from_millis(5)).await;
/// }));
/// ```
///
/// The code under test must get its tasks, timers and time from this runtime. It may have its own
/// sockets. The clock does not wait for other threads or processes, such as a broker, and cannot
/// delay the timers of another library. Set the timeouts of such components to a minute or more.
///
/// A task that is always busy cannot stop the clock forever. The clock then runs at a hundredth of
/// the real speed, and after a minute at the real speed.
///
/// # In a fixture
///
/// For the tests of a transport, the fixture wraps each case in [`run`](Self::run):
///
/// ```
/// use std::sync::Arc;
///
/// use kontiki::runtime::{BoxFuture, Runtime, Smol};
/// use kontiki::transport::Bind as _;
/// use kontiki_conformance::{self as conformance, Fixture, Server, TestRuntime};
/// use kontiki_conformance::{TransportFixture, Violation};
/// use kontiki_transport_tcp::Tcp;
///
/// struct Network(TestRuntime);
///
/// impl Fixture for Network {
///     fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
///         conformance::block_on(self.0.run(case))
///     }
/// }
///
/// #[async_trait::async_trait]
/// impl TransportFixture for Network {
///     fn runtime(&self) -> Arc<dyn Runtime> {
///         Arc::new(self.0.clone())
///     }
///
///     async fn server(&self) -> Server {
///         let settings = Box::new(Tcp::listen("127.0.0.1:0")); // Your transport.
///         let bound = settings.bind(self.runtime(), Arc::new(self.0.clone())).await;
///         let bound = bound.expect("there is a free port");
///         Server { transport: bound.transport, address: bound.address }
///     }
///
///     fn unreachable_address(&self) -> String {
///         "127.0.0.1:9".to_owned()
///     }
/// }
///
/// let fixture = Arc::new(Network(TestRuntime::new(Smol::new())));
/// conformance::run_case(conformance::transport::CASES, "message_arrives_unchanged", fixture);
/// ```
#[derive(Clone)]
pub struct TestRuntime {
    clock: Arc<Clock>,
    executor: Arc<dyn Runtime>,
    net: Option<Arc<dyn Net>>,
}

impl TestRuntime {
    /// Creates a runtime whose clock is never faster than real time, as real sockets require.
    pub fn new(runtime: impl Runtime + Net) -> Self {
        let runtime = Arc::new(runtime);
        Self::with_sockets(Arc::clone(&runtime) as _, runtime)
    }

    pub(crate) fn with_sockets(executor: Arc<dyn Runtime>, net: Arc<dyn Net>) -> Self {
        Self { clock: Clock::new(Arc::clone(&executor), Speed::Real), executor, net: Some(net) }
    }

    /// Creates a runtime whose clock jumps to the next timer when all tasks wait, like the paused
    /// clock of tokio.
    ///
    /// The test must never wait for another thread or process, so this runtime has no sockets. As
    /// in the simulator, blocking work runs on the thread of the task that has started it, and a
    /// node starts no threads for its snapshots.
    pub fn fast_forward(runtime: impl Runtime) -> Self {
        let executor: Arc<dyn Runtime> = Arc::new(runtime);
        Self { clock: Clock::new(Arc::clone(&executor), Speed::FastForward), executor, net: None }
    }

    /// Returns a runtime with the same clock and sockets, whose tasks run on another executor.
    #[must_use]
    pub fn with_executor(&self, executor: impl Runtime) -> Self {
        Self { executor: Arc::new(executor), ..self.clone() }
    }

    /// Runs a test. The clock advances only during this call. When the test ends, all remaining
    /// tasks of this runtime are cancelled.
    pub async fn run<T>(&self, test: impl Future<Output = T>) -> T {
        let pause = self.clock.pause();
        let _running = self.clock.start();
        let mut test = Tracked::new(&self.clock, Box::pin(test));
        drop(pause);

        let mut driver = pin!(join(self.clock.follow_real_time(), self.clock.prevent_standstill()));
        let output = poll_fn(|cx| {
            // The driver never completes.
            let _ = driver.as_mut().poll(cx);
            Pin::new(&mut test).poll(cx)
        });
        output.await.expect("no task is cancelled while a test runs")
    }
}

impl Runtime for TestRuntime {
    fn spawn(&self, task: BoxFuture<'static>) {
        let task = Tracked::new(&self.clock, task);
        self.executor.spawn(Box::pin(async move {
            task.await;
        }));
    }

    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        Box::pin(self.clock.timer(deadline))
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        task::spawn_blocking(&self.clock, &*self.executor, work)
    }

    fn wall_clock(&self) -> SystemTime {
        self.clock.wall_clock()
    }

    fn random(&self) -> u64 {
        self.executor.random()
    }

    fn directory(&self, path: &Path) -> IoResult<Arc<dyn Files>> {
        Ok(Arc::new(io::Pausing::new(&self.clock, self.executor.directory(path)?)))
    }
}

impl fmt::Debug for TestRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestRuntime").field("executor", &self.executor).finish_non_exhaustive()
    }
}

/// The clock is at most this many times slower than real time.
const MAX_SLOWDOWN: u32 = 100;
/// The longest step of a clock at real speed. If the system suspends the process, the clock
/// advances by at most one step.
const MAX_STEP: Duration = Duration::from_millis(10);
