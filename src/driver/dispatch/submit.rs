//! Passes the work that a turn has collected to the log, to the leader, or to the state machine.

use crate::driver::Driver;
use crate::driver::apply::task::ApplyTask;
use crate::driver::plain::Plain;
use crate::driver::snapshots::SnapshotTiming;

impl Driver {
    /// Proposes the commands in the queues, or forwards them to the leader.
    pub(in crate::driver) fn propose_queued(&mut self) {
        let Self { plain: Plain { node, commands, leadership, .. }, features } = self;

        // A leader cannot propose once its leadership transfer has begun.
        leadership.begin_requested_transfer(node, |node| features.append_last_entries(node));
        if !node.core.can_propose() {
            let is_disk_full = features.refuses_appends();
            commands.forward(node, is_disk_full, |commands, node| features.admit(commands, node));
            return;
        }

        // The cluster is enabling batches (several commands in one entry), which changes how
        // commands are numbered. The positions of new commands are unknown until that is committed.
        if node.core.awaits_batches() {
            return;
        }

        if commands.has_queued() {
            self.append_queued();
        }
    }

    /// Appends queued commands to the log of this leader, as far as limits and disk space permit.
    ///
    /// Plain Raft is `next_proposal` and `propose`. The features may limit, change or reject a
    /// proposal, and put an entry with the time before it.
    fn append_queued(&mut self) {
        let Self { plain, features } = self;
        let mut permit = features.permit_proposals(plain);
        loop {
            let admit = |commands: &mut _, node: &_| features.admit(commands, node);
            let next = plain.commands.next_proposal(&mut plain.node, &mut permit.allowance, admit);
            let Some(mut proposal) = next else { break };

            match features.prepare_proposal(plain, &mut permit, &mut proposal) {
                Ok(time_entry) => plain.commands.propose(&mut plain.node, time_entry, proposal),
                Err((error, rejection)) => proposal.reject(&mut plain.node, &error, rejection),
            }
        }
        features.proposals_ended(plain, &permit);
    }

    /// Passes the most urgent work to the state machine's task, if that task is free.
    pub(in crate::driver) fn start_apply(&mut self) {
        let Self { plain, features } = self;
        if plain.applying.is_busy() {
            return;
        }
        features.before_apply(plain);

        // A snapshot from the leader comes first, because later entries build on it. If the
        // snapshot store has failed, all work therefore waits until the restore is retried.
        if plain.applying.has_restore() && plain.snapshots.must_wait(&plain.node) {
            return;
        }
        if let Some(meta) = plain.applying.take_restore() {
            return plain.applying.start(ApplyTask::Restore(meta));
        }

        if let Some(task) = self.take_capture_task() {
            return self.plain.applying.start(task);
        }
        if let Some(task) = self.features.take_apply_task() {
            return self.plain.applying.start(ApplyTask::Feature(task));
        }

        if self.features.may_apply()
            && let Some((last, own_commands)) = self.plain.start_applying_entries()
        {
            self.features.apply_started(&self.plain.node, last, own_commands);
        }
    }

    /// Takes a task that captures the state, if a follower or a backup needs the state, or if a
    /// snapshot is due. The caller must start the task.
    fn take_capture_task(&mut self) -> Option<ApplyTask> {
        let Self { plain: Plain { node, snapshots, .. }, features } = self;
        if let Err(error) = features.check_snapshots_possible(node) {
            snapshots.fail_all(&error);
            return None;
        }

        if let Some(task) = snapshots.start_export(node, |node| features.export_position(node)) {
            return Some(task);
        }

        let meta = match features.snapshot_timing(node)? {
            SnapshotTiming::At(position) => snapshots.start_at(node, position),
            SnapshotTiming::WhenDue { will_sleep } => snapshots.start_due(node, will_sleep),
        };
        meta.map(ApplyTask::Capture)
    }
}
