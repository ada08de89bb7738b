//! Tests your own [`StateMachine`] with the long runs that test kontiki itself, and compares the
//! responses of all replicas. `examples/own_state_machine.rs` has a complete example. For a typed
//! state, [`Simulation`](crate::Simulation) is faster, and also compares the states.

use std::fmt;

use bytes::Bytes;
use kontiki::StateMachine;

use crate::checker::Violation;
use crate::options::Options;
use crate::plan::Plan;
use crate::run::{Report, run_workload};

/// A state machine and the commands of its clients.
pub trait Workload: Send + Sync + 'static {
    /// Returns a new state machine in its initial state.
    fn machine(&self) -> Box<dyn StateMachine>;

    /// Returns a random command. Use only `rng` for randomness.
    fn command(&self, rng: &mut fastrand::Rng) -> Bytes;
}

/// A violation and the seed that reproduces it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Failure {
    /// The seed.
    pub seed: u64,
    /// The violation.
    pub violation: Violation,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}: {}", self.seed, self.violation)
    }
}

impl std::error::Error for Failure {}

/// Runs a cluster with your state machine for each seed. Each run takes one to two minutes of
/// virtual time. The runs do not use your [`companion`](StateMachine::companion), so all commands
/// reach [`StateMachine::apply`].
///
/// Servers on which no caller waits for the responses apply some commands with
/// [`StateMachine::apply_without_responses`].
///
/// # Errors
///
/// Returns the first violation. If two replicas respond differently to the same command, it is a
/// violation of [`Invariant::StateMachineSafety`](crate::Invariant::StateMachineSafety).
pub fn check(
    workload: std::sync::Arc<dyn Workload>,
    seeds: std::ops::Range<u64>,
) -> Result<Vec<Report>, Failure> {
    let mut reports = Vec::new();
    for seed in seeds {
        let mut options = Options::from_seed(seed);
        // The size of the state machine's commands and responses is not known.
        (options.bytes_per_second, options.waiting_bytes) = (0, Options::default().waiting_bytes);
        // The groups of a host have the simulator's own state machine.
        options.groups = 0;
        let plan = Plan::from_options(&options);
        let report = run_workload(&options, &plan, Some(std::sync::Arc::clone(&workload)));
        if let Some(violation) = report.violation {
            return Err(Failure { seed, violation });
        }
        reports.push(report);
    }
    Ok(reports)
}
