//! Conformance tests for implementations of kontiki's traits.
//!
//! Each trait has a test suite: a list of [`Case`]s, each named after the requirement it checks,
//! and a macro that creates a `#[test]` for each. A fixture creates the implementation under test.
//! All implementations in kontiki pass these suites.
//!
//! Most programs need two of its parts: [`typed_state()`] tests their [`State`](kontiki::State),
//! and a [`Rehearsal`] tests whether a new release applies stored commands like the old one. A
//! [`ReverseRehearsal`] tests whether the old release reads the commands of the new one. For a
//! state in a database, [`database_tests!`] tests the whole contract.
//!
//! ```
//! use std::sync::Arc;
//!
//! use kontiki::runtime::{Runtime, Smol};
//! use kontiki_conformance::{Fixture, RuntimeFixture};
//!
//! struct SmolFixture;
//!
//! impl Fixture for SmolFixture {}
//!
//! impl RuntimeFixture for SmolFixture {
//!     fn runtime(&self) -> Arc<dyn Runtime> {
//!         Arc::new(Smol::new())
//!     }
//! }
//!
//! // In a test module, outside of functions.
//! kontiki_conformance::runtime_tests!(SmolFixture);
//! ```
//!
//! | trait | fixture | macro |
//! |---|---|---|
//! | [`Runtime`] | [`RuntimeFixture`] | [`runtime_tests!`] |
//! | [`Net`](kontiki::runtime::Net) | [`NetFixture`] | [`net_tests!`] |
//! | a `Net`, and the transport over it | [`Sockets`] | [`socket_tests!`] |
//! | [`Files`](kontiki::runtime::Files) | [`FilesFixture`] | [`files_tests!`] |
//! | [`Transport`](kontiki::transport::Transport) | [`TransportFixture`] | [`transport_tests!`] |
//! | [`LogStore`](kontiki::storage::LogStore) | [`LogStoreFixture`] | [`log_store_tests!`] |
//! | [`SnapshotStore`][snapshots] | [`SnapshotStoreFixture`] | [`snapshot_store_tests!`] |
//! | [`State`](kontiki::State) | [`typed_state()`] | [`state_machine_tests!`] |
//! | [`StateMachine`](kontiki::StateMachine) | [`StateMachineFixture`] | [`state_machine_tests!`] |
//! | a `StateMachine` that wraps another one | [`WrapperFixture`] | [`wrapper_tests!`] |
//! | [`Witness`](kontiki::witness::Witness) | [`WitnessFixture`] | [`witness_tests!`] |
//!
//! The tests have the same names for each fixture, so give each fixture its own module.
//!
//! The timeouts of the suites only detect hangs, and most of them take minutes. A `poll_close` that
//! does not close is reported after about five seconds. If the code under test has short timeouts
//! of its own, run it on a [`TestRuntime`], so that it also passes on a busy machine.
//!
//! [snapshots]: kontiki::storage::SnapshotStore

#![allow(
    rustdoc::redundant_explicit_links,
    reason = "rustdoc shows the macros at the crate root, where these names are not in scope"
)]

use std::any::Any;
use std::cell::RefCell;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures::channel::oneshot;
use futures::io::{AsyncRead, AsyncReadExt as _};
use kontiki::runtime::{BoxFuture, Runtime};

/// Returns a [`Violation`] with the given message unless a condition holds.
macro_rules! ensure {
    ($holds:expr, $($message:tt)+) => {
        if !$holds {
            return Err($crate::Violation::new(format!($($message)+)));
        }
    };
}

