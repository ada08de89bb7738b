//! The description of a backup in `meta.json`, with Nomad's names.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::common::id::{LogId, NodeId};
use crate::common::version::Version;
use crate::membership::{Membership, Role};

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Description {
    /// The version of this format.
    version: u32,
    #[serde(rename = "ID")]
    id: String,
    index: u64,
    term: u64,
    /// Not used since version 1 of the format.
    #[serde(default)]
    peers: Option<String>,
    configuration: Configuration,
    configuration_index: u64,
    /// The length of `state.bin`.
    pub(super) size: u64,
    /// The active versions of the cluster. Missing in archives of Nomad.
    #[serde(default)]
    active_version: Option<ActiveVersion>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Configuration {
    servers: Vec<Server>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Server {
    suffrage: u8,
    #[serde(rename = "ID")]
    id: String,
    address: String,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ActiveVersion {
    kontiki: u32,
    application: u32,
}

impl Description {
    pub(super) fn new(log_id: LogId, membership: &Membership, size: u64, now: SystemTime) -> Self {
        let ms = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
        let servers = membership.members().map(|member| Server {
            suffrage: if member.role == Role::Learner { NONVOTER } else { VOTER },
            id: member.id.to_string(),
            address: member.address.clone(),
        });
        let Version { kontiki, application } = membership.version().without_witness();
        Self {
            version: FORMAT_VERSION,
            id: format!("{}-{}-{ms}", log_id.term, log_id.index),
            index: log_id.index,
            term: log_id.term,
            peers: None,
            configuration: Configuration { servers: servers.collect() },
            configuration_index: membership.index(),
            size,
            active_version: Some(ActiveVersion { kontiki, application }),
        }
    }

    pub(super) fn log_id(&self) -> LogId {
        LogId { term: self.term, index: self.index }
    }

    /// Returns the time since the backup was taken, which is the last part of its id.
    pub(super) fn age(&self, now: SystemTime) -> Duration {
        let millis = self.id.rsplit('-').next().and_then(|millis| millis.parse().ok());
        let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        now.saturating_sub(millis.map_or(now, Duration::from_millis))
    }

    pub(super) fn servers(&self) -> Vec<NodeId> {
        self.configuration.servers.iter().filter_map(|server| server.id.parse().ok()).collect()
    }

    /// Returns the active versions, or `None` if this is no backup of a kontiki cluster.
    pub(super) fn active_version(&self) -> Option<Version> {
        let ActiveVersion { kontiki, application } = self.active_version?;
        (self.version == FORMAT_VERSION).then_some(Version { kontiki, application })
    }
}

const FORMAT_VERSION: u32 = 1;
// Nomad's values for the suffrage of a server.
const VOTER: u8 = 0;
const NONVOTER: u8 = 1;
