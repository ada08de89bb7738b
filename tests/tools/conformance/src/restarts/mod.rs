//! Restarts a database several times around a restore that was interrupted.
//!
//! A [`KillTest`](crate::KillTest) opens each database only once after the kill. But a faulty
//! cleanup of an unfinished restore may destroy the data of the next restore, and only a further
//! restart shows that.

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{env, fs, io, process};

use bytes::Bytes;
use futures::io::{AsyncRead, Cursor};
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, LogId, StateMachine};

mod thread_runtime;

use self::thread_runtime::ThreadRuntime;
use crate::kills::current_test;
use crate::state_machine::{apply_commands, capture, compare_state, required};
use crate::{Databases, Required as _, StateMachineFixture as _, Violation, block_on};

/// Runs all histories, each with a new database. Must be called directly in a `#[test]` function,
/// because the child processes run that test again.
pub(crate) fn run(databases: &Databases) -> Result<(), Violation> {
    if let Some(root) = env::var_os(ROOT_VARIABLE) {
        return block_on(crash_during_restore(databases, Path::new(&root)))?;
    }

    let snapshots = block_on(take_snapshots(databases))??;
    for history in histories() {
        let root = tempfile::tempdir().required("creating a directory")?;
        fs::create_dir(root.path().join(DATABASE)).required("creating a directory")?;

        let server = Server { databases, snapshots: &snapshots, root: root.path(), durable: 0 };
        block_on(server.check(&history))?.map_err(|violation| {
            Violation::new(format!("with a restart after each of {history:?}: {violation}"))
        })?;
    }
    Ok(())
}

/// What a server does between opening its database and stopping.
#[derive(Clone, Copy, Debug)]
enum Step {
    Apply,
    /// The process ends without any cleanup when `restore` has read this part of the snapshot.
    CrashInRestore {
        percent: usize,
    },
    /// The start fails after the database was opened, for example because a port is in use.
    OnlyOpen,
    Restore,
}

/// Combines a new or a used database, a crash, and what happens afterwards.
fn histories() -> Vec<Vec<Step>> {
    use Step::{Apply, CrashInRestore, OnlyOpen, Restore};

    let mut histories = Vec::new();
    for past in [&[][..], &[Restore, Apply]] {
        for percent in [5, 30, 90] {
            let crash = CrashInRestore { percent };
            for sequel in [
                &[OnlyOpen][..],
                &[Restore],
                &[OnlyOpen, Restore, Apply],
                &[crash, OnlyOpen, OnlyOpen, Restore, OnlyOpen],
            ] {
                histories.push([past, &[crash], sequel].concat());
            }
        }
    }
    histories
}

/// The snapshots of another server, each with its position.
type Snapshots = Vec<(u64, Vec<u8>)>;

async fn take_snapshots(databases: &Databases) -> Result<Snapshots, Violation> {
    let mut sender = databases.new_state_machine();
    let mut snapshots = Vec::new();
    for last in [SNAPSHOT_EVERY, 2 * SNAPSHOT_EVERY] {
        let first = last + 1 - SNAPSHOT_EVERY;
        apply_commands(databases, &mut sender, first..=last, BATCH_LEN).await?;
        snapshots.push((last, capture(&mut sender).await?));
    }
    Ok(snapshots)
}

struct Server<'a> {
    databases: &'a Databases,
    snapshots: &'a Snapshots,
    /// Contains the database, and the snapshot for a child process.
    root: &'a Path,
    /// The position that the database must not lose.
    durable: u64,
}

