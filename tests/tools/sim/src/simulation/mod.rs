//! Runs the typed state of an application through faults.
//!
//! The runs are much shorter than those that test kontiki itself, because users run them without
//! optimization. `faults.rs` plans them, `replica.rs` compares the states, and `jumps.rs` lets
//! their deadlines pass.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use kontiki::State;

mod faults;
mod jumps;
mod replica;

use self::replica::Replicas;
use crate::run::run_briefly;

/// Runs clusters of three servers with your [`State`] in virtual time, while servers crash, lose
/// their power and are cut off from each other.
///
/// After each command and each restored snapshot, the state of a server must be equal to that of
/// the others at the same position of the log. Their responses must be equal too. The clock of the
/// state jumps to its deadlines, so [`State::expire`] is tested however long they are.
///
/// ```
/// # #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
/// # struct Balance(i64);
/// # impl kontiki::State for Balance { type Command = i64; type Response = ();
/// #     fn apply(&mut self, _: kontiki::LogId, add: i64) { self.0 = (self.0 + add).max(0); } }
/// let summary = kontiki_sim::Simulation::new(Balance::default(), |rng| rng.i64(-10..10))
///     .invariant("the balance is never negative", |balance| balance.0 >= 0)
///     .run(0..2)?;
/// assert!(summary.crashes > 0);
/// # Ok::<(), kontiki_sim::SimulationError>(())
/// ```
///
/// # Faults
///
/// Three clients send commands to random servers. Each seed has these faults, in random order and
/// with random durations:
///
/// - The leader loses power, and may lose the data written since the last fsync.
/// - A server loses power just after it has acknowledged commands.
/// - All servers lose power at once.
/// - A server is shut down and started again.
/// - A network partition isolates the leader, and another one isolates a random server.
///
/// A fault is skipped if its server is down, or if it needs a leader and there is none. In
/// addition, up to 2 % of the messages are lost, and up to 2 % arrive twice. Servers take a
/// snapshot after 10 to 30 commands, so that they often restore one. In half of the seeds, clients
/// retry commands in sessions. [`rounds`](Self::rounds) repeats the faults in each cluster.
///
/// If the state has deadlines, its clock jumps to the next deadline after every 24 commands, and to
/// each remaining deadline at the end of the run.
///
/// # Speed
///
/// A seed has about 250 commands in 11 virtual seconds. In a debug build, seeds run much faster
/// with these lines in the `Cargo.toml` of your workspace:
///
/// ```toml
/// [profile.dev.package]
/// kontiki = { opt-level = 1 }
/// kontiki-sim = { opt-level = 1 }
/// raft = { opt-level = 1 }
/// bytes = { opt-level = 1 }
/// ```
///
/// The first build then takes minutes longer, so the settings pay off only if you run many seeds.
/// Each server clones or compares the state after each command, so a large initial state makes the
/// runs slower.
#[derive(Clone)]
pub struct Simulation<S: State> {
    initial: S,
    command: NewCommand<S>,
    invariants: Vec<(String, Condition<S>)>,
    rounds: u8,
}

type NewCommand<S> = Arc<dyn Fn(&mut Rng) -> <S as State>::Command + Send + Sync>;
type Condition<S> = Arc<dyn Fn(&S) -> bool + Send + Sync>;

/// What has happened in all runs of a [`Simulation`].
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Summary {
    /// The number of runs.
    pub seeds: u64,
    /// The number of applied commands. Each one counts once, although all servers apply it.
    pub commands: u64,
    /// How often a server lost its power, and with it the data that was not synced.
    pub crashes: u64,
    /// The number of network partitions.
    pub partitions: u64,
    /// The number of elections with a winner.
    pub elections: u64,
    /// How often a server restored a snapshot that contained commands.
    pub restored_snapshots: u64,
    /// How often [`State::expire`] was called. Each call counts once, although all servers make it.
    pub expirations: u64,
    /// The virtual time of all runs, without the jumps to deadlines.
    pub virtual_time: Duration,
}

/// The error of [`Simulation::run`]. `Debug` prints the message, because that is what a failed test
/// shows.
#[derive(Clone, Eq, PartialEq)]
#[non_exhaustive]
pub enum SimulationError {
    /// A run has found a defect.
    #[non_exhaustive]
    Failed {
        /// The seed, with which the run can be repeated.
        seed: u64,
        /// A description of the defect.
        reason: String,
        /// The commands up to the failure, in the order of the log. Each one is its position, a
        /// space and its encoding. The default format is converted to JSON. In others, bytes other
        /// than ASCII are escaped.
        commands: Vec<String>,
    },
    /// There are no seeds, or no rounds.
    NothingToRun,
}

