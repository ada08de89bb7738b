//! Tests the whole contract of a state machine that keeps its state in a database.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::io::Cursor;
use kontiki::runtime::sim::Sim;
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore, SnapshotMeta};
use kontiki::transport::Bound;
use kontiki::wrapper::{self, Wrapper};
use kontiki::{Builder, DatabaseMismatch, LogTime, Raft, StartError, StateMachine, recovery};
use kontiki_transport_memory::Network;
use tempfile::TempDir;

use crate::state_machine::{apply_all, capture, compare_state, required};
use crate::{Fixture, KillTest, OpenStateMachine, Required as _, StateMachineFixture, Violation};

/// Creates the tests for a state machine with [`sync`](StateMachine::sync):
///
/// - all of [`state_machine_tests!`](crate::state_machine_tests),
/// - a [`KillTest`],
/// - repeated restarts around a restore that a crash has interrupted,
/// - data from before kontiki is protected, and reaches a server that joins,
/// - a backup replaces the database in a new cluster.
///
/// The first function opens the database in a directory, which is empty at first. The second one
/// returns the command with a number, always the same one. Its response should depend on earlier
/// commands. No test notices a `sync` without an fsync.
///
/// ```no_run
/// # fn open(_: std::path::PathBuf) -> Box<dyn kontiki::StateMachine> { panic!() }
/// kontiki_conformance::database_tests!(
///     |directory| open(directory.join("state")),
///     |number| format!("add {number}").into(),
/// );
/// ```
#[macro_export]
macro_rules! database_tests {
    ($open:expr, $command:expr $(,)?) => {
        $crate::state_machine_tests!($crate::Databases::new($open, $command));

        #[test]
        fn database_survives_kills() {
            $crate::Databases::new($open, $command).test_kills().expect("the contract holds");
        }

        #[test]
        fn database_survives_restarts_around_an_interrupted_restore() {
            $crate::Databases::new($open, $command).test_restarts().expect("the contract holds");
        }

        #[test]
        fn existing_data_is_protected_and_replicated() {
            $crate::Databases::new($open, $command)
                .test_existing_data()
                .expect("the contract holds");
        }

        #[test]
        fn backup_replaces_the_database_in_a_new_cluster() {
            $crate::Databases::new($open, $command).test_new_cluster().expect("the contract holds");
        }
    };
}

/// The fixture of [`database_tests!`]. Not part of the API.
#[doc(hidden)]
pub struct Databases {
    open: Arc<Open>,
    command: Arc<dyn Fn(u64) -> Bytes + Send + Sync>,
    /// Created on demand, because a killed process would leave it behind.
    root: LazyLock<TempDir>,
    count: AtomicU64,
}

type Open = dyn Fn(&Path) -> Box<dyn StateMachine> + Send + Sync;

impl Databases {
    pub fn new(
        open: impl Fn(&Path) -> Box<dyn StateMachine> + Send + Sync + 'static,
        command: impl Fn(u64) -> Bytes + Send + Sync + 'static,
    ) -> Self {
        let root: fn() -> _ = || tempfile::tempdir().expect("the temporary directory is writable");
        let open = Arc::new(open);
        let command = Arc::new(command);
        Self { open, command, root: LazyLock::new(root), count: AtomicU64::new(0) }
    }

    pub fn test_kills(self) -> Result<(), Violation> {
        let Self { open, command, .. } = self;
        KillTest::new(move |directory| open(directory), move |number| command(number)).run()
    }

    pub fn test_restarts(self) -> Result<(), Violation> {
        crate::restarts::run(&self)
    }

    pub fn test_existing_data(self) -> Result<(), Violation> {
        self.simulate(async |cluster| cluster.replicate_existing_data().await)
    }

    pub fn test_new_cluster(self) -> Result<(), Violation> {
        self.simulate(async |cluster| cluster.restore_backup().await)
    }

    pub(crate) fn open(&self, directory: &Path) -> Box<dyn StateMachine> {
        (self.open)(directory)
    }

    fn simulate<F>(self, test: impl FnOnce(Cluster) -> F) -> Result<(), Violation>
    where
        F: Future<Output = Result<(), Violation>> + Send + 'static,
    {
        let sim = Sim::new(1);
        let network = Network::new(sim.process(0));
        let directories = [(); 2].map(|()| self.new_directory());
        let cluster = Cluster { sim: sim.clone(), network, directories, databases: self };
        sim.run_until(10 * TIMEOUT, test(cluster)).required("the simulation")?
    }

    fn new_directory(&self) -> PathBuf {
        let number = self.count.fetch_add(1, Ordering::Relaxed);
        let path = self.root.path().join(number.to_string());
        std::fs::create_dir(&path).expect("the temporary directory is writable");
        path
    }
}

impl Fixture for Databases {}

impl StateMachineFixture for Databases {
    fn new_state_machine(&self) -> Box<dyn StateMachine> {
        self.open(&self.new_directory())
    }

    fn command(&self, number: u64) -> Bytes {
        (self.command)(number)
    }

    fn durable(&self) -> Option<OpenStateMachine> {
        let open = Arc::clone(&self.open);
        let directory = self.new_directory();
        Some(Box::new(move || open(&directory)))
    }

