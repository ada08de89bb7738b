//! Settings that can be changed while a node runs.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::config::join_policy::JoinPolicy;
use crate::config::{Config, ConfigError};

/// Each line is a field of [`Config`] that can be changed.
macro_rules! settings {
    ($($(#[$doc:meta])+ $name:ident: $type:ty,)+) => {
        /// The settings of a running node that [`Raft::configure`](crate::Raft::configure) can
        /// change. Each one has the meaning of the field in [`Config`] with the same name.
        #[derive(Clone, Debug)]
        #[non_exhaustive]
        pub struct Settings {
            $($(#[$doc])+ pub $name: $type,)+
        }

        impl Settings {
            pub(crate) fn of(config: &Config) -> Self {
                Self { $($name: config.$name.clone(),)+ }
            }

            /// Changes `config`, unless the result would be invalid.
            pub(crate) fn apply(self, config: &mut Config) -> Result<(), ConfigError> {
                let changed = Config { $($name: self.$name,)+ ..config.clone() };
                changed.ticks()?;
                *config = changed;
                Ok(())
            }
        }
    };
}

settings! {
    /// The time after which a command that the state machine still applies is reported.
    apply_stall_timeout: Duration,
    /// Whether a snapshot is decoded before it is stored.
    check_snapshots: bool,
    /// Restricts which servers may join the cluster.
    join_policy: JoinPolicy,
    /// The maximum size of the log since the last snapshot while snapshots fail.
    max_log_bytes: u64,
    /// The maximum rate at which this server sends snapshots, in bytes per second.
    max_snapshot_rate: u64,
    /// Data for the application that all servers see.
    metadata: BTreeMap<String, String>,
    /// The minimum time between two snapshots.
    min_snapshot_interval: Duration,
    /// How much this server is preferred as leader.
    priority: i32,
    /// The time after which a server without data replaces an unresponsive voter.
    replace_lost_after: Duration,
    /// The size of applied entries after which a snapshot is taken.
    snapshot_after_bytes: u64,
    /// The number of applied commands after which a snapshot is taken.
    snapshot_after_entries: u64,
    /// The time after which a snapshot is taken if entries were applied.
    snapshot_after_time: Duration,
    /// The number of snapshots to keep.
    snapshots_to_keep: usize,
    /// The number of commands before a snapshot that stay in the log.
    trailing_entries: u64,
}
