//! What every feature must answer: a tick has passed, may the node sleep, and the node stops.
//!
//! Each of these three functions names all fields of the [`Driver`], without `..`. A new feature
//! therefore does not compile before it has a place in each of them.

use std::time::Duration;

use super::{pass, write_first};
use crate::driver::Driver;
use crate::driver::context::NodeContext;
use crate::driver::forming::state::Forming;
use crate::driver::leadership::{Leadership, step_down_if_replaceable};
use crate::driver::log_time::LogClock;
use crate::driver::members::Members;
use crate::driver::messages::RequestKind;
use crate::driver::space::Space;
use crate::error::StopReason;
use crate::transport::Rejection;

impl Driver {
    pub(crate) fn handle_tick(&mut self) {
        if self.sleep.is_asleep() {
            // `max_sleep` has ended.
            self.wake_up();
        }
        #[rustfmt::skip]
        let Self {
            node, commands, directory, forming, leadership, log, log_time, machine, members, reads,
            snapshots, space, witness, event_loop, health, sleep: _,
        } = self;
        if let Some(config) = node.shared.take_changed_config() {
            node.env.config = config;
            snapshots.settings_changed(node);
        }
        node.core.handle_tick();
        // The next command may be late, or never arrive.
        node.core.note_awaited_commit();
        node.requests.resume();

        if let Some(obstacle) = space.find_obstacle(node) {
            step_down_if_replaceable(node, obstacle);
        }
        let is_restoring = machine.replacement.blocks_snapshots();
        let pressure = space.tick(node, snapshots.disk_use(node), is_restoring);
        snapshots.scrub(node);
        snapshots.reclaim(node, pressure);
        commands.expire(node, |node| space.may_recover(node));
        reads.expire(node);
        for request in node.requests.expire(node.now) {
            match request {
                RequestKind::ReadIndex(round) => reads.abandon(round),
                request => request.respond(Err(Rejection::Unknown)),
            }
        }
        members.expire(node);
        snapshots.expire_transfers(node);
        node.shared.reception.discard_up_to(node.core.commit());

        health.tick(node, log.disk_state(node.now), space.is_full());
        if let Some(obstacle) = log.tick(node) {
            step_down_if_replaceable(node, obstacle);
        }
        if let Err(error) = directory.tick(node) {
            node.shutdown.fail(error.into());
        }
        if let Some(obstacle) = reads.tick(node) {
            step_down_if_replaceable(node, obstacle);
        }
        leadership.watch_state_machine(node);
        pass(members.run_autopilot(node), node, leadership, members, reads);
        let is_changing = members.is_changing() || machine.replacement.blocks_snapshots();
        let must_stay = is_changing || Space::is_preferred_leader_full(node);
        space.successor(node).into_iter().for_each(|id| leadership.hand_over(node, id));
        pass(leadership.prefer_leader(node, must_stay), node, leadership, members, reads);
        pass(members.raise_version(node), node, leadership, members, reads);
        pass(witness.tick(node), node, leadership, members, reads);
        node.witness_vote = witness.vote_availability(node);
        machine.cancel_upload(node);
        append_time(node, log_time, machine.replacement.blocks_snapshots());
        machine.compare_states(node);
        pass(members.update_own_entry(node), node, leadership, members, reads);
        write_first(forming.tick(node, machine.queue.is_busy()), log, machine);
        if node.probe_members() {
            Forming::locate_moved_members(node);
        }

        node.report_silence();
        let progress = snapshots.add_progress(members.progress(node));
        node.publish_progress(progress, &event_loop.timings);
        self.consider_sleep();
    }

    /// Returns whether something is in progress or due on this server, so that it must stay awake.
    /// Only ticks fail calls at their deadlines, and repeat lost messages.
    ///
    /// Add a case for each new condition to `src/driver/tests/sleep/conditions.rs`.
    pub(crate) fn has_pending_work(&self) -> bool {
        #[rustfmt::skip]
        let Self {
            node, commands, forming, leadership, log, machine, members, reads, sleep, snapshots,
            health, space,
            // `max_sleep` wakes the node for its next entry.
            event_loop: _, log_time: _,
            // Only groups sleep, and their host watches the directory. They have no witness.
            directory: _, witness: _,
        } = self;
        node.shared.check_member().is_err()
            || node.core.leader().is_none()
            || !node.core.is_settled()
            || !node.requests.is_empty()
            || commands.is_busy()
            || !forming.is_member()
            || health.is_busy()
            || leadership.is_busy()
            || log.is_full()
            || machine.is_busy(node)
            || members.is_busy(node)
            || reads.is_busy(node)
            || space.is_busy()
            || snapshots.is_busy(node, sleep.is_near(node.env.ticks.election))
    }

