//! What features have to do with the work of the state machine, and with snapshots.

use crate::common::id::{LogId, RaftId};
use crate::driver::apply::task::AppliedEntries;
use crate::driver::context::NodeContext;
use crate::driver::features::Features;
use crate::driver::features::events::FeatureTask;
use crate::driver::peers::inbound::ReceivePermit;
use crate::driver::plain::Plain;
use crate::driver::snapshots::SnapshotTiming;
use crate::driver::snapshots::results::Captures;
use crate::results::operations::SnapshotError;
use crate::storage::SnapshotMeta;

impl Features {
    /// Lets the state machine load the snapshot that replaces an outvoted state, if one is ready.
    pub(crate) fn before_apply(&mut self, plain: &mut Plain) {
        if let Some(permit) = self.comparisons.healing.take_snapshot(&mut plain.node) {
            plain.applying.keep_until_restored(permit);
            plain.restore_newest_snapshot();
        }
    }

    /// Takes work for the state machine that comes before further entries.
    pub(crate) fn take_apply_task(&mut self) -> Option<FeatureTask> {
        // While a backup is being restored, the state machine validates it before loading it.
        if let Some(task) = self.restore.take_upload_task() {
            return Some(task);
        }

        // An outvoted server keeps its state in a file, unless the check of a backup may delay it.
        if self.restore.is_running() { None } else { self.comparisons.healing.take_task() }
    }

    /// Returns `false` while an outvoted server waits for another state.
    pub(crate) fn may_apply(&self) -> bool {
        !self.comparisons.healing.is_paused()
    }

    pub(crate) fn apply_started(&mut self, node: &NodeContext, last: u64, own_commands: usize) {
        self.backpressure.job_started(node, last, own_commands);
    }

    pub(crate) fn apply_cancelled(&mut self) {
        self.backpressure.job_cancelled();
    }

    /// Handles applied entries. Removes their responses if this server must not return them.
    pub(crate) fn applied(&mut self, plain: &mut Plain, entries: &mut AppliedEntries) {
        let Plain { node, commands, .. } = plain;
        if node.shared.fence.is_closed() {
            // Callers whose positions are not known yet must not get these responses later.
            entries.responses = None;
            commands.own.discard_responses();
        }

        let facts = &entries.for_features;
        self.comparisons.applied(node, facts.has_uncompared_changes);
        self.restore.applied(facts, node.now, node.env.config.request_timeout);
        self.log_time.applied(node, facts);
        self.backpressure.job_finished(commands, node, entries.commands);
    }

    /// Returns an error if callers would wait for a snapshot forever.
    pub(crate) fn check_snapshots_possible(&self, node: &NodeContext) -> Result<(), SnapshotError> {
        if !self.restore.is_removed_during_upload(node) {
            return Ok(());
        }
        let reason = "this server was removed while a backup was being restored; use a member of \
                      the cluster instead";
        Err(SnapshotError::State { reason: reason.to_owned() })
    }

    /// Returns the position at which the state may be captured for a follower or a backup. That is
    /// normally the last applied one.
    pub(crate) fn export_position(&self, node: &NodeContext) -> Option<LogId> {
        self.restore.export_position(node)
    }

    /// Returns when the next snapshot may be taken, or `None` if it must wait.
    pub(crate) fn snapshot_timing(&mut self, node: &NodeContext) -> Option<SnapshotTiming> {
        if self.restore.is_running() {
            return None;
        }
        match &mut self.skip_ahead {
            Some(skip_ahead) => skip_ahead.due_snapshot(&node.core).map(SnapshotTiming::At),
            None => Some(SnapshotTiming::WhenDue { will_sleep: self.will_sleep(node) }),
        }
    }

    /// Handles a state that was captured for the full follower `to`.
    pub(crate) fn offer_captured(&mut self, plain: &mut Plain, to: RaftId, captures: Captures) {
        self.relief.send_capture_if_helpful(&mut plain.node, &mut plain.snapshots, to, captures);
    }

    pub(crate) fn snapshot_sent(&mut self, node: &NodeContext, peer: RaftId, arrived: bool) {
        self.comparisons.snapshot_sent(node, peer, arrived);
    }

    /// Handles a received snapshot that the log does not need. It may replace an outvoted state.
    pub(crate) fn snapshot_not_installed(
        &mut self,
        node: &NodeContext,
        meta: SnapshotMeta,
        permit: ReceivePermit,
    ) {
        self.comparisons.healing.handle_snapshot(node, meta, permit);
    }

    pub(crate) fn snapshot_loaded(&mut self, node: &mut NodeContext) {
        // The snapshot contains the membership changes that a restore has deferred.
        node.hidden_from = None;
        self.comparisons.restored(node);
    }
}