    fn has_deterministic_snapshots(&self) -> bool {
        self.new_state_machine().has_comparable_snapshots()
    }
}

impl fmt::Debug for Databases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Databases").finish_non_exhaustive()
    }
}

/// Two servers in virtual time, whose databases are real.
struct Cluster {
    sim: Sim,
    network: Network,
    directories: [PathBuf; 2],
    databases: Databases,
}

impl Cluster {
    /// Checks the adoption of a database that already has data, which is in no Raft log. Its server
    /// must not form a cluster with empty servers, but must pass the data to a server that joins
    /// it.
    async fn replicate_existing_data(&self) -> Result<(), Violation> {
        // `claim` stores the id of the server that owns the database. That must not count as data.
        let mut database = self.open(0);
        let owner_id = 1.into();
        required(database.claim(owner_id).await, "`claim`")?;
        let has_data = required(database.has_existing_data().await, "`has_existing_data`")?;
        ensure!(!has_data, "`has_existing_data` returned `true` for an empty store");

        // Create a database with data, but without an applied index or an owner, by restoring a
        // snapshot with empty metadata.
        let snapshot_with_data = capture(&mut apply_all(&self.databases).await?).await?;
        let data = Cursor::new(snapshot_with_data);
        required(database.restore(&SnapshotMeta::default(), Box::pin(data)).await, "`restore`")?;
        drop(database);

        // Its server must refuse to form a cluster with others.
        let started = self.builder(0).cluster(ADDRESSES).start().await;
        ensure!(
            matches!(started, Err(StartError::Database(DatabaseMismatch::NotEmpty))),
            "a server with data but no position would form a cluster with empty ones; \
             `has_existing_data` must return `true` if the store has any data"
        );

        // It can form a cluster alone, and a server that joins must receive the data.
        let first = ready(self.builder(0).single_server()).await?;
        let second = ready(self.builder(1).cluster(ADDRESSES)).await?;
        stop(second).await?;
        stop(first).await?;
        let mut joined = self.open(1);
        let mut original = self.open(0);
        compare_state(&self.databases, &mut joined, &mut original, "a server that joined").await
    }

    /// Checks that a backup completely replaces a used database when it starts a new cluster.
    async fn restore_backup(&self) -> Result<(), Violation> {
        // Take a backup halfway through the commands.
        let original = ready(self.builder(0).single_server()).await?;
        let mut backup = Vec::new();
        for number in 1..=2 * COMMANDS {
            original.propose(self.databases.command(number)).await.required("a command")?;
            if number == COMMANDS {
                original.backup(&mut backup).await.required("a backup")?;
            }
        }
        stop(original).await?;

        // Restore the backup on two separate servers. Server 0 reuses the database from above,
        // which is ahead of the backup and belongs to the old cluster. Server 1 has an empty one.
        for server in 0..2 {
            let log = MemoryLogStore::new();
            let snapshots = Arc::new(MemorySnapshotStore::new());
            let backup = Box::pin(Cursor::new(backup.clone()));
            let process = self.sim.process(0);
            let restoring =
                recovery::restore(backup, &*process, Box::new(log.clone()), snapshots.clone());
            restoring.await.required("restoring the backup")?;

            // The server loads the backup into its database when it starts.
            let builder = self.builder(server).log_store(Box::new(log)).snapshot_store(snapshots);
            let raft = ready(builder).await?;
            stop(raft).await?;
        }

        // The fresh database must now report an applied position, and both databases must have the
        // same state.
        let mut replaced = self.open(0);
        let mut fresh = self.open(1);
        let synced = required(fresh.sync().await, "`sync`")?;
        ensure!(
            synced.index > 0,
            "`sync` returned no position, so the node writes whole snapshots"
        );
        compare_state(&self.databases, &mut replaced, &mut fresh, "a restored server").await
    }

    fn open(&self, server: usize) -> Box<dyn StateMachine> {
        self.databases.open(&self.directories[server])
    }

    fn builder(&self, server: usize) -> Builder<Raft> {
        let machine = wrapper::machine(WithoutDeadlines, self.open(server));
        let transport = Bound::new(self.network.endpoint(ADDRESSES[server]), ADDRESSES[server]);
        Raft::builder(self.sim.process(server as u64 + 1), machine).in_memory().transport(transport)
    }
}

/// Keeps the states comparable, although their servers run for different times.
struct WithoutDeadlines;

impl Wrapper for WithoutDeadlines {
    fn next_deadline(&self, _: &dyn StateMachine) -> Option<LogTime> {
        None
    }
}

async fn ready(builder: Builder<Raft>) -> Result<Raft, Violation> {
    let raft = builder.start().await.required("starting a server")?;
    raft.ready(TIMEOUT).await.required("starting a server")?;
    Ok(raft)
}

async fn stop(raft: Raft) -> Result<(), Violation> {
    raft.shutdown().await.required("a server")
}

const ADDRESSES: [&str; 2] = ["first", "second"];
const COMMANDS: u64 = 100;
/// In virtual time.
const TIMEOUT: Duration = Duration::from_secs(60);
