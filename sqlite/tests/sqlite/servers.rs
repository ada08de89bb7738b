//! Servers with real files and a network in memory, whose typed commands are SQL.

use std::path::PathBuf;
use std::time::Duration;

use futures::io::Cursor;
use kontiki::runtime::Runtime as _;
use kontiki::storage::FileStoreConfig;
use kontiki::transport::Bound;
use kontiki::{Builder, EventKind, LogId};
use kontiki_conformance::TestRuntime;
use kontiki_sqlite::{Command, Error, Options, Sqlite, Transaction};
use kontiki_transport_memory::Network;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::disks::Disk;
use crate::plain::{self, Dump};

/// The statements for [`crate::execute`], and the migration that they need.
#[derive(Deserialize, Serialize)]
pub(crate) struct Sql(pub(crate) String, pub(crate) u32);

impl Command for Sql {
    type Response = String;

    fn apply(self, db: &Transaction<'_>) -> Result<String, Error> {
        Ok(String::from_utf8(crate::execute(db, LogId::default(), self.0.as_bytes())?).unwrap())
    }

    fn needs(&self) -> u32 {
        self.1
    }
}

pub(crate) struct Servers {
    pub(crate) runtime: TestRuntime,
    pub(crate) network: Network,
    running: Vec<Option<Sqlite<Sql>>>,
    /// The disk of each server, or none if the servers use the directory.
    pub(crate) disks: Vec<Disk>,
    directory: TempDir,
}

impl Servers {
    /// Prepares servers without starting them.
    pub(crate) fn new(runtime: &TestRuntime, count: usize) -> Self {
        let (network, directory) = (
            Network::new(runtime.clone()),
            tempfile::tempdir_in(crate::memory_if_available()).unwrap(),
        );
        let running = vec![None; count];
        Self { runtime: runtime.clone(), network, running, disks: Vec::new(), directory }
    }

    /// Gives each server a small disk. Call [`crate::disks::enter_namespace`] first.
    pub(crate) fn mount_disks(&mut self, mebibytes: u64) {
        let mount = |n| Disk::mount(self.file(&format!("disk-{n}")), mebibytes);
        self.disks = (0..self.running.len()).map(mount).collect();
    }

    /// Starts a cluster. Its first server is the leader.
    pub(crate) async fn start_all(
        runtime: &TestRuntime,
        count: usize,
        options: impl Fn(Options) -> Options,
    ) -> Self {
        let mut servers = Self::new(runtime, count);
        for n in 0..count {
            servers.start_with(n, &options).await;
        }
        servers.lead(0).await;
        servers
    }

    pub(crate) async fn start(&mut self, n: usize) {
        self.start_with(n, |options| options).await;
    }

    pub(crate) async fn start_with(&mut self, n: usize, options: impl Fn(Options) -> Options) {
        self.launch(n, self.builder(n, options).unwrap()).await;
    }

    pub(crate) async fn launch(&mut self, n: usize, builder: Builder<Sqlite<Sql>>) {
        self.running[n] = Some(builder.start().await.unwrap());
    }

    /// Shuts a server down, which may have stopped already, and closes its database.
    pub(crate) async fn stop(&mut self, n: usize) {
        let _ = self.running[n].take().unwrap().raft().clone().shutdown().await;
    }

    /// Restarts these servers one after another with a release.
    pub(crate) async fn roll(&mut self, servers: &[usize], options: impl Fn(Options) -> Options) {
        for &n in servers {
            self.stop(n).await;
            self.start_with(n, &options).await;
            self[n].raft().ready(LIMIT).await.unwrap();
        }
    }

    pub(crate) async fn stop_all(mut self) {
        for n in 0..self.running.len() {
            if self.running[n].is_some() {
                self.stop(n).await;
            }
        }
    }

    pub(crate) fn builder(
        &self,
        n: usize,
        options: impl Fn(Options) -> Options,
    ) -> Result<Builder<Sqlite<Sql>>, Error> {
        let builder = self.unlisted(n, options)?;
        Ok(match self.running.len() {
            1 => builder.single_server(),
            count => builder.cluster((0..count).map(address)),
        })
    }

    /// Returns the builder of a server that knows no cluster.
    pub(crate) fn unlisted(
        &self,
        n: usize,
        options: impl Fn(Options) -> Options,
    ) -> Result<Builder<Sqlite<Sql>>, Error> {
        let builder = Sqlite::builder(self.runtime.clone(), options(Options::new(self.path(n))))?;
        let transport = Bound::new(self.network.endpoint(address(n)), address(n));
        let builder = match self.disks.get(n) {
            Some(disk) => builder.data_dir(disk.path().join("data")).store_config(SMALL_STORE),
            None => builder.data_dir(self.file(&n.to_string())),
        };
        // The clock does not wait for the threads that copy a database.
        Ok(builder
            .transport(transport)
            .election_timeout(Duration::from_millis(200))
            .configure(|config| config.request_timeout = LIMIT))
    }

