//! What every component must handle: a tick has passed, may the node sleep, and the node stops.
//!
//! Each of these three functions names all fields of the [`Driver`], without `..`. A new component
//! therefore does not compile before it has a place in each of them.

use std::time::Duration;

use crate::driver::Driver;
use crate::driver::context::NodeContext;
use crate::driver::features::disk_space::Space;
use crate::driver::features::failover::LeaderWatch;
use crate::driver::features::joining::state::Forming;
use crate::driver::features::log_time::LogClock;
use crate::driver::leadership::{Leadership, step_down_if_replaceable};
use crate::driver::members::Members;
use crate::driver::peers::request_kind::RequestKind;
use crate::error::StopReason;
use crate::transport::Rejection;

impl Driver {
    /// Advances the clock of the core, and runs the periodic work of all components.
    pub(crate) fn handle_tick(&mut self) {
        if self.sleep.is_asleep() {
            // An idle node sleeps without periodic ticks. This tick means that timed work is due.
            self.wake_up();
        }

        // No `..`, so that the compiler reminds us to add a new component to one of the phases
        // below.
        #[rustfmt::skip]
        let Self {
            node, leader_watch, snapshots,
            commands: _, directory: _, early_appends: _, event_loop: _, forming: _, health: _,
            leadership: _, log: _, log_time: _, machine: _, members: _, reads: _, sleep: _,
            comparisons: _, skip_ahead: _, space: _, witness: _,
        } = self;

        if let Some(config) = node.shared.take_changed_config() {
            node.env.config = config;
            snapshots.settings_changed(node);
        }

        node.core.handle_tick();
        leader_watch.tick(node);
        // Followers usually learn the commit index with the next command. In case no command
        // follows, tell the core that they are waiting, so that it sends the index separately.
        node.core.note_awaited_commit();
        // End the pause after a request that could not be sent, or after a rejected read.
        node.requests.resume();

        self.manage_disk_space();
        self.expire_operations();
        self.check_health();
        self.manage_cluster();
        self.append_periodic_entries();
        self.compare_states();
        self.maintain_own_membership();
        self.report_progress();
        self.consider_sleep();
    }

    /// Checks the free disk space, and lets snapshots replace a log that is too large or corrupt.
    fn manage_disk_space(&mut self) {
        let Self { node, machine, snapshots, space, .. } = self;
        if let Some(obstacle) = space.find_obstacle(node) {
            step_down_if_replaceable(node, obstacle);
        }

        let is_restoring = machine.replacement.blocks_snapshots();
        let pressure = space.tick(node, snapshots.disk_use(node), is_restoring);
        snapshots.scrub(node);
        snapshots.reclaim(node, pressure);
        if !is_restoring {
            snapshots.relieve_full_followers(node);
        }
        snapshots.stream_to_new_members(node);
    }

    /// Fails the operations whose deadline has passed.
    fn expire_operations(&mut self) {
        let Self { node, commands, members, reads, snapshots, space, .. } = self;
        commands.tick(node);
        commands.expire(node, |node| space.max_wait(node));
        reads.expire(node);
        for request in node.requests.expire(node.now) {
            match request {
                RequestKind::ReadIndex(round) => reads.handle_timeout(round),
                request => request.respond(Err(Rejection::Unknown)),
            }
        }
        members.expire(node);

        snapshots.expire_transfers(node);
        // A partly received snapshot is useless once the log has caught up with it, unless it
        // replaces an outvoted state.
        let needed_after = node.shared.fence.paused_at().unwrap_or_else(|| node.core.commit());
        node.shared.reception.discard_up_to(needed_after);
    }

    /// Checks the disk, the data directory, the read rounds and the state machine of this server.
    fn check_health(&mut self) {
        let Self { node, directory, health, leadership, log, reads, space, .. } = self;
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
    }

    /// Starts the automatic changes of the members, the leader, the version and the witness.
    fn manage_cluster(&mut self) {
        let next = self.members.run_autopilot(&mut self.node);
        self.pass(next);

        self.transfer_to_better_leader();

        let next = self.members.raise_version(&mut self.node);
        self.pass(next);

        let next = self.witness.tick(&mut self.node);
        self.pass(next);
        self.node.witness_vote = self.witness.vote_availability(&self.node);
    }

    /// Transfers the leadership if this leader's disk is full, or a voter has a higher priority.
    fn transfer_to_better_leader(&mut self) {
        let Self { node, comparisons, leadership, machine, members, space, .. } = self;
        let is_changing = members.is_changing() || machine.replacement.blocks_snapshots();
        let must_stay = is_changing
            || Space::is_preferred_leader_full(node)
            || comparisons.has_outvoted_member(node);

        if let Some(successor) = space.successor(node) {
            leadership.hand_over(node, successor);
        }

        let next = leadership.prefer_leader(node, must_stay);
        self.pass(next);
    }

