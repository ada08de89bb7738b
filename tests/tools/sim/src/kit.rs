//! Tests your own [`StateMachine`] with the long runs that test kontiki itself, and compares the
//! responses of all replicas. `examples/own_state_machine.rs` has a complete example. For a typed
//! state, [`Simulation`](crate::Simulation) is faster, and also compares the states.
//!
//! Unlike `Simulation`, these runs also have failing disks and membership changes, and restore
//! backups. They forward each call of kontiki to your state machine.

use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kontiki::StateMachine;

use crate::checker::Violation;
use crate::options::{Kind, Options};
use crate::plan::Plan;
use crate::real_database::RealDatabase;
use crate::run::{Report, run_workload};

/// A state machine and the commands of its clients.
pub trait Workload: Send + Sync + 'static {
    /// Returns a new state machine in its initial state.
    fn machine(&self) -> Box<dyn StateMachine>;

    /// Returns a function that opens the state machine in a directory, if it has a database. Only
    /// [`check_database`] implements it. Not part of the API.
    #[doc(hidden)]
    fn database(&self) -> Option<&OpenDatabase> {
        None
    }

    /// Returns a random command. Use only `rng` for randomness.
    fn command(&self, rng: &mut fastrand::Rng) -> Bytes;
}

type OpenDatabase = dyn Fn(&Path) -> Box<dyn StateMachine> + Send + Sync;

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
/// virtual time. For a state in a database, use [`check_database`].
///
/// If the state machine has a [`companion`](StateMachine::companion), every server runs it, and its
/// envelopes reach [`StateMachine::apply_envelopes`]. Such runs have no rolling upgrades, and
/// expect that the companion proposes nothing while the cluster is idle. To find the companion,
/// this function first creates a state machine that never starts.
///
/// Servers on which no caller waits for the responses apply some commands with
/// [`StateMachine::apply_without_responses`].
///
/// # Errors
///
/// Returns the first violation. If two replicas respond differently to the same command, it is a
/// violation of [`Invariant::StateMachineSafety`](crate::Invariant::StateMachineSafety).
pub fn check(workload: Arc<dyn Workload>, seeds: Range<u64>) -> Result<Vec<Report>, Failure> {
    let has_companion = has_companion(&*workload);
    let mut reports = Vec::new();
    for seed in seeds {
        let options = draw_options(seed, &*workload, has_companion);
        let plan = Plan::from_options(&options);
        let report = run_workload(&options, &plan, Some(Arc::clone(&workload)));
        if let Some(violation) = report.violation {
            return Err(Failure { seed, violation });
        }
        reports.push(report);
    }
    Ok(reports)
}

/// Like [`check`], for a state machine with [`sync`](StateMachine::sync). `open` opens it in a
/// directory, which is empty at first.
///
/// Each server keeps its real database through crashes, writes checkpoints, checks the owner, and
/// sends its state directly from the database. Servers also lose their log or their database. A
/// simulated crash closes the database cleanly, so use `database_tests!` of `kontiki-conformance`
/// for kills.
///
/// # Errors
///
/// Returns the first violation.
pub fn check_database(
    open: impl Fn(&Path) -> Box<dyn StateMachine> + Send + Sync + 'static,
    command: impl Fn(&mut fastrand::Rng) -> Bytes + Send + Sync + 'static,
    seeds: Range<u64>,
) -> Result<Vec<Report>, Failure> {
    check(Arc::new(InDatabase { open: Box::new(open), command }), seeds)
}

/// Draws the options of a run, and adapts them to a user's state machine. `has_companion` tells
/// whether it has a `Companion`, which adds values to commands before they are proposed.
fn draw_options(seed: u64, workload: &dyn Workload, has_companion: bool) -> Options {
    let mut options = Options::from_seed(seed);

    // The user's commands and responses may have any size, so drop the tight limits on bytes.
    options.bytes_per_second = 0;
    options.waiting_bytes = Options::default().waiting_bytes;
    // Multi-group runs support only the simulator's own state machine.
    options.groups = 0;
    // An overload tests only the library, and needs many commands.
    options.switch_off(&[Kind::Overload]);

    // Databases and companions both need the newer data formats, which `batches` enables.
    if workload.database().is_some() {
        options.database = true;
        options.batches = true;
        // A real database does not store the simulator's leases.
        options.lease_every = 0;
    }

    if has_companion {
        options.companions = true;
        options.batches = true;
        // An upgrade begins with a release without a companion, but the user's is always there.
        options.switch_off(&[Kind::Upgrade]);
        // A companion may decode the responses to its own proposals, so they must not be padded.
        options.response_bytes = 0;
    }
    options
}

fn has_companion(workload: &dyn Workload) -> bool {
    let Some(open) = workload.database() else { return workload.machine().companion().is_some() };
    let database = RealDatabase::new();
    let machine = open(database.path());
    machine.companion().is_some()
}

struct InDatabase<C> {
    open: Box<OpenDatabase>,
    command: C,
}

impl<C: Fn(&mut fastrand::Rng) -> Bytes + Send + Sync + 'static> Workload for InDatabase<C> {
    fn machine(&self) -> Box<dyn StateMachine> {
        unreachable!("the servers open their databases")
    }

    fn database(&self) -> Option<&OpenDatabase> {
        Some(&*self.open)
    }

    fn command(&self, rng: &mut fastrand::Rng) -> Bytes {
        (self.command)(rng)
    }
}
