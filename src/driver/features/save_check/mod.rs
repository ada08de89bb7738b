//! Tests whether the state can be saved, long before the first snapshot is due.
//!
//! An application usually makes such a mistake in its first release, for example with a type whose
//! `Deserialize` does not match its `Serialize`. It should learn of it after the first commands.

use std::io;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use crate::driver::job_done::JobDone;
use crate::driver::jobs::spawn_job;
use crate::driver::shared::SharedNode;
use crate::driver::snapshots::checked_write::{Inspect, write_checked};
use crate::runtime::Runtime;
use crate::state::machine::{Decoder, Snapshot};

/// Decides when the state is tested, and tests it.
#[derive(Debug, Default)]
pub(crate) struct StateTests {
    /// The number of commands since the start of the node.
    commands: u64,
    /// The number of commands before the last test, or `None` if there was none.
    commands_at_last_test: Option<u64>,
    /// Whether the last test has passed. Empty while the test runs, and if it was cancelled.
    has_passed: Arc<OnceLock<bool>>,
    is_large: bool,
    /// Whether the event loop knows that the state has lost stored data.
    pub(crate) has_reported_loss: bool,
}

impl StateTests {
    /// `snapshot_bytes` is the size of the newest snapshot. A large state is tested only by its
    /// snapshots.
    pub(crate) fn new(snapshot_bytes: u64) -> Self {
        Self { is_large: snapshot_bytes > MAX_BYTES, ..Self::default() }
    }

    pub(crate) fn applied(&mut self, commands: usize) {
        self.commands += commands as u64;
    }

    /// Records the size of a state that has replaced the one before.
    pub(crate) fn restored(&mut self, bytes: u64) {
        self.is_large = bytes > MAX_BYTES;
    }

    /// Returns whether to test the state now. The tests become rarer, because ordinary snapshots
    /// follow. After a failure, the next command may already correct the state.
    pub(crate) fn is_due(&self) -> bool {
        if self.is_large {
            return false;
        }
        let Some(tested) = self.commands_at_last_test else { return true };
        if self.commands <= tested {
            return false;
        }

        match self.has_passed.get() {
            Some(true) => self.commands >= BACKOFF_FACTOR * tested && tested < LAST_TEST,
            Some(false) => self.commands > tested + tested / RETRY_DIVISOR,
            None => false,
        }
    }

    /// Starts a job that tests whether a captured state can be written and read back. If the
    /// capture has failed, reports that as the result.
    pub(crate) fn start(
        &mut self,
        state: Result<Box<dyn Snapshot>, String>,
        decoder: Arc<dyn Decoder>,
        runtime: &dyn Runtime,
        shared: &Arc<SharedNode>,
    ) {
        // The result goes to two places. This slot gets a summary, which decides when the next test
        // is due. The event loop gets the full outcome, in which `None` means a cancelled test.
        let has_passed = Arc::new(OnceLock::new());
        self.commands_at_last_test = Some(self.commands);
        self.has_passed = Arc::clone(&has_passed);

        let state = match state {
            Ok(state) => state,
            Err(reason) => {
                let _ = has_passed.set(false);
                shared.job_done(JobDone::StateTested(Some(Err(reason))));
                return;
            }
        };

        let job_shared = Arc::clone(shared);
        spawn_job(runtime, shared, async move {
            let outcome = write_and_decode(state, decoder, &job_shared).await;
            if let Some(result) = &outcome {
                let _ = has_passed.set(result.is_ok());
            }
            JobDone::StateTested(outcome)
        });
    }
}

/// Encodes and decodes a state without storing it. Returns `None` if the test was cancelled,
/// because the state is too large or the node stops.
async fn write_and_decode(
    state: Box<dyn Snapshot>,
    decoder: Arc<dyn Decoder>,
    shared: &SharedNode,
) -> Option<Result<(), String>> {
    let is_cancelled = |bytes: u64| bytes > MAX_BYTES || shared.stop_reason().is_some();
    let mut written_bytes = 0;
    let mut sink = Inspect(|_: &mut Context<'_>, chunk: &[u8]| {
        written_bytes += chunk.len() as u64;
        if is_cancelled(written_bytes) {
            return Poll::Ready(Err(io::Error::other("the test is cancelled")));
        }
        Poll::Ready(Ok(chunk.len()))
    });

    let result = write_checked(state, &mut sink, Some(decoder)).await;
    if is_cancelled(written_bytes) { None } else { Some(result) }
}

/// After a passed test, the number of commands must grow by this factor before the next test.
const BACKOFF_FACTOR: u64 = 8;
/// After a failed test, the number of commands must grow by more than one part in this many.
const RETRY_DIVISOR: u64 = 8;
/// The maximum size of a state that is tested.
const MAX_BYTES: u64 = 16 << 20;
/// The number of commands after which no further tests follow.
const LAST_TEST: u64 = 4_096;
