//! The calls of the operator API and their results, independent of HTTP. `nomad/request.rs` has the
//! path of each call.

use std::time::Duration;

use http::StatusCode;
use serde::Serialize;
use serde_json::Value;

use super::auth::Permission;
use crate::common::id::GroupId;
use crate::runtime::ByteReader;

pub(crate) struct ApiCall {
    pub(super) operation: Operation,
    /// The selected group, if the servers have several.
    pub(super) group: Option<GroupId>,
    /// The region to which the request is addressed.
    pub(super) region: Option<String>,
    /// Whether the response may be outdated, so that no leader is needed.
    pub(super) stale: bool,
}

pub(crate) enum Operation {
    AgentHealth {
        /// The components whose health is requested. Empty for all.
        types: Vec<String>,
    },
    AgentMembers,
    AgentSelf,
    /// Lets the leader accept commands despite full disks.
    AllowCleanup {
        max_bytes: Option<u64>,
        duration: Option<Duration>,
    },
    AutopilotHealth,
    AutopilotSettings,
    ChangeGroups,
    ChangeMembers,
    ClusterStatus,
    CompareStates,
    Configuration,
    Console,
    /// Lists the groups.
    Groups,
    /// Checks whether a server may be stopped.
    MayStop {
        /// Its name, address or id. `None` is this server.
        server: Option<String>,
        wait: Duration,
    },
    Metrics,
    /// Has no effect.
    Ping,
    Prometheus,
    RemovePeer(Selector),
    RestoreBackup,
    SaveBackup,
    SetAutopilot {
        /// The index that the current settings must have.
        cas: Option<String>,
    },
    StatusLeader,
    StatusPeers,
    Transfer(Selector),
}

pub(crate) enum Selector {
    Address {
        text: String,
        /// The reason why this is not an IP address with a port. It is still accepted if a member
        /// has this address.
        malformed: Option<String>,
    },
    Id(String),
}

impl Operation {
    pub(super) fn permission(&self) -> Option<Permission> {
        match self {
            Self::AgentHealth { .. } | Self::Console | Self::Ping => None,
            Self::Metrics | Self::Prometheus | Self::StatusLeader | Self::StatusPeers => None,
            Self::AgentMembers | Self::ClusterStatus | Self::Groups => Some(Permission::NodeRead),
            // The check wakes all groups, writes to the store of the witness, and may take minutes.
            Self::MayStop { .. } => Some(Permission::NodeRead),
            Self::AgentSelf => Some(Permission::AgentRead),
            Self::AutopilotHealth | Self::AutopilotSettings => Some(Permission::OperatorRead),
            Self::AllowCleanup { .. } | Self::CompareStates | Self::SetAutopilot { .. } => {
                Some(Permission::OperatorWrite)
            }
            Self::SaveBackup => Some(Permission::SnapshotSave),
            _ => Some(Permission::Management),
        }
    }

    /// Returns whether a server that was removed from the cluster rejects the operation.
    pub(super) fn needs_membership(&self) -> bool {
        !matches!(
            self,
            Self::ClusterStatus
                | Self::Console
                | Self::MayStop { .. }
                | Self::Metrics
                | Self::Prometheus
        )
    }

    /// Returns whether requests for other regions are rejected.
    pub(super) fn uses_region(&self) -> bool {
        !matches!(self, Self::AgentMembers | Self::AgentSelf | Self::Metrics | Self::Prometheus)
    }

    /// Returns whether the operation concerns one group, which the request can select.
    pub(super) fn uses_group(&self) -> bool {
        !matches!(
            self,
            Self::ChangeGroups
                | Self::Console
                | Self::Groups
                | Self::MayStop { .. }
                | Self::Ping
                | Self::Prometheus
        )
    }

    /// Returns whether the operation changes the members, or lets the leader do so.
    pub(super) fn changes_members(&self) -> bool {
        matches!(self, Self::ChangeMembers | Self::RemovePeer(_) | Self::SetAutopilot { .. })
    }
}

pub(crate) enum ApiReply {
    /// A compressed file.
    Archive {
        digest: String,
        body: ByteReader,
    },
    Console,
    Empty,
    Json(Value),
    /// An empty body as in Nomad, and a header with a text for the operator.
    Notice(String),
    /// JSON whose keys have a fixed order.
    Ordered {
        status: StatusCode,
        json: String,
    },
    /// Metrics in the text format of Prometheus.
    Prometheus(String),
    Text(&'static str),
}

impl ApiReply {
    pub(super) fn ordered(status: StatusCode, value: &impl Serialize) -> Self {
        let json = serde_json::to_string(value);
        let json = json.expect("strings, numbers and flags have a JSON form");
        Self::Ordered { status, json }
    }
}
