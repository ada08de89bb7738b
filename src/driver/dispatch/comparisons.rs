//! Connects comparisons and healing with commands, snapshots and the leadership.

use crate::common::id::NodeId;
use crate::driver::Driver;
use crate::driver::apply::task::ApplyTask;
use crate::driver::features::events::ComparisonEvent;
use crate::driver::responder::Responder;
use crate::transport::probe::HealingMessage;

impl Driver {
    /// Handles a result of the state machine's task. A new report is proposed in the same turn.
    pub(super) fn handle_comparison(&mut self, event: ComparisonEvent) {
        let Self { node, comparisons, snapshots, .. } = self;
        comparisons.handle_event(node, event);
        if node.shared.fence.is_closed() {
            snapshots.withhold_state(node);
        }
        self.propose_for_comparison();
    }

    /// Begins comparisons, and continues the healing of this server. Call this once per tick.
    pub(super) fn compare_states(&mut self) {
        let must_apply = self.must_apply();
        let Self { node, comparisons, leadership, snapshots, .. } = self;
        let needs_snapshot = comparisons.tick(node, must_apply);
        if needs_snapshot {
            snapshots.request(node, Responder::None);
        }
        if let Some(successor) = comparisons.take_successor(node) {
            leadership.hand_over(node, successor);
        }
        self.propose_for_comparison();
    }

    pub(super) fn handle_healing_message(&mut self, from: NodeId, message: &HealingMessage) {
        let must_apply = self.must_apply();
        let Self { node, comparisons, machine, snapshots, .. } = self;
        // No state can be sent during the upload of a backup, whose end heals all servers.
        if machine.replacement.blocks_snapshots() && node.core.is_leader() {
            return;
        }

        if let Some(paused_at) = comparisons.handle_message(node, from, message, must_apply) {
            snapshots.send_for_healing(node, from.to_raft(), paused_at);
        }
    }

    /// Takes the task that keeps an outvoted state, unless the check of a backup may delay it.
    pub(super) fn take_healing_task(&mut self) -> Option<ApplyTask> {
        if self.machine.replacement.blocks_snapshots() {
            return None;
        }
        self.comparisons.take_task()
    }

    /// Lets the state machine load the snapshot that replaces an outvoted state, if one is ready.
    pub(super) fn load_confirmed_state(&mut self) {
        if let Some(permit) = self.comparisons.healing.take_snapshot(&mut self.node) {
            self.machine.queue.keep_until_restored(permit);
            self.restore_newest_snapshot();
        }
    }

    /// Returns whether an outvoted server must keep applying entries: a full disk needs the
    /// compaction, and the upload of a backup must end before the state can be written to a file.
    fn must_apply(&self) -> bool {
        self.space.is_full() || self.machine.replacement.blocks_snapshots()
    }

    fn propose_for_comparison(&mut self) {
        let Self { node, commands, comparisons, machine, sleep, space, .. } = self;
        // Full disks need their space for the commands that delete data.
        let has_space = !space.is_full() && !node.core.health().has_full_peer();
        let may_begin = has_space && !machine.replacement.blocks_snapshots();
        let sleeps_soon = sleep.is_near(node.env.ticks.election);

        if let Some((entry, caller)) = comparisons.take_proposal(node, may_begin, sleeps_soon) {
            commands.own.queue.push(entry, caller);
        }
    }
}