/// Defines a macro that creates a test for each of these cases.
macro_rules! test_macro {
    (
        ($d:tt) $(#[$doc:meta])* $macro:ident, $suite:ident, $fixture:ident;
        $($(#[$attribute:meta])? $case:ident)*
    ) => {
        $(#[$doc])*
        #[macro_export]
        macro_rules! $macro {
            ($d fixture:expr) => {$(
                #[test]
                $(#[$attribute])?
                fn $case() {
                    let fixture: ::std::sync::Arc<dyn $crate::$fixture> =
                        ::std::sync::Arc::new($d fixture);
                    $crate::run_case($crate::$suite::CASES, stringify!($case), fixture);
                }
            )*};
        }
    };
}

/// Defines the list of cases of a suite, and the macro that creates their tests.
///
/// The module of the suite has a function `execute`, which runs each case.
macro_rules! suite {
    (
        ($d:tt) $(#[$doc:meta])* $macro:ident, $suite:ident, $fixture:ident;
        $($module:ident { $($(#[doc = $requirement:literal])+ $case:ident,)* })*
    ) => {
        /// All cases, from basic to advanced requirements.
        pub const CASES: &[$crate::Case<dyn $fixture>] = &[$($(
            $crate::Case {
                name: stringify!($case),
                requirement: concat!($($requirement),+),
                run: |fixture| {
                    let case = $module::$case(::std::sync::Arc::clone(&fixture));
                    Box::pin(execute(fixture, case))
                },
            },
        )*)*];

        test_macro! { ($d) $(#[$doc])* $macro, $suite, $fixture; $($($case)*)* }
    };
    // A second macro creates the same tests, but marks those of the last module as ignored.
    (
        ($d:tt) $(#[$doc:meta])* $macro:ident, $suite:ident, $fixture:ident;
        $($module:ident { $($(#[doc = $requirement:literal])+ $case:ident,)* })*;
        $(#[$second_doc:meta])* $second_macro:ident, ignores $reason:literal;
        $last_module:ident { $($(#[doc = $last_requirement:literal])+ $last_case:ident,)* }
    ) => {
        suite! {
            ($d) $(#[$doc])* $macro, $suite, $fixture;
            $($module { $($(#[doc = $requirement])+ $case,)* })*
            $last_module { $($(#[doc = $last_requirement])+ $last_case,)* }
        }
        test_macro! {
            ($d) $(#[$second_doc])* $second_macro, $suite, $fixture;
            $($($case)*)* $(#[ignore = $reason] $last_case)*
        }
    };
}

mod database;
pub mod disk;
pub mod files;
mod kills;
pub mod log_store;
pub mod net;
mod rehearsal;
mod restarts;
pub mod runtime;
pub mod snapshot_store;
mod sockets;
pub mod state_machine;
mod test_runtime;
pub mod transport;
mod typed_state;
pub mod witness;
pub mod wrapper;

/// The argument of the functions that return random commands.
pub use fastrand::Rng;

pub use self::database::Databases;
pub use self::disk::Disk;
pub use self::files::FilesFixture;
pub use self::kills::KillTest;
pub use self::log_store::{LogOnDisk, LogStoreFixture};
pub use self::net::NetFixture;
pub use self::rehearsal::{Place, Rehearsal, RehearsalError, Rehearsed, ReverseRehearsal};
pub use self::runtime::RuntimeFixture;
pub use self::snapshot_store::{SnapshotStoreFixture, SnapshotsOnDisk};
pub use self::sockets::Sockets;
pub use self::state_machine::{OpenStateMachine, StateMachineFixture};
pub use self::test_runtime::TestRuntime;
pub use self::transport::{Server, TransportFixture};
pub use self::typed_state::{TypedState, typed_state};
pub use self::witness::WitnessFixture;
pub use self::wrapper::WrapperFixture;

/// Runs the cases of a suite. Every fixture implements it.
pub trait Fixture: Send + Sync + 'static {
    /// Runs a case to completion.
    ///
    /// By default, the thread of the test polls the case ([`block_on`]). Override this method if
    /// the implementation must be polled by its own runtime, for example inside
    /// `tokio::runtime::Runtime::block_on`.
    ///
    /// # Errors
    ///
    /// Returns a [`Violation`] if the case cannot complete.
    fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
        block_on(case)
    }
}

/// A requirement and its test.
pub struct Case<F: ?Sized> {
    name: &'static str,
    requirement: &'static str,
    run: fn(Arc<F>) -> BoxFuture<'static, CaseResult>,
}

impl<F: Fixture + ?Sized> Case<F> {
    /// Returns the name of the case, which is also the name of its test.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the requirement that the case checks.
    #[must_use]
    pub fn requirement(&self) -> &'static str {
        self.requirement.trim()
    }

    /// Tests the implementation that `fixture` creates.
    ///
    /// # Errors
    ///
    /// Returns a [`Violation`] if the implementation does not meet the requirement.
    pub fn check(&self, fixture: &Arc<F>) -> CaseResult {
        let (sender, mut receiver) = oneshot::channel();
        let case = (self.run)(Arc::clone(fixture));
        fixture.run(Box::pin(async move {
            // The receiver still exists, because this function owns it.
            let _ = sender.send(case.await);
        }))?;

        match receiver.try_recv() {
            Ok(Some(result)) => result,
            Ok(None) | Err(_) => Err(Violation::new("the fixture dropped the case before its end")),
        }
    }
}

impl<F: ?Sized> fmt::Debug for Case<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Case").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The result of a case.
pub type CaseResult = Result<Outcome, Violation>;

/// The outcome of a case that found no violation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Outcome {
    /// The requirement does not apply to this implementation.
    NotApplicable {
        /// The reason.
        reason: &'static str,
    },
    /// The implementation meets the requirement.
    Passed,
}

/// Describes how an implementation violates a requirement.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct Violation {
    message: String,
}

impl Violation {
    /// Creates a violation. The message describes what happened.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into() }
    }
}

/// Runs one case of a suite. The macros call this function in each test.
///
/// # Panics
///
/// Panics with the requirement and the violation if the case fails.
pub fn run_case<F: Fixture + ?Sized>(cases: &[Case<F>], name: &str, fixture: Arc<F>) {
    let case = cases.iter().find(|case| case.name == name).expect("the suite has a case `name`");
    match case.check(&fixture) {
        Ok(Outcome::Passed) => {}
        Ok(Outcome::NotApplicable { reason }) => println!("{name}: not applicable: {reason}"),
        Err(violation) => {
            panic!("{name}\n  requirement: {}\n  violation: {violation}", case.requirement())
        }
    }
}

/// Runs a future on the current thread, without a runtime.
///
/// # Errors
///
/// Returns a [`Violation`] if the future is pending and is not woken for five minutes. This is
/// longer than the timeout of any step of a case, so not even the timers of the runtime work.
pub fn block_on<T>(future: impl Future<Output = T>) -> Result<T, Violation> {
    block_on_with_timeout(BLOCK_ON_TIMEOUT, future)
}

/// Like [`block_on`], but fails if the future is not woken for `timeout`.
fn block_on_with_timeout<T>(
    timeout: Duration,
    future: impl Future<Output = T>,
) -> Result<T, Violation> {
    let mut future = pin!(future);
    let thread_waker = Arc::new(ThreadWaker::default());
    let waker = Waker::from(Arc::clone(&thread_waker));
    let mut cx = Context::from_waker(&waker);

    loop {
        if let Poll::Ready(value) = future.as_mut().poll(&mut cx) {
            return Ok(value);
        }

        // Sleep until the future is woken.
        let woken = lock(&thread_waker.woken);
        let waited = thread_waker.condvar.wait_timeout_while(woken, timeout, |woken| !*woken);
        let (mut woken, result) = waited.unwrap_or_else(PoisonError::into_inner);
        if result.timed_out() {
            let step = PENDING_STEP.take().unwrap_or_else(|| "an unknown step".to_owned());
            return Err(Violation::new(format!(
                "no wakeup for {timeout:?} while waiting for {step}, not even by a timer"
            )));
        }
        *woken = false;
    }
}

#[derive(Default)]
struct ThreadWaker {
    woken: Mutex<bool>,
    condvar: Condvar,
}

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        *lock(&self.woken) = true;
        self.condvar.notify_one();
    }
}

/// Waits for `future`. Fails after `timeout` with a message that names `step`.
async fn with_timeout<T>(
    runtime: &dyn Runtime,
    timeout: Duration,
    step: &str,
    future: impl Future<Output = T>,
) -> Result<T, Violation> {
    let mut future = pin!(future);
    let mut timer = runtime.timer(runtime.now() + timeout);
    poll_fn(|cx| {
        // Nested calls set the step later, so a failure names the innermost step.
        PENDING_STEP.set(Some(step.to_owned()));
        if let Poll::Ready(value) = future.as_mut().poll(cx) {
            PENDING_STEP.take();
            return Poll::Ready(Ok(value));
        }

        let timed_out = |()| Err(Violation::new(format!("timeout after {timeout:?}: {step}")));
        timer.as_mut().poll(cx).map(timed_out)
    })
    .await
}

/// Turns an unexpected error or a missing value into a [`Violation`].
trait Required<T> {
    /// For a `Result`, `what` names the operation. For an `Option`, it is the message.
    fn required(self, what: &str) -> Result<T, Violation>;
}

impl<T, E: fmt::Display> Required<T> for Result<T, E> {
    fn required(self, what: &str) -> Result<T, Violation> {
        self.map_err(|error| Violation::new(format!("{what} failed: {error}")))
    }
}

impl<T> Required<T> for Option<T> {
    fn required(self, what: &str) -> Result<T, Violation> {
        self.ok_or_else(|| Violation::new(what))
    }
}

/// Returns test data that is different for each seed.
fn pattern(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len.min(PATTERN_PERIOD)];
    Rng::with_seed(seed).fill(&mut bytes);
    // A debug build would need seconds to generate all bytes of the longest messages.
    while bytes.len() < len {
        bytes.extend_from_within(..bytes.len().min(len - bytes.len()));
    }
    bytes
}

/// Reads to the end. Not `AsyncReadExt::read_to_end`, which zeroes its whole buffer at each poll.
async fn read_all(
    reader: &mut (dyn AsyncRead + Send + Unpin),
    bytes: &mut Vec<u8>,
) -> io::Result<()> {
    let mut chunk = vec![0; 64 << 10];
    loop {
        let read = reader.read(&mut chunk).await?;
        if read == 0 {
            return Ok(());
        }
        bytes.extend_from_slice(&chunk[..read]);
    }
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

fn not_applicable(reason: &'static str) -> CaseResult {
    Ok(Outcome::NotApplicable { reason })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // The value is valid even if the mutex is poisoned, because no foreign code runs under it.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const PASSED: CaseResult = Ok(Outcome::Passed);
/// Test data repeats after this many bytes. The number is prime, so that chunks of any other size
/// differ from each other.
const PATTERN_PERIOD: usize = 65_537;
/// Timeout of most cases. It only detects hangs, so even an overloaded machine must not reach it.
const CASE_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout of [`block_on`]. Longer than all others, because their messages are more precise.
const BLOCK_ON_TIMEOUT: Duration = Duration::from_secs(300);
const _: () = assert!(BLOCK_ON_TIMEOUT.as_secs() > CASE_TIMEOUT.as_secs());
const _: () = assert!(BLOCK_ON_TIMEOUT.as_secs() > transport::STEP_TIMEOUT.as_secs());

thread_local! {
    /// The step that the case polled on this thread waits for.
    static PENDING_STEP: RefCell<Option<String>> = const { RefCell::new(None) };
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use kontiki::runtime::sim::Sim;

    use super::*;

    #[test]
    fn timeout_of_block_on_names_the_pending_step() {
        // The simulated clock does not advance, so no timer wakes the case.
        let runtime = Sim::new(1).process(0);
        let inner = async {
            with_timeout(&*runtime, CASE_TIMEOUT, "a completed step", async {}).await?;
            with_timeout(&*runtime, CASE_TIMEOUT, "the message", pending::<()>()).await
        };
        let case = with_timeout(&*runtime, CASE_TIMEOUT, "the end of the case", inner);
        let violation = block_on_with_timeout(Duration::ZERO, case).unwrap_err().to_string();
        assert!(violation.contains("while waiting for the message, not"), "{violation}");
    }
}
