//! The source for a state that each snapshot file contains completely.

use std::sync::Arc;

use super::results::{Cost, TakenSnapshot};
use super::save::prune;
use crate::common::id::LogId;
use crate::driver::context::NodeContext;
use crate::driver::job_done::JobDone;
use crate::driver::jobs::spawn_job;

/// Transfers and backups read the newest file. Writing a file is expensive for a large state.
pub(crate) struct Files {
    /// The size of the state in the newest file, and the time to write or to restore it.
    pub(super) cost: Cost,
}

impl Files {
    /// Lets the core remove the entries that a new snapshot has made unnecessary.
    pub(super) fn compact_log(node: &mut NodeContext, taken: TakenSnapshot) {
        let TakenSnapshot { meta, oldest, .. } = taken;

        // If the newer files are corrupt, the node starts from the oldest one, and then needs all
        // entries after it.
        let since_oldest = node.core.commands_between(oldest.index, meta.log_id.index);
        let keep = node.env.config.trailing_entries.max(since_oldest);
        node.core.handle_snapshot_taken(meta, keep);
    }
}

/// Removes all snapshots before `newest` in the background.
pub(crate) fn remove_snapshots_before(node: &NodeContext, newest: LogId) {
    let store = Arc::clone(&node.env.snapshots);
    let shared = Arc::clone(&node.shared);
    spawn_job(&*node.env.runtime, &node.shared, async move {
        prune(&*store, &shared, newest, 1).await;
        JobDone::Ended
    });
}
