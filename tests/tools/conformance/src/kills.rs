//! Kills a process while its state machine uses a database.

use std::fmt;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{self, Stdio};

use bytes::Bytes;
use fastrand::Rng;
use futures::io::Cursor;
use kontiki::storage::SnapshotMeta;
use kontiki::{Command, LogId, NodeId, StateMachine};

use super::state_machine::{required, with_time};
use super::{Required as _, Violation, block_on};

/// Tests a state machine with [`sync`](StateMachine::sync): a process applies commands, syncs and
/// restores snapshots, and is killed at a random moment. Its position, its owner and its state must
/// agree afterwards.
///
/// The process is the test program itself, which runs the calling test once more. So call
/// [`run`](Self::run) directly in a `#[test]` function, and only once.
///
/// ```no_run
/// # fn open(_: std::path::PathBuf) -> Box<dyn kontiki::StateMachine> { panic!() }
/// use kontiki_conformance::KillTest;
///
/// let command = |number: u64| format!("add {number}").into();
/// KillTest::new(|directory| open(directory.join("state")), command).run().unwrap();
/// ```
///
/// A killed process loses no written data, so this does not test the syncs. A test can simulate
/// that with [`before_start`](Self::before_start) and [`after_kill`](Self::after_kill).
pub struct KillTest {
    open: Box<Open>,
    command: Box<dyn Fn(u64) -> Bytes>,
    kills: u64,
    compared_commands: u64,
    parent: PathBuf,
    before_start: Box<BeforeStart>,
    after_kill: Box<dyn FnMut(&Path)>,
}

type Open = dyn Fn(&Path) -> Box<dyn StateMachine>;
type BeforeStart = dyn FnMut(&Path, &mut process::Command);

/// What the process has reported before it was killed.
#[derive(Default)]
struct Reported {
    /// The position that `sync` has returned last.
    synced: u64,
    /// Whether the process has made its owner durable, and restored nothing since.
    is_owner_durable: bool,
    steps: u64,
    failure: Option<Violation>,
}

impl Reported {
    /// Records a line that the process has written with [`report`].
    fn add_step(&mut self, line: &str) {
        match line.split_once(' ') {
            Some(("failed", reason)) => self.failure = Some(Violation::new(reason)),
            Some(("restoring", _)) => self.is_owner_durable = false,
            Some(("synced", index)) => self.synced = index.parse().unwrap_or_default(),
            Some(("owned", index)) => {
                self.synced = index.parse().unwrap_or_default();
                self.is_owner_durable = true;
            }
            _ => {}
        }
        self.steps += 1;
    }
}

impl KillTest {
    /// Creates a test with 100 kills.
    ///
    /// `open` opens the database in a directory, which is empty at first. `command` returns the
    /// command with a number, always the same one. States are compared by their responses, so each
    /// response should depend on all earlier commands, like a count or a sum.
    pub fn new(
        open: impl Fn(&Path) -> Box<dyn StateMachine> + 'static,
        command: impl Fn(u64) -> Bytes + 'static,
    ) -> Self {
        Self {
            open: Box::new(open),
            command: Box::new(command),
            kills: 100,
            compared_commands: u64::MAX,
            parent: std::env::temp_dir(),
            before_start: Box::new(|_, _| {}),
            after_kill: Box::new(|_| {}),
        }
    }

    /// Sets the number of kills.
    #[must_use]
    pub fn kills(self, kills: u64) -> Self {
        Self { kills, ..self }
    }

    /// Limits the number of commands whose responses are compared after each kill. The default is
    /// all later ones, up to 330. A few suffice if each response depends on the whole state.
    #[must_use]
    pub fn compared_commands(self, count: u64) -> Self {
        Self { compared_commands: count.max(1), ..self }
    }

    /// Creates the databases in this directory instead of the temporary directory of the system. On
    /// a file system in memory, the test does not wait for fsync.
    #[must_use]
    pub fn in_directory(self, parent: impl Into<PathBuf>) -> Self {
        Self { parent: parent.into(), ..self }
    }

    /// Calls `prepare` with the directory and the command of each process, before it starts.
    #[must_use]
    pub fn before_start(self, prepare: impl FnMut(&Path, &mut process::Command) + 'static) -> Self {
        Self { before_start: Box::new(prepare), ..self }
    }

    /// Calls `change` with the directory of each killed process, before its state is checked.
    #[must_use]
    pub fn after_kill(self, change: impl FnMut(&Path) + 'static) -> Self {
        Self { after_kill: Box::new(change), ..self }
    }

    /// Runs the test: repeatedly starts a child process that uses a new database, kills it, and
    /// checks what the database has kept.
    ///
    /// # Errors
    ///
    /// Returns the first violation, either from a step or from `block_on` if the step hangs.
    pub fn run(mut self) -> Result<(), Violation> {
        // The child process runs the same test, and works on the database until it is killed.
        if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
            if let Err(violation) = block_on(self.run_child(&PathBuf::from(directory)))? {
                // The parent learns of the failure from this output, not from the exit code.
                report(&format!("failed {violation}"));
            }
            process::exit(0);
        }

