//! The periodic work of the features. `src/driver/dispatch/tick.rs` has the order of these calls.

use crate::driver::context::NodeContext;
use crate::driver::features::Features;
use crate::driver::features::disk_space::Space;
use crate::driver::features::disk_space::reclaim::Corruption;
use crate::driver::features::disk_space::relief::stream_to_new_members;
use crate::driver::features::versions::can_raise_version;
use crate::driver::leadership::step_down_if_replaceable;
use crate::driver::log::disk_state::DiskState;
use crate::driver::members::progress_of;
use crate::driver::plain::Plain;
use crate::driver::responder::Responder;
use crate::membership::Change;
use crate::results::status::Progress;

impl Features {
    /// Tests a silent leader, checks the free disk space, and lets snapshots replace a log that is
    /// too large or corrupt.
    pub(crate) fn watch_leader_and_disk(&mut self, Plain { node, snapshots, .. }: &mut Plain) {
        self.leader_watch.tick(node);

        if let Some(obstacle) = self.space.find_obstacle(node) {
            step_down_if_replaceable(node, obstacle);
        }
        let is_restoring = self.restore.is_running();
        let pressure = self.space.tick(node, snapshots.disk_use(node), is_restoring);

        self.scrubber.scrub(node, snapshots);
        self.reclaim.reclaim(node, snapshots, self.corruption(), pressure);
        self.forget_removed_corruption();

        if !is_restoring {
            self.relief.relieve_full_followers(node, snapshots);
        }
        stream_to_new_members(node, snapshots);
    }

    pub(crate) fn report_health(&mut self, node: &mut NodeContext, disk: DiskState) {
        self.health.tick(node, disk, self.space.is_full(), self.scrubber.reports_corruption());
    }

    pub(crate) fn check_directory(&mut self, node: &mut NodeContext) {
        self.directory.tick(node);
    }

    /// Starts what a leader does without a call: changes of the members, the leader, the version
    /// and the witness, and then its internal entries.
    pub(crate) fn manage_cluster(&mut self, plain: &mut Plain) {
        if let Some(change) = self.autopilot.next_change(&plain.node)
            && !plain.members.is_changing()
        {
            change_as_leader(plain, change);
        }

        self.transfer_to_better_leader(plain);

        self.first_activation.tick(&plain.node);
        if can_raise_version(&plain.node) {
            change_as_leader(plain, Change::RaiseVersion);
        }

        let next = self.witness.tick(&mut plain.node);
        plain.pass(next);
        plain.node.witness_vote = self.witness.vote_availability(&plain.node);

        self.restore.cancel_upload(&mut plain.node);
        self.log_time.append_time(&mut plain.node, self.restore.is_running());
        self.compare_states(plain);
    }

    /// Returns the progress and the health of all members. The list is empty unless this server
    /// leads.
    pub(crate) fn progress(&mut self, Plain { node, snapshots, .. }: &Plain) -> Vec<Progress> {
        if !node.core.is_leader() {
            return Vec::new();
        }

        self.autopilot.observe(node);
        let ids = node.core.membership().all_members().map(|member| member.id);
        let members = ids.filter_map(|id| progress_of(node, id, self.autopilot.health(id)));
        snapshots.add_progress(members.collect())
    }

    /// Transfers the leadership if this leader's disk is full, or a voter has a higher priority.
    fn transfer_to_better_leader(&mut self, plain: &mut Plain) {
        let Plain { node, leadership, members, .. } = plain;
        let must_stay = members.is_changing()
            || self.restore.is_running()
            || Space::is_preferred_leader_full(node)
            || self.comparisons.has_outvoted_member(node);

        if let Some(successor) = self.space.successor(node) {
            leadership.hand_over(node, successor);
        }

        let next = leadership.prefer_leader(node, must_stay);
        plain.pass(next);
    }

    /// Begins comparisons, and continues the healing of this server.
    fn compare_states(&mut self, plain: &mut Plain) {
        let Plain { node, leadership, snapshots, .. } = plain;
        let needs_snapshot = self.comparisons.tick(node, self.must_apply());
        if needs_snapshot {
            snapshots.request(node, Responder::None);
        }
        if let Some(successor) = self.comparisons.take_successor(node) {
            leadership.hand_over(node, successor);
        }
        self.propose_for_comparison(plain);
    }

    pub(super) fn propose_for_comparison(&mut self, Plain { node, commands, .. }: &mut Plain) {
        // Full disks need their space for the commands that delete data.
        let has_space = !self.space.is_full() && !node.core.health().has_full_peer();
        let may_begin = has_space && !self.restore.is_running();
        let will_sleep = self.will_sleep(node);

        if let Some((entry, caller)) = self.comparisons.take_proposal(node, may_begin, will_sleep) {
            commands.own.queue.push(entry, caller);
        }
    }

    pub(super) fn forget_removed_corruption(&mut self) {
        if let Some(kept) = self.reclaim.take_kept() {
            self.scrubber.older_removed(kept);
        }
    }

    /// Returns whether an outvoted server must keep applying entries: a full disk needs the
    /// compaction, and the upload of a backup must end before the state can be written to a file.
    pub(super) fn must_apply(&self) -> bool {
        self.space.is_full() || self.restore.is_running()
    }

    pub(super) fn corruption(&self) -> Corruption {
        Corruption {
            has_corrupt_snapshot: self.scrubber.has_corrupt_snapshot(),
            is_reported: self.scrubber.reports_corruption(),
        }
    }
}

fn change_as_leader(plain: &mut Plain, change: Change) {
    let next = plain.members.change_as_leader(&mut plain.node, change);
    plain.pass(next);
}
