//! State machines with a companion.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use kontiki::runtime::ByteReader;
use kontiki::storage::{FileStoreConfig, SnapshotMeta};
use kontiki::{
    BoxResult, Builder, Command, Companion, LocalFailure, Peers, Raft, Snapshot, StateMachine,
};

use crate::harness::address;
use crate::machines::{LIMIT, Machines, SECOND};

mod envelopes;
mod peers;
#[cfg(feature = "slow-tests")]
mod versions;

/// The lines that a server has applied. The envelope of `x` is `[x]`, and its line is `x!`.
#[derive(Debug, Default)]
struct Database {
    lines: Mutex<Vec<String>>,
    peers: OnceLock<Peers>,
    /// This release has no companion.
    is_old: bool,
    is_imported: bool,
    /// Envelopes and restores fail on this server.
    is_broken: AtomicBool,
}

impl Database {
    fn old() -> Self {
        Self { is_old: true, ..Self::default() }
    }

    fn imported() -> Self {
        Self { is_imported: true, ..Self::default() }
    }

    fn check(&self) -> BoxResult<()> {
        match self.is_broken.load(Relaxed) {
            true => Err(LocalFailure::new("replace this database").into()),
            false => Ok(()),
        }
    }

    fn add(&self, line: String) -> Bytes {
        self.lines.lock().unwrap().push(line.clone());
        line.into()
    }
}

impl Companion for Database {
    fn start(&self, peers: Peers) {
        self.peers.set(peers).unwrap();
    }

    fn wrap(&self, command: &[u8]) -> BoxResult<Bytes> {
        match command {
            b"invalid" => Err("it has no envelope".into()),
            _ => Ok([b"[", command, b"]"].concat().into()),
        }
    }

    /// Responds with the query, or with as many bytes as it names.
    fn respond(&self, query: &[u8]) -> Option<Bytes> {
        match str::from_utf8(query).unwrap() {
            "panic" => panic!("the companion has an error"),
            "unknown" => None,
            text => Some(text.parse().map_or_else(|_| query.to_vec(), |len| vec![0; len]).into()),
        }
    }

    fn has_imported_state(&self) -> bool {
        self.is_imported
    }
}

struct Machine(Arc<Database>);

#[async_trait]
impl StateMachine for Machine {
    fn companion(&self) -> Option<Arc<dyn Companion>> {
        (!self.0.is_old).then(|| Arc::clone(&self.0) as _)
    }

    async fn apply(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        let add = |command: &Command| Ok(self.0.add(String::from_utf8(command.data.to_vec())?));
        commands.iter().map(add).collect()
    }

    async fn apply_envelopes(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        self.0.check()?;
        let mut responses = Vec::new();
        for command in commands {
            let text = str::from_utf8(&command.data)?;
            let text = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap();
            let query = |content: &'static str| self.0.peers.get().unwrap().query(content.into());
            responses.push(match text {
                "count" => query("x").await?.len().to_string().into(),
                "poison" => return Err("no server can apply it".into()),
                "hang" => std::future::pending().await,
                "slow" => {
                    let raft = self.0.peers.get().unwrap().raft();
                    raft.wait_until(15 * SECOND, |_| false).await.unwrap_err();
                    Bytes::new()
                }
                "wait" => loop {
                    query("unknown").await?;
                },
                _ => self.0.add(format!("{text}!")),
            });
        }
        Ok(responses)
    }

    async fn snapshot(&mut self) -> BoxResult<Box<dyn Snapshot>> {
        Ok(Box::new(Text(self.0.lines.lock().unwrap().join("\n"))))
    }

    async fn restore(&mut self, _: &SnapshotMeta, mut from: ByteReader) -> BoxResult<()> {
        self.0.check()?;
        let mut text = String::new();
        from.read_to_string(&mut text).await?;
        *self.0.lines.lock().unwrap() = text.lines().map(str::to_owned).collect();
        Ok(())
    }

    async fn has_existing_data(&mut self) -> BoxResult<bool> {
        Ok(false)
    }
}

/// Returns an empty state machine with a companion. It responds `x!` to the envelope of `x`.
pub(crate) fn machine() -> Box<dyn StateMachine> {
    Box::new(Machine(Arc::default()))
}

struct Text(String);

#[async_trait]
impl Snapshot for Text {
    async fn write_to(self: Box<Self>, to: &mut (dyn AsyncWrite + Send + Unpin)) -> BoxResult<()> {
        Ok(to.write_all(self.0.as_bytes()).await?)
    }
}

#[derive(Debug)]
struct Server {
    raft: Raft,
    database: Arc<Database>,
}

impl Server {
    /// Proposes a command, and returns its line.
    async fn write(&self, command: &'static str) -> Bytes {
        self.raft.propose(command).await.unwrap().response
    }

    async fn lines(&self) -> Vec<String> {
        self.raft.ensure_linearizable().await.unwrap();
        self.database.lines.lock().unwrap().clone()
    }

    fn peers(&self) -> &Peers {
        self.database.peers.get().unwrap()
    }

    fn version(&self) -> u32 {
        self.raft.status().membership.version().kontiki
    }
}

/// Returns the builder of server `n`, without a cluster.
fn builder(machines: &Machines, n: u64, database: Database) -> Builder<Server> {
    let database = Arc::new(database);
    Raft::builder(machines.sim.process(n), Box::new(Machine(Arc::clone(&database))))
        .transport(machines.transport(n))
        .data_dir("data")
        .store_config(FileStoreConfig { segment_bytes: 1 << 20 })
        .map(|raft| Server { raft, database })
}

/// Returns the builder of server `n` of three.
fn member(machines: &Machines, n: u64, database: Database) -> Builder<Server> {
    builder(machines, n, database).cluster((1..=3).map(address))
}

async fn start(builder: Builder<Server>) -> Server {
    let server = builder.start().await.unwrap();
    server.raft.ready(LIMIT).await.unwrap();
    server
}

async fn three(machines: &Machines, database: fn() -> Database) -> Vec<Server> {
    join_all((1..=3).map(|n| start(member(machines, n, database())))).await
}

/// Returns the index of the server that leads.
fn leader(servers: &[Server]) -> usize {
    servers.iter().position(|server| server.raft.status().can_serve).unwrap()
}