    /// Lets a leader append the internal entries that are due.
    fn append_periodic_entries(&mut self) {
        let Self { node, log_time, machine, .. } = self;
        machine.cancel_upload(node);
        append_time(node, log_time, machine.replacement.blocks_snapshots());
    }

    /// Updates this server's entry in the membership, continues to form or join a cluster, and
    /// looks for the other members if all of them are silent.
    fn maintain_own_membership(&mut self) {
        let next = self.members.update_own_entry(&mut self.node);
        self.pass(next);

        let write = self.forming.tick(&mut self.node, self.machine.queue.is_busy());
        self.start_first_write(write);

        let has_probed = self.node.probe_members();
        if has_probed {
            Forming::locate_moved_members(&mut self.node);
        }
    }

    /// Publishes which members are silent, and their replication progress.
    fn report_progress(&mut self) {
        let Self { node, members, snapshots, event_loop, .. } = self;
        node.report_silence();
        node.ask_about_removals();
        let progress = snapshots.add_progress(members.progress(node));
        node.publish_progress(progress, &event_loop.timings);
    }

    /// Returns whether something is in progress or due on this server, so that it must not sleep.
    ///
    /// An idle Raft group of a multi-group server sleeps, which means that it stops its ticks.
    /// Pending work needs them, because only ticks fail calls at their deadlines and repeat lost
    /// messages.
    ///
    /// Add a case for each new condition to `src/driver/tests/sleep/conditions.rs`.
    pub(crate) fn has_pending_work(&self) -> bool {
        #[rustfmt::skip]
        let Self {
            node, commands, forming, leadership, log, machine, members, reads, sleep, snapshots,
            comparisons, health, space,
            // A timer wakes the node when it must advance the replicated clock.
            event_loop: _, log_time: _,
            // The multi-group server watches the directory for its groups, which have no witness.
            directory: _, witness: _,
            // The request to sleep is a message of the leader, which ends any test.
            leader_watch: _,
            // The leader stays awake until this server has all entries.
            early_appends: _,
            // There is no leader until the skip has ended.
            skip_ahead: _,
        } = self;

        node.shared.check_member().is_err()
            || node.core.leader().is_none()
            || !node.core.is_settled()
            || !node.requests.is_empty()
            || commands.is_busy()
            || comparisons.is_busy(node)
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
            node, commands, forming, leader_watch, leadership, members, reads, snapshots,
            // `finish` waits for the log and the state machine. The others have no callers.
            directory: _, event_loop: _, log: _, log_time: _, machine: _, sleep: _, witness: _,
            comparisons: _, early_appends: _, health: _, skip_ahead: _, space: _,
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
        *leader_watch = LeaderWatch::new(node.now);
    }

    /// Handles a change of the term or the leader.
    pub(crate) fn handle_leader_change(&mut self) {
        let Self { node, early_appends, log_time, machine, reads, snapshots, .. } = self;
        node.requests.resume();
        early_appends.clear();
        machine.replacement.handle_leader_change();
        log_time.handle_leader_change();
        snapshots.cancel_transfers();

        // `announce_commit` decides when followers learn the commit index, instead of the engine.
        node.core.defer_commit_index();
        reads.handle_leader_change(node);

        // The old leader responds soon or not at all. Commands that are safe to retry need not wait
        // for it once the new leader is known.
        node.requests.handle_leader_change(node.now + node.env.config.election_timeout);
        if node.core.leader().is_some() {
            node.shared.load.set_leaderless(false);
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
    /// take a snapshot, to scrub, or to compare a large state.
    pub(crate) fn max_sleep(&self) -> Option<Duration> {
        let Self { node, comparisons, log_time, snapshots, .. } = self;
        let to_entry = if node.core.is_leader() { log_time.time_to_entry(node.now) } else { None };
        let to_snapshot = snapshots.time_to_snapshot(node);
        let to_scrub = snapshots.time_to_scrub(node);
        let to_comparison = comparisons.time_to_next(node);
        [to_entry, to_snapshot, to_scrub, to_comparison].into_iter().flatten().min()
    }

    /// Returns whether the node needs no entries before its newest snapshot for a start.
    pub(crate) fn keeps_one_snapshot(&self) -> bool {
        !self.snapshots.needs_older_entries(&self.node)
    }

    /// Drops everything that only pending work needs. A process may have thousands of nodes.
    pub(crate) fn free_memory(&mut self) {
        let Self { node, commands, early_appends, reads, event_loop, .. } = self;
        node.core.free_memory();
        node.shared.calls.free_memory();
        node.shared.inbound.free_memory();
        node.shared.jobs.free_memory();
        node.shared.status.free_memory();

        commands.own.free_memory();
        early_appends.clear();
        reads.free_memory();
        event_loop.deduplicator.free_memory();
        event_loop.timings.free_memory();

        // Only shrink these queues, because the current turn may still be processing their items.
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
