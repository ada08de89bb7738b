//! Tracks the failures of operations on the store, and the pauses after them.

use super::object::Problem;
use crate::common::tick::Tick;
use crate::core::witness::Outcome;

/// What the last operations have shown. All times are in ticks.
#[derive(Default)]
pub(super) struct Health {
    /// Why the store or the object of the current witness cannot be used.
    pub(super) problem: Option<Problem>,
    /// The number of recent failures, which determines the backoff. A successful write resets it,
    /// and so does a long time without a failure.
    pub(super) failures: u32,
    /// The number of consecutive replacements of the record that have ended with an error.
    failed_writes: u32,
    /// The number of consecutive tests in which the store has ignored a condition.
    failed_tests: u32,
    /// The first tick at which the next operation may start.
    pub(super) resume_at: Tick,
}

impl Health {
    /// Records the result of an operation that concerns the current witness.
    pub(super) fn update_problem(&mut self, result: &Result<Outcome, Problem>, is_write: bool) {
        match result {
            Err(problem) if problem.needs_new_object() => self.failed_writes = 0,
            Err(_) if is_write => self.failed_writes = self.failed_writes.saturating_add(1),
            Ok(_) if is_write => self.failed_writes = 0,
            // A store that is full or read-only still serves reads.
            Ok(_) if self.cannot_write() => return,
            Ok(_) | Err(_) => {}
        }
        self.problem = result.as_ref().err().cloned();
    }

    /// Delays the next operation on the witness's store after a failure, with exponential backoff.
    /// The pause is at most one election timeout, unless the store has failed its test by ignoring
    /// the condition of a compare-and-swap.
    pub(super) fn update_backoff(
        &mut self,
        result: &Result<Outcome, Problem>,
        now: Tick,
        election_ticks: u64,
    ) {
        match result {
            // A read does not prove that writes work, so only a successful write resets the
            // backoff.
            Ok(Outcome::Read(..)) => {}
            Ok(Outcome::Replaced) => {
                self.failures = 0;
                self.failed_tests = 0;
            }
            Err(Problem::IgnoresConditions) => {
                self.problem = Some(Problem::IgnoresConditions);

                // Even a correct network share fails the test if it is unmounted meanwhile. The
                // witness cannot vote during a pause, so begin with a single election timeout.
                let pause_in_timeouts = 2_u64.saturating_pow(self.failed_tests).min(QUIET_TIMEOUTS);
                self.resume_at = now + pause_in_timeouts * election_ticks;
                self.failed_tests = self.failed_tests.saturating_add(1);
            }
            Ok(Outcome::Unknown) | Err(_) => {
                // Pause for 0, 1, 3, 7, ... ticks. The first failure causes no pause, because a
                // compare-and-swap normally fails once after the other server has written the
                // record.
                let pause_ticks = (1_u64 << self.failures.min(MAX_DOUBLINGS)) - 1;
                self.resume_at = now + pause_ticks.min(election_ticks);
                self.failures = self.failures.wrapping_add(1);
            }
        }
    }

    /// Resets the backoff after a long time without a failure.
    pub(super) fn tick(&mut self, now: Tick, election_ticks: u64) {
        if now > self.resume_at + QUIET_TIMEOUTS * election_ticks {
            self.failures = 0;
        }
    }

    /// Forgets the problem, because it concerns the object of an earlier witness.
    pub(super) fn clear_problem(&mut self) {
        self.problem = None;
        self.failed_writes = 0;
    }

    /// Returns whether writes have failed repeatedly. A successful read then does not end the
    /// problem.
    pub(super) fn cannot_write(&self) -> bool {
        self.failed_writes >= 2
    }
}

/// The election timeouts after which failures are forgotten, and the longest pause between tests.
const QUIET_TIMEOUTS: u64 = 60;
/// How often the pause after a failed operation doubles.
const MAX_DOUBLINGS: u32 = 16;
