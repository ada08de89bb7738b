//! The features around plain Raft. Each one has a directory, whose `mod.rs` says what it promises.
//!
//! | directory | promise |
//! |---|---|
//! | `autopilot` | The leader promotes learners that have caught up, and removes failed servers. |
//! | `comparison` | A server whose state differs from that of a quorum is found and healed. |
//! | `disk_space` | A server keeps running on a full disk, and an operator can free it. |
//! | `failover` | A leader whose machine has vanished is replaced before an election timeout. |
//! | `health` | Each server knows which members work, and whether it is ready itself. |
//! | `joining` | Servers form one cluster, and only permitted and reachable servers join it. |
//! | `log_time` | TTLs and sessions expire at the same position on all servers. |
//! | `lost_disks` | A server that has lost its data never votes under its old id, and returns. |
//! | `overload` | An overloaded cluster keeps its throughput, and refuses the excess early. |
//! | `restore` | A backup replaces the state of all servers at the same position. |
//! | `save_check` | A state that cannot be saved is found long before its first snapshot. |
//! | `scrubbing` | Corrupt files are found and replaced while the server can still heal itself. |
//! | `skip_ahead` | No position is used a second time after a disaster recovery. |
//! | `sleep` | An idle group of a `Host` sends nothing. |
//! | `versions` | The cluster activates a version when all members support it. |
//! | `witness` | Two servers and a tiebreaker survive one failure. |
//!
//! A feature may use the components of plain Raft, but no other feature. [`Features`] owns them
//! all. Its methods in `wiring` are the only calls of the event loop, and pass facts from one
//! feature to another as arguments. The order of the calls matters, so this is no plugin trait.
//! `task_state.rs` and `wiring/applier.rs` are the same for the task of the state machine.

use std::sync::Arc;

mod autopilot;
mod comparison;
mod disk_space;
pub(super) mod events;
mod failover;
mod health;
pub(super) mod joining;
mod log_time;
pub(super) mod lost_disks;
mod overload;
mod restore;
mod save_check;
mod scrubbing;
mod skip_ahead;
mod sleep;
pub(super) mod task_state;
mod versions;
mod wiring;
pub(super) mod witness;

use self::autopilot::Autopilot;
use self::comparison::Comparisons;
use self::disk_space::Space;
use self::disk_space::reclaim::Reclaim;
use self::disk_space::relief::Relief;
use self::failover::LeaderWatch;
use self::health::HealthExchange;
use self::joining::FIRST_LOG_ID;
use self::joining::gate::JoinGate;
use self::joining::permit::Permit;
use self::joining::state::Forming;
use self::log_time::LogClock;
use self::lost_disks::directory::Directory;
use self::lost_disks::replacements::PendingReplacements;
use self::overload::Backpressure;
use self::restore::Restore;
use self::scrubbing::Scrubber;
use self::skip_ahead::SkipAhead;
use self::sleep::state::Sleep;
use self::task_state::TaskFeatures;
use self::versions::FirstActivation;
use self::witness::Witnessing;
use super::comparison_record::ComparisonRecord;
use super::context::NodeContext;
use super::snapshots::Snapshots;
use crate::common::id::LogId;
use crate::runtime::Files;

pub(super) struct Features {
    autopilot: Autopilot,
    backpressure: Backpressure,
    comparisons: Comparisons,
    directory: Directory,
    first_activation: FirstActivation,
    forming: Forming,
    health: HealthExchange,
    join_gate: JoinGate,
    leader_watch: LeaderWatch,
    log_time: LogClock,
    reclaim: Reclaim,
    relief: Relief,
    replacements: PendingReplacements,
    restore: Restore,
    scrubber: Scrubber,
    skip_ahead: Option<Box<SkipAhead>>,
    sleep: Sleep,
    space: Space,
    witness: Witnessing,
}

/// What the start of a node has found for its features.
pub(super) struct Found {
    pub(super) comparisons: ComparisonRecord,
    /// The position of a database whose log is lost.
    pub(super) database_without_log: Option<LogId>,
    pub(super) has_fingerprints: bool,
    pub(super) log_directory: Option<Arc<dyn Files>>,
    pub(super) permit: Permit,
    pub(super) witness: Witnessing,
}

impl Features {
    /// The `task` has replayed the entries that the state machine had applied before the start.
    pub(super) fn new(
        node: &mut NodeContext,
        snapshots: &Snapshots,
        task: &TaskFeatures,
        found: Found,
    ) -> Self {
        let directory = Directory::new(node, found.log_directory);
        directory.report(node);

        // If the replay has ended amid the upload of a backup, a snapshot would compact its first
        // entries.
        let mut restore = Restore::default();
        restore.set_applied(task.uploads.progress(), node.now);

        let has_history = node.core.last().index > FIRST_LOG_ID.index;
        Self {
            autopilot: Autopilot::default(),
            backpressure: Backpressure::new(node),
            comparisons: Comparisons::new(
                node,
                found.comparisons,
                found.has_fingerprints,
                has_history,
            ),
            directory,
            first_activation: FirstActivation::NoLeader,
            forming: Forming::new(node, found.database_without_log, found.permit),
            health: HealthExchange::default(),
            join_gate: JoinGate::new(node.now),
            leader_watch: LeaderWatch::new(node.now),
            log_time: LogClock::default(),
            reclaim: Reclaim::new(node),
            relief: Relief::new(node),
            replacements: PendingReplacements::default(),
            restore,
            scrubber: Scrubber::new(node),
            skip_ahead: SkipAhead::new(node),
            sleep: Sleep::new(node.env.incarnation),
            space: Space::new(node, snapshots.disk_use(node)),
            witness: found.witness,
        }
    }
}