impl Server<'_> {
    /// Performs the steps, and checks that the state matches its position afterwards. The check
    /// writes to the database, so an earlier one could hide a defect.
    async fn check(mut self, history: &[Step]) -> Result<(), Violation> {
        for step in history {
            match *step {
                Step::Apply => self.apply().await?,
                Step::CrashInRestore { percent } => self.crash_in_restore(percent)?,
                Step::OnlyOpen => drop(self.open().await?),
                Step::Restore => self.restore().await?,
            }
        }

        let (mut machine, applied) = self.open().await?;
        let mut reference = self.databases.new_state_machine();
        apply_commands(self.databases, &mut reference, 1..=applied, BATCH_LEN).await?;

        let what = format!("the database at position {applied}");
        compare_state(self.databases, &mut machine, &mut reference, &what).await
    }

    async fn apply(&mut self) -> Result<(), Violation> {
        let (mut machine, applied) = self.open().await?;
        let numbers = applied + 1..=applied + BATCH_LEN;
        apply_commands(self.databases, &mut machine, numbers, BATCH_LEN).await?;

        let synced = required(machine.sync().await, "`sync`")?;
        self.durable = self.durable.max(synced.index);
        Ok(())
    }

    async fn restore(&mut self) -> Result<(), Violation> {
        let (mut machine, _) = self.open().await?;
        let (position, bytes) = self.next_snapshot(100)?;
        required(restore(&mut *machine, position, Cursor::new(bytes)).await, "`restore`")?;
        required(machine.claim(OWNER.into()).await, "`claim`")?;

        self.durable = position;
        Ok(())
    }

    fn crash_in_restore(&self, percent: usize) -> Result<(), Violation> {
        let (position, bytes) = self.next_snapshot(percent)?;
        fs::write(self.root.join(SNAPSHOT), bytes).required("storing a snapshot")?;

        let mut child = current_test()?;
        child.env(ROOT_VARIABLE, self.root).env(POSITION_VARIABLE, position.to_string());
        let output = child.output().required("starting a process")?;
        ensure!(
            output.status.code() == Some(CRASH_EXIT_CODE),
            "a process ended before `restore` had read its snapshot ({}): {}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// Opens the database like a server that starts. Also returns its position.
    async fn open(&self) -> Result<(Box<dyn StateMachine>, u64), Violation> {
        let mut machine = self.databases.open(&self.root.join(DATABASE));
        required(machine.claim(OWNER.into()).await, "`claim`")?;
        let applied = required(machine.applied().await, "`applied`")?.index;

        // Only the commands of one step may be stored although `sync` has not reported them.
        let durable = self.durable;
        ensure!(
            (durable..=durable + BATCH_LEN).contains(&applied),
            "`applied` returned {applied}, but the last `sync` or complete `restore` was at \
             {durable}"
        );
        Ok((machine, applied))
    }

    /// Returns the position and the first part of a snapshot that is ahead of the database.
    fn next_snapshot(&self, percent: usize) -> Result<(u64, Vec<u8>), Violation> {
        let next = self.snapshots.iter().find(|(position, _)| *position > self.durable);
        let (position, bytes) = next.required("`sync` returned a position that was not applied")?;
        Ok((*position, bytes[..bytes.len() * percent / 100].to_vec()))
    }
}

/// Runs in the child process, and returns only after a failure.
async fn crash_during_restore(databases: &Databases, root: &Path) -> Result<(), Violation> {
    let position = env::var(POSITION_VARIABLE).required("reading the position")?;
    let position = position.parse::<u64>().required("reading the position")?;
    let bytes = fs::read(root.join(SNAPSHOT)).required("reading a snapshot")?;

    // Without threads, a blocking state machine would be called only after the whole snapshot has
    // been read, and the crash would leave nothing behind.
    let mut machine = databases.open(&root.join(DATABASE));
    machine.attach(Arc::new(ThreadRuntime));
    required(machine.claim(OWNER.into()).await, "`claim`")?;

    let reader = CrashingReader { rest: bytes.into() };
    required(restore(&mut *machine, position, reader).await, "`restore`")?;
    Err(Violation::new("`restore` succeeded without reading the snapshot to its end"))
}

async fn restore(
    machine: &mut dyn StateMachine,
    index: u64,
    reader: impl AsyncRead + Send + 'static,
) -> Result<(), BoxError> {
    let meta = SnapshotMeta { log_id: LogId { term: 1, index }, ..SnapshotMeta::default() };
    machine.restore(&meta, Box::pin(reader)).await
}

/// Returns the first part of a snapshot, and then ends the process.
struct CrashingReader {
    rest: Bytes,
}

impl AsyncRead for CrashingReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if self.rest.is_empty() {
            // No destructor runs, so the database is not closed.
            process::exit(CRASH_EXIT_CODE);
        }

        let chunk_len = self.rest.len().saturating_sub(SINGLE_BYTES).max(1);
        let chunk = self.rest.split_to(chunk_len.min(into.len()));
        into[..chunk.len()].copy_from_slice(&chunk);
        Poll::Ready(Ok(chunk.len()))
    }
}

/// The last bytes before a crash are read one by one. They fill the queue of chunks to the thread
/// of a blocking state machine, so the crash waits until that thread has taken the earlier bytes.
const SINGLE_BYTES: usize = 64;
/// Set in the child process: the directory with [`DATABASE`] and [`SNAPSHOT`].
const ROOT_VARIABLE: &str = "KONTIKI_RESTART_TEST";
/// Set in the child process: the position of the snapshot.
const POSITION_VARIABLE: &str = "KONTIKI_RESTART_TEST_POSITION";
const DATABASE: &str = "database";
const SNAPSHOT: &str = "snapshot";
/// Differs from the exit codes of the test harness.
const CRASH_EXIT_CODE: i32 = 77;
const BATCH_LEN: u64 = 20;
const SNAPSHOT_EVERY: u64 = 100;
const OWNER: u64 = 1;
