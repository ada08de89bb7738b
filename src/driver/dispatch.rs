//! Passes each event to the feature that it concerns.

mod requests;

use super::Driver;
use super::messages::{Call, Completion, Inbound, JobDone};
use crate::transport::Rejection;

impl Driver {
    pub(super) fn handle_tick(&mut self) {
        if self.sleep.is_asleep() {
            // `max_sleep` has ended.
            self.wake_up();
        }
        if let Some(config) = self.shared.take_changed_config() {
            self.snapshot_transfers.set_max_rate(config.max_snapshot_rate);
            self.snapshot_schedule.settings_changed(self.now);
            self.env.config = config;
        }
        self.core.handle_tick();
        // The next command may be late, or never arrive.
        self.core.note_awaited_commit();
        self.requests.resume();
        self.expire();
        self.shared.interrupted_snapshot.discard_up_to(self.core.commit());
        self.watch_disk();
        self.watch_read_rounds();
        self.watch_state_machine();
        self.maintain_members();
        self.prefer_leader();
        self.raise_version();
        self.cancel_upload();
        self.advance_time();
        self.compare_states();
        self.update_own_entry();
        self.continue_forming();
        self.probe_members();
        self.report_silence();
        self.publish_progress();
        self.consider_sleep();
    }

    /// Fails all operations whose deadline has passed.
    fn expire(&mut self) {
        self.expire_commands();
        for completion in self.leadership_checks.expire(self.now) {
            self.complete(completion);
        }
        for request in self.requests.expire(self.now) {
            self.finish_request(request, Err(Rejection::Unknown));
        }
        self.admission.expire(self.now, self.core.membership(), &self.shared);
        if let Some(completion) = self.changes.expire(self.now) {
            self.complete(completion);
        }
    }

    pub(super) fn handle_call(&mut self, call: Call) {
        self.note_use();
        let deadline = self.now + self.env.config.request_timeout;
        match call {
            Call::Bootstrap { members, token, responder } => {
                self.bootstrap(members, &token, responder);
            }
            Call::Change(request) => self.request_change(*request),
            Call::CheckUpload(responder) => self.upload_checks.push(responder),
            Call::Join { addresses, responder } => self.join(addresses, responder, deadline),
            Call::Progress(responder) => self.request_progress(responder),
            Call::Propose(command, mut caller) => {
                caller.deadline.get_or_insert(deadline);
                self.commands.enqueue(command, caller);
            }
            Call::ProposeMany(unit) => {
                for (command, mut caller) in unit {
                    caller.deadline.get_or_insert(deadline);
                    self.commands.enqueue(command, caller);
                }
            }
            Call::Read(responder) => {
                self.complete_when_confirmed(Completion::read(responder), deadline);
            }
            Call::Shutdown => self.request_shutdown(),
            Call::Snapshot(responder) => self.request_snapshot(responder),
            Call::Transfer { to, responder, deadline } => {
                self.request_transfer(to, responder, deadline);
            }
            // It has woken the node like every call.
            Call::Wake => {}
        }
    }

    pub(super) fn handle_job(&mut self, job: JobDone) {
        self.wake_up();
        match job {
            JobDone::Applied(entries) => self.applied(entries),
            JobDone::Compacted(error) => self.entries_compacted(error),
            JobDone::Digested { at, digest } => self.report_state(at, digest),
            JobDone::Ended => {}
            JobDone::Failed(reason) => self.shutdown.fail(reason),
            JobDone::Fetched(fetch, entries) => self.entries_fetched(fetch, entries),
            JobDone::NotRestored(meta, error) => self.restore_failed(meta, &error),
            JobDone::Restored(log_id) => self.restored(log_id),
            JobDone::SnapshotSent { peer, number, arrived } => {
                self.snapshot_sent(peer, number, arrived);
            }
            JobDone::SnapshotTaken(result) if self.forming.is_founding() => {
                self.first_snapshot_taken(result);
            }
            JobDone::SnapshotTaken(Err(error)) => self.snapshot_failed(error),
            JobDone::SnapshotTaken(Ok(taken)) => self.snapshot_taken(taken),
            JobDone::Spawned => self.apply_queue.finished(),
            JobDone::StateReported { server, at, digest } => {
                self.state_reported(server, at, digest);
            }
            JobDone::StateTested(result) => self.state_tested(result),
        }
    }

    pub(super) fn handle_inbound(&mut self, inbound: Inbound) {
        self.wake_for(&inbound);
        match inbound {
            Inbound::Message(message) => self.handle_message(message),
            // The end of the turn rejects the pending requests.
            Inbound::Removed => {}
            Inbound::Snapshot { from, message, permit } => {
                self.snapshot_received(from, message, permit);
            }
            Inbound::Unreachable(peer) => self.handle_unreachable(peer),
        }
    }
}
