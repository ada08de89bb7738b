//! The state machine that a node calls. It forwards all calls to `blocking.rs`, and queries the
//! peers if a command fails with an error that may be local to this server.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::storage::SnapshotMeta;
use kontiki::{
    BoxError, Bytes, Command, Companion, LogId, Membership, NodeId, Snapshot, StateMachine,
};

mod blocking;

use self::blocking::{ApplySideChannel, BlockingMachine, local_failure};
use crate::cluster;
use crate::cluster::companion::ServerCompanion;
use crate::files::DatabaseFiles;
use crate::lock::lock;
use crate::server::Server;
use crate::writer::ApplyFn;

pub(crate) struct SqliteMachine {
    blocking: Box<dyn StateMachine>,
    side_channel: Arc<Mutex<ApplySideChannel>>,
    server: Arc<Server>,
}

impl SqliteMachine {
    pub(crate) fn new(files: Arc<DatabaseFiles>, apply: Arc<ApplyFn>, is_typed: bool) -> Self {
        let server = Arc::clone(&files.server);
        let side_channel = Arc::default();
        server.disconnect();
        let blocking = kontiki::blocking::machine(BlockingMachine::new(
            files,
            apply,
            is_typed,
            Arc::clone(&side_channel),
        ));
        Self { blocking, side_channel, server }
    }

    /// Applies all commands. After an ambiguous error, queries the peers, and resumes with the
    /// command that has failed.
    async fn apply_all(
        &mut self,
        mut commands: Vec<Command>,
        has_envelopes: bool,
    ) -> Result<Vec<Bytes>, BoxError> {
        let mut responses = Vec::new();
        let mut resolution = None;
        loop {
            *lock(&self.side_channel) =
                ApplySideChannel { has_envelopes, resolution, ambiguous_error: None };
            responses.extend(self.blocking.apply(commands).await?);

            let Some((ambiguous_error, rest)) = lock(&self.side_channel).ambiguous_error.take()
            else {
                return Ok(responses);
            };
            let decided =
                cluster::ambiguous::resolve(&self.server, rest[0].log_id.index, ambiguous_error)
                    .await;
            resolution = Some(decided.map_err(local_failure)?);
            commands = rest;
        }
    }
}

#[async_trait]
impl StateMachine for SqliteMachine {
    fn attach(&mut self, runtime: Arc<dyn Runtime>) {
        self.server.attach(Arc::clone(&runtime));
        self.blocking.attach(runtime);
    }

    async fn applied(&mut self) -> Result<LogId, BoxError> {
        self.blocking.applied().await
    }

    async fn sync(&mut self) -> Result<LogId, BoxError> {
        self.blocking.sync().await
    }

    async fn claim(&mut self, owner: NodeId) -> Result<NodeId, BoxError> {
        self.blocking.claim(owner).await
    }

    /// Equal databases have different bytes: free pages and the metadata differ between servers.
    fn has_comparable_snapshots(&self) -> bool {
        false
    }

    fn companion(&self) -> Option<Arc<dyn Companion>> {
        self.server.expect_peers();
        Some(Arc::new(ServerCompanion(Arc::downgrade(&self.server))))
    }

    fn keeps_commands(&self) -> bool {
        false
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.apply_all(commands, false).await
    }

    async fn apply_envelopes(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.apply_all(commands, true).await
    }

    async fn membership_changed(&mut self, at: LogId, new: &Membership) -> Result<(), BoxError> {
        self.blocking.membership_changed(at, new).await
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        self.blocking.snapshot().await
    }

    async fn check(&mut self, snapshot: ByteReader) -> Result<(), BoxError> {
        self.blocking.check(snapshot).await
    }

    async fn restore(&mut self, meta: &SnapshotMeta, snapshot: ByteReader) -> Result<(), BoxError> {
        self.blocking.restore(meta, snapshot).await
    }
}
