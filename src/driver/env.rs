//! The configuration and the pluggable parts of a node.

use std::sync::Arc;

use super::server_env::ServerEnv;
use super::start::existing_data::ExistingData;
use crate::common::id::{ClusterId, GroupId, NodeId};
use crate::config::{Config, Ticks};
use crate::membership::Member;
use crate::runtime::{Files, Runtime};
use crate::storage::{DataDir, Identity, Maintain, SnapshotStore, StorageError};

/// The data directory of the server, or else the directory of its log.
#[derive(Clone)]
pub(super) enum ServerDirectory {
    Data(Arc<DataDir>),
    Log(Arc<dyn Files>),
}

impl ServerDirectory {
    /// An open directory has threads, so the groups of a `Host` must not each keep one.
    pub(super) fn open(&self) -> Result<Arc<dyn Files>, StorageError> {
        match self {
            Self::Data(data_dir) => data_dir.files(""),
            Self::Log(files) => Ok(Arc::clone(files)),
        }
    }
}

/// Stays the same while the node runs, except for the settings in `config`.
pub(super) struct Env {
    /// A copy of the configuration in `SharedNode`. Each tick replaces it if it was changed.
    pub(super) config: Config,
    pub(super) ticks: Ticks,
    pub(super) group: GroupId,
    pub(super) id: NodeId,
    pub(super) seed: u64,
    /// Identifies this start of the process. Responses to requests of an earlier start are ignored.
    pub(super) incarnation: u64,
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) snapshots: Arc<dyn SnapshotStore>,
    pub(super) directory: Option<ServerDirectory>,
    /// `None` unless the log is in files.
    pub(super) maintenance: Option<Arc<dyn Maintain>>,
    pub(super) server: ServerEnv,
    /// The hash of the initial state, which must be the same on all listed founders.
    pub(super) first_fingerprint: Option<u64>,
    pub(super) existing_data: ExistingData,
}

impl Env {
    /// Returns the maintenance of the log if this node runs it. In a `Host`, the catalog does.
    pub(super) fn own_maintenance(&self) -> Option<&Arc<dyn Maintain>> {
        if self.server.is_group() {
            return None;
        }
        self.maintenance.as_ref()
    }

    /// Returns the entry that this server should have in the membership.
    pub(super) fn member(&self) -> Member {
        self.config.member(self.id)
    }

    /// Returns whether the server of another member has not failed, as far as the `Host` knows.
    pub(super) fn is_alive(&self, member: &Member) -> bool {
        self.server.host().is_none_or(|host| host.is_alive(&member.address))
    }

    /// Returns the identity that the log store records for a server in `cluster`.
    pub(super) fn identity(&self, cluster: ClusterId) -> Identity {
        Identity { cluster, node: self.id, group: self.group }
    }
}