    /// Fails all pending calls and requests, because the node stops.
    pub(crate) fn fail_all(&mut self, reason: &StopReason) {
        #[rustfmt::skip]
        let Self {
            node, commands, forming, leadership, members, reads, snapshots,
            // `finish` waits for the log and the state machine. The others have no callers.
            directory: _, event_loop: _, log: _, log_time: _, machine: _, sleep: _, witness: _,
            health: _, space: _,
        } = self;
        for call in node.shared.calls.close() {
            call.fail(reason);
        }
        commands.own.fail_all(reason);
        reads.fail_all(node, reason);
        leadership.fail_all(node, reason);
        members.fail_all(reason);
        snapshots.fail_all(&reason.clone().into());
        for request in node.requests.fail_all() {
            request.respond(Err(Rejection::Unknown));
        }
        forming.fail_all();
    }

    /// Handles a change of the term or the leader.
    pub(crate) fn handle_leader_change(&mut self) {
        let Self { node, log_time, machine, reads, snapshots, .. } = self;
        node.requests.resume();
        machine.replacement.handle_leader_change();
        log_time.handle_leader_change();
        snapshots.cancel_transfers();
        // `announce_commit` sends it.
        node.core.defer_commit_index();
        reads.handle_leader_change(node);
        // The old leader responds soon or not at all.
        node.requests.handle_leader_change(node.now + node.env.config.election_timeout);
        if node.core.leader().is_some() {
            for request in node.requests.take_repeatable(node.core.term()) {
                request.respond(Err(Rejection::Unknown));
            }
        }
    }

    /// Returns whether the leader will change the group without a call, so that it must stay awake.
    pub(crate) fn has_leader_duties(&self) -> bool {
        let node = &self.node;
        !node.core.can_serve() || Members::has_duties(node) || Leadership::has_duties(node)
    }

    /// Returns the time after which a sleeping node must wake, if there is any: to append time, to
    /// take a snapshot, or to scrub.
    pub(crate) fn max_sleep(&self) -> Option<Duration> {
        let Self { node, log_time, snapshots, .. } = self;
        let step = log_time.time_to_entry(node.now).filter(|_| node.core.is_leader());
        [step, snapshots.time_to_snapshot(node), snapshots.time_to_scrub(node)]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns whether the node needs no entries before its newest snapshot for a start.
    pub(crate) fn keeps_one_snapshot(&self) -> bool {
        !self.snapshots.needs_older_entries(&self.node)
    }

    /// Drops everything that only pending work needs. A process may have thousands of nodes.
    pub(crate) fn free_memory(&mut self) {
        let Self { node, commands, reads, event_loop, .. } = self;
        node.core.free_memory();
        node.shared.calls.free_memory();
        node.shared.inbound.free_memory();
        node.shared.jobs.free_memory();
        node.shared.status.free_memory();
        commands.own.free_memory();
        reads.free_memory();
        event_loop.deduplicator.free_memory();
        event_loop.timings.free_memory();
        // This may be a turn that still processes some of them.
        event_loop.calls.shrink_to_fit();
        event_loop.jobs.shrink_to_fit();
        event_loop.inbound.shrink_to_fit();
        event_loop.unprocessed.shrink_to_fit();
    }
}

/// Lets a leader append the time that has passed.
fn append_time(node: &mut NodeContext, log_time: &mut LogClock, is_uploading: bool) {
    if !node.core.can_serve() {
        return;
    }
    if let Some(entry) = log_time.session_entry(node) {
        node.append_internal(&entry);
    }
    if let Some(entry) = log_time.state_entry(node, is_uploading) {
        node.append_internal(&entry);
        log_time.state_entry_appended(node.core.last().index);
    }
}
