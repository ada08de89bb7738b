//! What every feature must answer: a tick has passed, may the node sleep, and the node stops.
//!
//! Each of these three functions names all fields of the [`Driver`], without `..`. A new feature
//! therefore does not compile before it has a place in each of them.

use std::time::Duration;

use super::{pass, write_first};
use crate::driver::Driver;
use crate::driver::forming::state::Forming;
use crate::driver::leadership::Leadership;
use crate::driver::log_time::LogClock;
use crate::driver::members::Members;
use crate::driver::messages::RequestKind;
use crate::driver::turn::Turn;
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
            turn, commands, directory, forming, leadership, log, log_time, machine, members, reads,
            snapshots, witness, event_loop, sleep: _,
        } = self;
        if let Some(config) = turn.shared.take_changed_config() {
            turn.env.config = config;
            snapshots.settings_changed(turn);
        }
        turn.core.handle_tick();
        // The next command may be late, or never arrive.
        turn.core.note_awaited_commit();
        turn.requests.resume();

        commands.expire(turn, log.is_full());
        reads.expire(turn);
        for request in turn.requests.expire(turn.now) {
            match request {
                RequestKind::ReadIndex(round) => reads.abandon(round),
                request => request.respond(Err(Rejection::Unknown)),
            }
        }
        members.expire(turn);
        snapshots.expire_transfers(turn);
        turn.shared.interrupted_snapshot.discard_up_to(turn.core.commit());

        log.tick(turn);
        if let Err(error) = directory.tick(turn) {
            turn.shutdown.fail(error.into());
        }
        reads.tick(turn);
        leadership.watch_state_machine(turn);
        pass(members.run_autopilot(turn), turn, leadership, members, reads);
        let is_changing = members.is_changing() || machine.replacement.blocks_snapshots();
        pass(leadership.prefer_leader(turn, is_changing), turn, leadership, members, reads);
        pass(members.raise_version(turn), turn, leadership, members, reads);
        pass(witness.tick(turn), turn, leadership, members, reads);
        turn.witness_vote = witness.vote(turn);
        machine.cancel_upload(turn);
        append_time(turn, log_time, machine.replacement.blocks_snapshots());
        machine.compare_states(turn);
        let is_full_host = log.is_full_host(turn);
        pass(members.update_own_entry(turn, is_full_host), turn, leadership, members, reads);
        write_first(forming.tick(turn, machine.queue.is_busy()), log, machine);
        if turn.probe_members() {
            Forming::locate_moved_members(turn);
        }

        turn.report_silence();
        let progress = snapshots.add_progress(members.progress(turn));
        turn.publish_progress(progress, &event_loop.timings);
        self.consider_sleep();
    }

    /// Returns whether something is in progress or due on this server, so that it must stay awake.
    /// Only ticks fail calls at their deadlines, and repeat lost messages.
    ///
    /// Add a case for each new condition to `src/driver/tests/sleep/conditions.rs`.
    pub(crate) fn has_pending_work(&self) -> bool {
        #[rustfmt::skip]
        let Self {
            turn, commands, forming, leadership, log, machine, members, reads, sleep, snapshots,
            // `max_sleep` wakes the node for its next entry.
            event_loop: _, log_time: _,
            // Only groups sleep, and their host watches the directory. They have no witness.
            directory: _, witness: _,
        } = self;
        turn.shared.check_member().is_err()
            || turn.core.leader() == 0
            || !turn.core.is_settled()
            || !turn.requests.is_empty()
            || commands.is_busy()
            || !forming.is_member()
            || leadership.is_busy()
            || log.is_full()
            || machine.is_busy(turn)
            || members.is_busy(turn, log.is_full_host(turn))
            || reads.is_busy(turn)
            || snapshots.is_busy(turn, sleep.is_near(turn.env.ticks.election))
    }

    /// Fails all pending calls and requests, because the node stops.
    pub(crate) fn fail_all(&mut self, reason: &StopReason) {
        #[rustfmt::skip]
        let Self {
            turn, commands, forming, leadership, members, reads, snapshots,
            // `finish` waits for the log and the state machine. The others have no callers.
            directory: _, event_loop: _, log: _, log_time: _, machine: _, sleep: _, witness: _,
        } = self;
        for call in turn.shared.calls.close() {
            call.fail(reason);
        }
        commands.own.fail_all(reason);
        reads.fail_all(turn, reason);
        leadership.fail_all(turn, reason);
        members.fail_all(reason);
        snapshots.fail_all(&reason.clone().into());
        for request in turn.requests.fail_all() {
            request.respond(Err(Rejection::Unknown));
        }
        forming.fail_all();
    }

    /// Handles a change of the term or the leader.
    pub(crate) fn handle_leader_change(&mut self) {
        let Self { turn, log_time, machine, reads, snapshots, .. } = self;
        turn.requests.resume();
        machine.replacement.handle_leader_change();
        log_time.handle_leader_change();
        snapshots.cancel_transfers();
        // `announce_commit` sends it.
        turn.core.defer_commit_index();
        reads.handle_leader_change(turn);
        // The old leader responds soon or not at all.
        turn.requests.handle_leader_change(turn.now + turn.env.config.election_timeout);
    }

    /// Returns whether the leader will change the group without a call, so that it must stay awake.
    pub(crate) fn has_leader_duties(&self) -> bool {
        let turn = &self.turn;
        !turn.core.can_serve() || Members::has_duties(turn) || Leadership::has_duties(turn)
    }

    /// Returns the time after which a sleeping node must wake, if there is any: to append time, or
    /// to take a snapshot.
    pub(crate) fn max_sleep(&self) -> Option<Duration> {
        let Self { turn, log_time, snapshots, .. } = self;
        let step = log_time.time_to_entry(turn.now).filter(|_| turn.core.is_leader());
        step.into_iter().chain(snapshots.time_to_snapshot(turn)).min()
    }

    /// Returns whether the node needs no entries before its newest snapshot for a start.
    pub(crate) fn keeps_one_snapshot(&self) -> bool {
        !self.snapshots.needs_older_entries(&self.turn)
    }

    /// Drops everything that only pending work needs. A process may have thousands of nodes.
    pub(crate) fn free_memory(&mut self) {
        let Self { turn, commands, reads, event_loop, .. } = self;
        turn.core.free_memory();
        turn.shared.calls.free_memory();
        turn.shared.inbound.free_memory();
        turn.shared.jobs.free_memory();
        turn.shared.status.free_memory();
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
fn append_time(turn: &mut Turn, log_time: &mut LogClock, is_uploading: bool) {
    if !turn.core.can_serve() {
        return;
    }
    if let Some(entry) = log_time.session_entry(turn) {
        turn.append_internal(&entry);
    }
    if let Some(entry) = log_time.state_entry(turn, is_uploading) {
        turn.append_internal(&entry);
        log_time.state_entry_appended(turn.core.last().index);
    }
}
