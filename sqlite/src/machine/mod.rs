//! The state machine that a node calls. It forwards all calls to `blocking.rs`. It queries the
//! peers if a command fails with an error that may be local to this server, and waits if the disk
//! is full.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::storage::SnapshotMeta;
use kontiki::{
    BoxError, Bytes, Command, Companion, Fingerprinter, LogId, Membership, NodeId, Snapshot,
    StateMachine,
};

mod blocking;
mod space;

use self::blocking::{ApplySideChannel, BlockingMachine, Interruption, local_failure};
use self::space::SpaceWait;
use crate::cluster;
use crate::cluster::companion::ServerCompanion;
use crate::files::DatabaseFiles;
use crate::files::hashing::RowHasher;
use crate::lock::lock;
use crate::server::Server;
use crate::writer::{ApplyFn, Resolution};

pub(crate) struct SqliteMachine {
    blocking: Box<dyn StateMachine>,
    side_channel: Arc<Mutex<ApplySideChannel>>,
    server: Arc<Server>,
    hasher: Arc<RowHasher>,
}

impl SqliteMachine {
    pub(crate) fn new(files: Arc<DatabaseFiles>, apply: Arc<ApplyFn>, is_typed: bool) -> Self {
        let server = Arc::clone(&files.server);
        let side_channel = Arc::default();
        let hasher = Arc::new(RowHasher::new(&files));
        server.disconnect();
        let blocking = kontiki::blocking::machine(BlockingMachine::new(
            files,
            apply,
            is_typed,
            Arc::clone(&side_channel),
        ));
        Self { blocking, side_channel, server, hasher }
    }

    /// Applies all commands. If one is interrupted, removes the cause, and resumes with it.
    async fn apply_all(
        &mut self,
        mut commands: Vec<Command>,
        has_envelopes: bool,
    ) -> Result<Vec<Bytes>, BoxError> {
        let mut responses = Vec::new();
        let mut resolution = None;
        // The commands that are left out of a retry, which needs less space without them.
        let mut later = Vec::new();
        let mut space_wait = SpaceWait::new(&self.server);

        while !commands.is_empty() {
            let (applied, interruption) =
                self.apply_some(commands, has_envelopes, resolution.clone()).await?;
            // The decision of the peers holds until its command has found space, too.
            if !applied.is_empty() {
                resolution = None;
                space_wait = SpaceWait::new(&self.server);
            }
            responses.extend(applied);

            let Some((interruption, mut rest)) = interruption else {
                commands = std::mem::take(&mut later);
                continue;
            };
            rest.append(&mut later);
            match interruption {
                Interruption::Ambiguous(error) => {
                    space_wait = SpaceWait::new(&self.server);
                    let index = rest[0].log_id.index;
                    let decided = cluster::ambiguous::resolve(&self.server, index, error).await;
                    resolution = Some(decided.map_err(local_failure)?);
                }
                Interruption::Shortage(error) => {
                    space_wait.until_retry(error, Some(rest[0].log_id)).await?;
                    later = rest.split_off(1);
                }
            }
            commands = rest;
        }
        Ok(responses)
    }

    /// Returns the responses of the first commands, and the other ones with their interruption.
    async fn apply_some(
        &mut self,
        commands: Vec<Command>,
        has_envelopes: bool,
        resolution: Option<Resolution>,
    ) -> Result<(Vec<Bytes>, Option<(Interruption, Vec<Command>)>), BoxError> {
        *lock(&self.side_channel) =
            ApplySideChannel { has_envelopes, resolution, interruption: None };
        let responses = self.blocking.apply(commands).await?;
        Ok((responses, lock(&self.side_channel).interruption.take()))
    }
}

impl Drop for SqliteMachine {
    fn drop(&mut self) {
        // A running computation would keep the database open and locked after the shutdown.
        self.hasher.cancel();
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
        let mut space_wait = SpaceWait::new(&self.server);
        loop {
            match self.blocking.sync().await {
                Ok(position) => return Ok(position),
                // The start of the node waits for this call, and could not be stopped.
                Err(error) if self.server.peers().is_err() => return Err(error),
                Err(error) => space_wait.until_retry(error, None).await?,
            }
        }
    }

    async fn claim(&mut self, owner: NodeId) -> Result<NodeId, BoxError> {
        self.blocking.claim(owner).await
    }

    fn fingerprinter(&self) -> Option<Arc<dyn Fingerprinter>> {
        Some(Arc::clone(&self.hasher) as _)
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
        let mut space_wait = SpaceWait::new(&self.server);
        while let Err(error) = self.blocking.membership_changed(at, new).await {
            space_wait.until_retry(error, None).await?;
        }
        Ok(())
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

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}
