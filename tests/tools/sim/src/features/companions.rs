//! State machines with a companion. It puts a random stamp before each command, and the state
//! machine sometimes waits for a query to the other servers.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use async_trait::async_trait;
use bytes::{Buf as _, Bytes};
use kontiki::runtime::{ByteReader, Runtime as _};
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxResult, Command, Companion, NodeId, Peers, Snapshot, StateMachine};

use super::Plugin;
use crate::checker::Invariant;
use crate::machine::Watch;
use crate::stateless::Stateless;

pub(super) const PLUGIN: Plugin = Plugin {
    percent: 35,
    switch_on: |options, _| {
        options.companions = true;
        options.batches = true;
    },
    is_on: |options| options.companions,
    evidence: &["an envelope was applied"],
    ..Plugin::PLAIN
};

/// The companion of a watched state machine, which owns it.
pub(crate) struct WatchedCompanion {
    watch: Watch,
    peers: OnceLock<Peers>,
    /// A query is pending in the background.
    is_querying: AtomicBool,
    has_waited: AtomicBool,
}

impl WatchedCompanion {
    pub(crate) fn new(watch: &Watch) -> Arc<Self> {
        Arc::new(Self {
            watch: watch.clone(),
            peers: OnceLock::new(),
            is_querying: AtomicBool::new(false),
            has_waited: AtomicBool::new(false),
        })
    }

    /// Returns the companion for the node. A strong reference would form a cycle with the peers.
    pub(crate) fn for_node(self: &Arc<Self>) -> Arc<dyn Companion> {
        Arc::new(WeakCompanion(Arc::downgrade(self)))
    }

    /// Sometimes sends a query. The state machine waits for at most one in each process, because
    /// each takes an election timeout while a member is down.
    pub(crate) async fn before_envelopes(self: &Arc<Self>) {
        let random = self.watch.process.random();
        let Some(peers) = self.peers.get() else { return };
        if !random.is_multiple_of(QUERY_EVERY) {
            return;
        }

        let may_wait = (random / QUERY_EVERY).is_multiple_of(8);
        if may_wait && !self.has_waited.swap(true, Ordering::Relaxed) {
            self.watch.checker.sometimes("a state machine waited for a query");
            self.query(peers, random).await;
        } else if !self.is_querying.swap(true, Ordering::Relaxed) {
            let companion = Arc::clone(self);
            let task_peers = peers.clone();
            peers.raft().spawn(move |_| async move {
                companion.query(&task_peers, random).await;
                companion.is_querying.store(false, Ordering::Relaxed);
            });
        }
    }

    /// Checks that each response belongs to this query, and to the member that is named.
    async fn query(&self, peers: &Peers, number: u64) {
        let checker = &self.watch.checker;
        let own_id = self.watch.id.get();
        let query = Bytes::from(format!("{number:x}"));
        for (from, response) in peers.query(query.clone()).await.unwrap_or_default() {
            checker.sometimes("a query got a response");
            let is_valid = from != own_id && response == response_of(from, &query);
            checker.lock().check(Invariant::EnvelopesAgree, is_valid, || {
                format!("server {own_id} got {response:?} from server {from} for {query:?}")
            });
        }
    }
}

struct WeakCompanion(Weak<WatchedCompanion>);

impl Companion for WeakCompanion {
    fn start(&self, peers: Peers) {
        let Some(companion) = self.0.upgrade() else { return };
        assert!(companion.peers.set(peers).is_ok(), "a node starts its companion once");
    }

    fn wrap(&self, command: &[u8]) -> BoxResult<Bytes> {
        let companion = self.0.upgrade().ok_or("the state machine was dropped")?;
        Ok(envelope(companion.watch.process.random(), command))
    }

    fn respond(&self, query: &[u8]) -> Option<Bytes> {
        Some(response_of(self.0.upgrade()?.watch.id.get(), query))
    }

    fn has_imported_state(&self) -> bool {
        false
    }
}

impl fmt::Debug for WeakCompanion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WeakCompanion")
    }
}

/// A companion that only makes envelopes, for the servers that the checker does not watch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlainCompanion;

impl Companion for PlainCompanion {
    fn start(&self, _: Peers) {}

    fn wrap(&self, command: &[u8]) -> BoxResult<Bytes> {
        Ok(envelope(0, command))
    }

    fn respond(&self, _: &[u8]) -> Option<Bytes> {
        None
    }

    fn has_imported_state(&self) -> bool {
        false
    }
}

/// Like [`Stateless`], but it also accepts every envelope.
pub(crate) struct StatelessWithCompanion;

#[async_trait]
impl StateMachine for StatelessWithCompanion {
    fn companion(&self) -> Option<Arc<dyn Companion>> {
        Some(Arc::new(PlainCompanion))
    }

    async fn apply(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        Stateless.apply(commands).await
    }

    async fn apply_envelopes(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        self.apply(commands).await
    }

    async fn snapshot(&mut self) -> BoxResult<Box<dyn Snapshot>> {
        Stateless.snapshot().await
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> BoxResult<()> {
        Stateless.restore(meta, from).await
    }

    async fn has_existing_data(&mut self) -> BoxResult<bool> {
        Ok(false)
    }
}

/// Leaves the command of an envelope, and returns the stamp.
pub(crate) fn open_envelope(data: &mut Bytes) -> BoxResult<u64> {
    if data.try_get_u32_le()? != MAGIC {
        return Err("the command is no envelope".into());
    }
    Ok(data.try_get_u64_le()?)
}

fn envelope(stamp: u64, command: &[u8]) -> Bytes {
    [&MAGIC.to_le_bytes()[..], &stamp.to_le_bytes(), command].concat().into()
}

fn response_of(server: NodeId, query: &[u8]) -> Bytes {
    [&server.raft_id().to_le_bytes()[..], query].concat().into()
}

/// The versions of kontiki's data with envelopes.
pub(crate) const VERSIONS: [u32; 4] = [7, 8, 9, 11];
/// Commands begin with a counter that never gets this high.
const MAGIC: u32 = u32::MAX;
/// One in this many calls of `apply_envelopes` sends a query.
const QUERY_EVERY: u64 = 16;