impl<S> Simulation<S>
where
    S: State + fmt::Debug + PartialEq,
    S::Response: fmt::Debug + PartialEq,
{
    /// Creates a simulation whose servers begin with `initial`.
    ///
    /// `command` returns a random command. It must take all randomness from its argument, so that
    /// a seed repeats a run.
    pub fn new(
        initial: S,
        command: impl Fn(&mut Rng) -> S::Command + Send + Sync + 'static,
    ) -> Self {
        Self { initial, command: Arc::new(command), invariants: Vec::new(), rounds: 1 }
    }

    /// Adds a condition that must hold for the initial state, and after each command. A failure
    /// contains its name.
    #[must_use]
    pub fn invariant(
        mut self,
        name: impl Into<String>,
        holds: impl Fn(&S) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.invariants.push((name.into(), Arc::new(holds)));
        self
    }

    /// Sets the length of each run. Default: 1. A round has each kind of fault once.
    ///
    /// Use more rounds if the state needs many commands to become interesting. A run keeps a clone
    /// of the state for each command.
    #[must_use]
    pub fn rounds(mut self, rounds: u8) -> Self {
        self.rounds = rounds;
        self
    }

    /// Runs a new cluster for each seed, on this thread.
    ///
    /// # Errors
    ///
    /// Returns the first failure. Pass only its seed to repeat it.
    pub fn run(&self, seeds: impl IntoIterator<Item = u64>) -> Result<Summary, SimulationError> {
        if self.rounds == 0 {
            return Err(SimulationError::NothingToRun);
        }

        let mut summary = Summary::default();
        for seed in seeds {
            let (options, plan) = faults::draw(seed, self.rounds);
            let replicas = Replicas::new(self.clone(), seed);
            let report = run_briefly(&options, &plan, Arc::new(replicas.clone()));
            if report.violation.is_none() {
                // Also test the user's `expire` with the deadlines that the run has not reached.
                replicas.expire_remaining_deadlines();
            }

            let record = replicas.take_record();
            // `record.problem` is a defect in the user's state. Report it first, because a
            // violation of the simulator's invariants may only be its consequence.
            let violation = report.violation.map(|violation| violation.to_string());
            if let Some(reason) = record.problem.or(violation) {
                return Err(SimulationError::Failed { seed, reason, commands: record.commands });
            }

            summary.seeds += 1;
            summary.commands += record.commands.len() as u64;
            summary.crashes += report.counts.crashes;
            summary.partitions += report.counts.partitions;
            summary.elections += report.counts.elections;
            summary.restored_snapshots += record.restored_snapshots;
            summary.expirations += record.expirations;
            summary.virtual_time += report.virtual_time;
        }

        if summary.seeds == 0 { Err(SimulationError::NothingToRun) } else { Ok(summary) }
    }
}

impl<S: State> fmt::Debug for Simulation<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation").field("rounds", &self.rounds).finish_non_exhaustive()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seeds, commands, crashes, partitions, elections, restored_snapshots, .. } = self;
        write!(
            f,
            "{seeds} seeds, {} virtual seconds: {commands} commands, {crashes} crashes, \
             {partitions} partitions, {elections} elections, \
             {restored_snapshots} restored snapshots, {} expirations",
            self.virtual_time.as_secs(),
            self.expirations
        )
    }
}

impl fmt::Display for SimulationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Failed { seed, reason, commands } = self else {
            return write!(f, "a simulation needs at least one seed and one round");
        };
        writeln!(f, "seed {seed} failed: {reason}")?;

        let shown = &commands[commands.len().saturating_sub(SHOWN_COMMANDS)..];
        if !shown.is_empty() {
            writeln!(f, "the last {} of {} commands:", shown.len(), commands.len())?;
        }
        for command in shown {
            writeln!(f, "  {}", kontiki_values::shorten(command))?;
        }
        write!(f, "repeat it with `.run([{seed}])`")
    }
}

impl fmt::Debug for SimulationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for SimulationError {}

/// The number of commands in the message of a failure.
const SHOWN_COMMANDS: usize = 5;