    /// Returns the path of a server's database.
    pub(crate) fn path(&self, n: usize) -> PathBuf {
        match self.disks.get(n) {
            Some(disk) => disk.path().join("state.db"),
            None => self.file(&format!("{n}.db")),
        }
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) async fn lead(&self, n: usize) {
        let raft = self[n].raft();
        raft.ready(LIMIT).await.unwrap();
        self.until(async || raft.transfer_leadership(raft.id()).await.is_ok()).await;
    }

    pub(crate) async fn propose(&self, n: usize, sql: &str) -> Result<String, Error> {
        self[n].propose(&Sql(sql.to_owned(), 0)).await
    }

    /// Proposes a command that must succeed, through the first server.
    pub(crate) async fn execute(&self, sql: &str) -> String {
        self.propose(0, sql).await.unwrap()
    }

    /// Returns the reason for which a command is rejected.
    pub(crate) async fn rejection(&self, sql: &str) -> String {
        match self.propose(0, sql).await {
            Err(Error::Rejected(reason)) => reason,
            other => panic!("{sql}: {other:?}"),
        }
    }

    pub(crate) async fn number(&self, n: usize, sql: &'static str) -> i64 {
        self[n].read(move |db| db.query_row(sql, [], |row| row.get(0))).await.unwrap()
    }

    /// Returns the content, which must be the same on all running servers.
    pub(crate) async fn content(&self) -> Dump {
        let mut dumps = Vec::new();
        for server in self.running.iter().flatten() {
            dumps.push(server.read(|db| Ok(plain::dump(db))).await.unwrap());
        }
        assert!(dumps.iter().all(|dump| *dump == dumps[0]), "{dumps:#?}");
        dumps.swap_remove(0)
    }

    /// Waits until a server has reported a problem with this text. Returns the whole reason.
    pub(crate) async fn problem(&self, n: usize, text: &str) -> String {
        let mut events = self[n].raft().events();
        let found = async {
            loop {
                match events.next().await.unwrap().kind {
                    EventKind::StateMachineProblem { reason } if reason.contains(text) => {
                        return reason;
                    }
                    _ => {}
                }
            }
        };
        let late = async {
            self.sleep(LIMIT).await;
            panic!("server {n} has not reported {text:?}")
        };
        smol::future::or(found, late).await
    }

    /// Waits until the status of a server shows a failed migration. Returns the error.
    pub(crate) async fn migration_error(&self, n: usize) -> String {
        self.until(async || self[n].raft().status().migration_error.is_some()).await;
        self[n].raft().status().migration_error.unwrap()
    }

    /// Waits until the status of a server says that a migration waits for this.
    pub(crate) async fn pending_migration(&self, n: usize, text: &str) {
        let reason = || self[n].raft().status().pending_migration.unwrap_or_default();
        self.until(async || reason().contains(text)).await;
    }

    /// Waits until all running servers have this schema.
    pub(crate) async fn reach_schema(&self, version: u32) {
        let has_it = |server: &Sqlite<Sql>| server.database().schema_version() == version;
        self.until(async || self.running.iter().flatten().all(has_it)).await;
    }

    pub(crate) async fn backup(&self, n: usize) -> Vec<u8> {
        let mut backup = Vec::new();
        self[n].raft().backup(&mut backup).await.unwrap();
        backup
    }

    pub(crate) async fn restore(&self, n: usize, backup: &[u8]) {
        self[n].raft().restore(Box::pin(Cursor::new(backup.to_vec()))).await.unwrap();
    }

    /// Waits until a server has stopped. Returns the reason.
    pub(crate) async fn stop_reason(&self, n: usize) -> String {
        self.until(async || self[n].raft().status().stop_reason.is_some()).await;
        kontiki::Chain(&self[n].raft().stopped().await).to_string()
    }

    pub(crate) async fn until(&self, mut is_done: impl AsyncFnMut() -> bool) {
        let deadline = self.runtime.now() + LIMIT;
        while !is_done().await {
            assert!(self.runtime.now() < deadline, "the condition is still false");
            self.sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) async fn sleep(&self, time: Duration) {
        self.runtime.timer(self.runtime.now() + time).await;
    }
}

impl std::ops::Index<usize> for Servers {
    type Output = Sqlite<Sql>;

    fn index(&self, n: usize) -> &Sqlite<Sql> {
        self.running[n].as_ref().unwrap()
    }
}

pub(crate) fn address(n: usize) -> String {
    format!("server-{n}:1")
}

/// A divergence must be reported within this time, too.
pub(crate) const LIMIT: Duration = Duration::from_secs(60);
const SMALL_STORE: FileStoreConfig = FileStoreConfig { segment_bytes: 1 << 20 };