        // An undisturbed run provides the expected responses, and the snapshots for the children.
        let root = tempfile::tempdir_in(&self.parent).required("creating a directory")?;
        let expected_responses = block_on(self.write_snapshots(root.path()))??;

        let mut steps = 0;
        for round in 0..self.kills {
            let directory = root.path().join(round.to_string());
            fs::create_dir(&directory).required("creating a directory")?;
            let reported = self.spawn_and_kill(&directory, &mut Rng::with_seed(round))?;
            (self.after_kill)(&directory);

            let check_result = block_on(self.check(&directory, &reported, &expected_responses))?;
            check_result
                .map_err(|violation| Violation::new(format!("after kill {round}: {violation}")))?;
            fs::remove_dir_all(&directory).required("removing a directory")?;
            steps += reported.steps;
        }

        ensure!(steps > 0, "no process has used the database; call `run` in a `#[test]` function");
        Ok(())
    }

    /// Lets another server apply all commands, and write snapshots. Returns its responses.
    async fn write_snapshots(&self, root: &Path) -> Result<Vec<Bytes>, Violation> {
        let directory = root.join("sender");
        fs::create_dir(&directory).required("creating a directory")?;
        let mut machine = (self.open)(&directory);
        let mut responses = Vec::new();
        required(machine.claim(OTHER_ID.into()).await, "`claim`")?;

        for last in (1..=LAST_COMMAND / SNAPSHOT_EVERY + 1).map(|count| count * SNAPSHOT_EVERY) {
            let first = last + 1 - SNAPSHOT_EVERY;
            let new_responses = self.apply(&mut *machine, first..=last).await?;
            responses.extend(new_responses);

            let state = required(machine.snapshot().await, "`snapshot`")?;
            let mut bytes = Vec::new();
            required(state.write_to(&mut bytes).await, "writing a snapshot")?;
            fs::write(root.join(format!("snapshot-{last}")), bytes)
                .required("storing a snapshot")?;
        }
        Ok(responses)
    }

    /// Starts a child process that uses the database in `directory`, kills it soon after a random
    /// step, and returns what it has reported. The child prints one line for each step.
    fn spawn_and_kill(&mut self, directory: &Path, rng: &mut Rng) -> Result<Reported, Violation> {
        let mut command = current_test()?;
        command.env(DIRECTORY_VARIABLE, directory);
        (self.before_start)(directory, &mut command);
        let mut child = command.stdout(Stdio::piped()).spawn().required("starting a process")?;
        let lines = BufReader::new(child.stdout.take().required("the output is missing")?).lines();

        // Follow the reports of the process, including those still in the pipe after the kill.
        let kill_at_step = rng.u64(1..30);
        let mut reported = Reported::default();
        for line in lines.map_while(Result::ok) {
            let Some(step) = line.strip_prefix(PREFIX) else { continue };
            reported.add_step(step);
            if reported.steps == kill_at_step {
                // Delays of very different lengths let the kill hit different parts of the step.
                let spins = 1_u32 << rng.u32(..18);
                for _ in 0..spins {
                    std::hint::spin_loop();
                }
                // The process may have ended already.
                let _ = child.kill();
            }
        }

        child.wait().required("waiting for a process")?;
        match reported.failure {
            Some(violation) => Err(violation),
            None => Ok(reported),
        }
    }

    /// Runs in the child process. Restores snapshots, fsyncs and applies commands in a random
    /// order, and reports each step, so that the parent knows what must survive the kill.
    ///
    /// `claim` stores a server id in the database, which is called its owner.
    async fn run_child(&self, directory: &Path) -> Result<(), Violation> {
        // The directory is named after the round. The parent uses that number as its seed, so
        // invert its bits to get other random numbers.
        let round = directory.file_name().and_then(|name| name.to_str()?.parse().ok());
        let parent_seed: u64 = round.unwrap_or(0);
        let mut rng = Rng::with_seed(!parent_seed);

        report("opening the database");
        let mut machine = (self.open)(directory);
        let mut applied_index = 0;
        let mut claimed_at = 0;
        required(machine.claim(OWN_ID.into()).await, "`claim`")?;

        while applied_index < LAST_COMMAND {
            match rng.u8(..5) {
                // Skip ahead to the next snapshot. This removes the owner, so claim it again.
                0 => {
                    applied_index = (applied_index + 1).next_multiple_of(SNAPSHOT_EVERY);
                    report(&format!("restoring {applied_index}"));
                    Self::restore_snapshot(&mut *machine, directory, applied_index).await?;
                    required(machine.claim(OWN_ID.into()).await, "`claim`")?;
                    claimed_at = applied_index;
                }

                // Make the state durable.
                1 => {
                    let synced_index = required(machine.sync().await, "`sync`")?.index;
                    // If a command after the last claim is durable, the owner is durable too.
                    // "owned" tells the parent to expect the owner as well as the commands.
                    let step = if synced_index > claimed_at { "owned" } else { "synced" };
                    report(&format!("{step} {synced_index}"));
                }

                // Apply a few commands.
                _ => {
                    let last = LAST_COMMAND.min(applied_index + rng.u64(1..10));
                    report(&format!("applying {last}"));
                    self.apply(&mut *machine, applied_index + 1..=last).await?;
                    applied_index = last;
                }
            }
        }
        Ok(())
    }

    /// Restores the snapshot of the commands up to `applied`, which the parent process has written
    /// next to `directory`.
    async fn restore_snapshot(
        machine: &mut dyn StateMachine,
        directory: &Path,
        applied: u64,
    ) -> Result<(), Violation> {
        let bytes = fs::read(directory.with_file_name(format!("snapshot-{applied}")));
        let state = Box::pin(Cursor::new(bytes.required("reading a snapshot")?));
        let meta = SnapshotMeta { log_id: position(applied), ..SnapshotMeta::default() };
        required(machine.restore(&meta, state).await, "`restore`")?;
        Ok(())
    }

    /// Checks the applied index, the owner and the state of a database after a kill. `reported` is
    /// what the killed process had made durable. `expected` has the responses of an undisturbed
    /// run, from command 1 to `LAST_COMMAND + SNAPSHOT_EVERY`.
    async fn check(
        &self,
        directory: &Path,
        reported: &Reported,
        expected: &[Bytes],
    ) -> Result<(), Violation> {
        let mut machine = (self.open)(directory);

        // The database must not have lost a durable command.
        let applied = required(machine.applied().await, "`applied`")?.index;
        let synced = reported.synced;
        ensure!(
            (synced..=LAST_COMMAND).contains(&applied),
            "`applied` returned {applied}, but `sync` had returned {synced}"
        );

        Self::check_owner(&mut *machine, reported).await?;
        self.check_state(&mut *machine, applied, expected).await
    }

    /// Checks that the killed server owns the database, or can still claim it.
    ///
    /// `claim` stores a server id as the owner unless there is one, and returns the owner. If the
    /// killed server was durably the owner, the claim of another server must not replace it.
    async fn check_owner(
        machine: &mut dyn StateMachine,
        reported: &Reported,
    ) -> Result<(), Violation> {
        let own_id = NodeId::from(OWN_ID);
        let other_id = NodeId::from(OTHER_ID);
        let claimant = if reported.is_owner_durable { other_id } else { own_id };
        let owner = required(machine.claim(claimant).await, "`claim`")?;
        ensure!(
            owner == own_id,
            "`claim` returned {owner} instead of {own_id}: it must store the first owner, and \
             `restore` must remove that of the snapshot"
        );
        Ok(())
    }

    /// Checks that the state matches its index `applied`: the next commands must have the same
    /// responses as in an undisturbed run. `expected` has those, from command 1 on.
    async fn check_state(
        &self,
        machine: &mut dyn StateMachine,
        applied: u64,
        expected: &[Bytes],
    ) -> Result<(), Violation> {
        let last =
            applied.saturating_add(self.compared_commands).min(LAST_COMMAND + SNAPSHOT_EVERY);
        let responses = self.apply(machine, applied + 1..=last).await?;
        let expected_next = (1..=last)
            .zip(expected)
            .filter(|(number, _)| *number > applied)
            .map(|(_, response)| response);
        ensure!(
            responses.iter().eq(expected_next),
            "the state is not that of its position {applied}: later commands have other responses"
        );
        Ok(())
    }

    async fn apply(
        &self,
        machine: &mut dyn StateMachine,
        numbers: RangeInclusive<u64>,
    ) -> Result<Vec<Bytes>, Violation> {
        let command = |number| Command { log_id: position(number), data: (self.command)(number) };
        required(with_time(machine.apply(numbers.map(command).collect())).await, "`apply`")
    }
}

impl fmt::Debug for KillTest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KillTest").field("kills", &self.kills).finish_non_exhaustive()
    }
}

/// Returns a command that runs the current test again, in a new process.
pub(crate) fn current_test() -> Result<process::Command, Violation> {
    // The test harness names each thread after its test.
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    let mut command = process::Command::new(std::env::current_exe().required("finding the test")?);
    command.args(["--exact", &test, "--nocapture"]);
    Ok(command)
}

fn position(index: u64) -> LogId {
    LogId { term: 1, index }
}

/// Informs the process that runs the test. The test harness may have begun a line.
fn report(line: &str) {
    // This fails only if the test has ended.
    let _ = std::io::stdout().write_all(format!("\n{PREFIX}{line}\n").as_bytes());
}

/// Set in the process that is killed.
const DIRECTORY_VARIABLE: &str = "KONTIKI_KILL_TEST";
const PREFIX: &str = "kontiki: ";
/// The last command of the process that is killed.
const LAST_COMMAND: u64 = 300;
const SNAPSHOT_EVERY: u64 = 30;
/// The id of the server that is killed.
const OWN_ID: u64 = 1;
/// The id of the server that has written the snapshots.
const OTHER_ID: u64 = 2;
