//! The components from which a node starts.

use std::sync::Arc;

use crate::common::id::GroupId;
use crate::config::Config;
use crate::runtime::Runtime;
use crate::state::machine::StateMachine;
use crate::storage::{LogStore, SnapshotStore};
use crate::transport::Transport;

/// The components of a node. See [`Raft::start`](crate::Raft::start).
#[expect(
    clippy::exhaustive_structs,
    reason = "users build it by literal, and must provide every component"
)]
pub struct Parts {
    /// Timeouts, limits, and the address of this server.
    pub config: Config,
    /// The Raft group of this node, if several groups share a transport. Otherwise use
    /// [`GroupId::default`].
    pub group: GroupId,
    /// Spawns tasks and provides timers and randomness.
    pub runtime: Arc<dyn Runtime>,
    /// Sends messages to other servers.
    pub transport: Arc<dyn Transport>,
    /// Stores the log.
    pub log: Box<dyn LogStore>,
    /// Stores snapshots.
    pub snapshots: Arc<dyn SnapshotStore>,
    /// The replicated state of the application.
    pub state_machine: Box<dyn StateMachine>,
}

impl std::fmt::Debug for Parts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parts")
            .field("config", &self.config)
            .field("group", &self.group)
            .finish_non_exhaustive()
    }
}
