//! Passes each event to the component that it concerns, and what a component returns to the next
//! one.

mod comparisons;
mod features;
mod inbound;
mod requests;

use bytes::Bytes;

use super::Driver;
use super::apply::task::{AppliedEntries, ApplyTask};
use super::call::Call;
use super::commands::Proposal;
use super::context::NodeContext;
use super::features::events::{Deletion, UploadEvent};
use super::features::health::HealthExchange;
use super::features::joining::FirstWrite;
use super::features::log_time::LogClock;
use super::job_done::JobDone;
use super::log::writer::{LogWriter, Write};
use super::next::Next;
use super::peers::inbound::Inbound;
use super::peers::replies::progress_result;
use super::report::reporter::Source;
use super::responder::{Completion, ProgressResult, Responder};
use super::snapshots::remove_snapshots_before;
use super::snapshots::results::{Cost, SaveError, SnapshotKind, TakenSnapshot};
use crate::common::escape::Escaped;
use crate::common::id::{LogId, NodeId};
use crate::error::Removed;
use crate::results::operations::{ProposeError, SnapshotError};
use crate::results::wire::log_full;
use crate::storage::{EntryKind, StorageError};
use crate::transport::health::SurveyRequest;
use crate::transport::{MessageBody, Rejection, RequestBody};

impl Driver {
    /// Passes a call of the application to the component that executes it. A component may return a
    /// follow-up step for another component, which `pass` then runs.
    pub(super) fn handle_call(&mut self, call: Call) {
        // Each call wakes a node that has paused its ticks because it was idle.
        self.note_use();

        let node = &mut self.node;
        let default_deadline = node.now + node.env.config.request_timeout;

        match call {
            // Commands and reads. Queued ones are submitted together at the end of the turn.
            Call::Propose(command, mut caller) => {
                caller.deadline.get_or_insert(default_deadline);
                self.commands.own.queue.push(command, caller);
            }
            Call::ProposeMany(mut batch) => {
                for (_, caller) in &mut batch {
                    caller.deadline.get_or_insert(default_deadline);
                }
                self.commands.own.queue.push_batch(batch);
            }
            Call::AppendAfter { last, commands, responder } => {
                self.append_after(last, commands, responder);
            }
            Call::AllowCleanup(request) => self.space.allow_cleanup(node, node.env.id, request),
            Call::Read(responder) => {
                let read = Completion::read(responder);
                self.reads.complete_when_confirmed(node, read, default_deadline);
            }

            // Membership and leadership.
            Call::Bootstrap { members, token, first, responder } => {
                let founding_write =
                    self.forming.bootstrap(node, members, &token, first, responder);
                self.start_first_write(founding_write);
            }
            Call::Join { addresses, responder } => {
                self.forming.join(node, addresses, responder, default_deadline);
            }
            Call::Change(request) => self.pass(Next::Change(*request)),
            Call::Transfer { to, responder, deadline } => {
                let next = self.leadership.request_transfer(node, to, responder, deadline);
                self.pass(next);
            }

            // Snapshots and backups.
            Call::CheckUpload(responder) => self.machine.request_upload_check(responder),
            Call::Export(copies, responder) => {
                self.snapshots.request_export(node, copies, responder)
            }
            Call::Snapshot(responder) => self.snapshots.request(node, responder),

            // Inquiries about other servers. A probe is a message whose response the event loop
            // does not track, and a survey is a report on the health of the members.
            Call::Probe(to, probe) => node.send_probe(to, MessageBody::Probe(probe.encode())),
            Call::Progress(responder) => self.request_progress(responder),
            // A query goes to all other members.
            Call::Query(query) => node.send_probes(query, |_| true),
            Call::Survey(query_id, request) => self.survey(self.node.env.id, query_id, request),
            // Lets the other server of a pair test its access to the witness, their tiebreaker.
            Call::TestPeer(series, responder) => {
                self.witness.peer_test.request(node, series, responder);
            }

            Call::Shutdown => {
                let expects_commands = self.commands.expects_forwarded(node);
                self.leadership.request_shutdown(node, expects_commands);
            }
            // `note_use` above has already woken the node.
            Call::Wake => {}
        }
    }

    /// Responds with the replication progress of all members, which only the leader knows.
    fn request_progress(&mut self, responder: Responder<ProgressResult>) {
        let Self { node, members, snapshots, .. } = self;
        if node.core.can_serve() {
            let progress = snapshots.add_progress(members.progress(node));
            responder.respond_locally(Ok(progress));
        } else {
            let deadline = node.now + node.env.config.election_timeout;
            node.call_leader(RequestBody::Progress, progress_result, responder, deadline);
        }
    }

    /// Responds to the query `number` of `requester` with a report on the health of the members.
    fn survey(&mut self, requester: NodeId, number: u64, request: SurveyRequest) {
        let is_log_full = self.snapshots.full_log(&self.node).is_some();
        HealthExchange::survey(&mut self.node, requester, number, request, is_log_full);
    }

    /// Appends commands if this server leads and its log ends at `last`, and responds with the new
    /// end. Otherwise, drops the responder.
    ///
    /// The commands bypass the queue, in which other commands could come first, and which forwards
    /// its commands to the next leader.
    fn append_after(&mut self, last: u64, commands: Vec<Bytes>, responder: Responder<u64>) {
        let Self { node, log, machine, snapshots, .. } = self;
        if node.core.last().index != last {
            return;
        }

        let accepts_commands = node.core.can_propose()
            && !node.core.awaits_batches()
            && !machine.replacement.rejects_commands(node.now);
        if !accepts_commands || log.is_full() || snapshots.full_log(node).is_some() {
            return;
        }

        let positions = node.core.handle_commands(None, EntryKind::Application, commands);
        if positions.is_some() {
            responder.respond_locally(node.core.last().index);
        }
    }

    /// Passes the result of work outside the event loop to the components that wait for it.
    pub(super) fn handle_job(&mut self, job: JobDone) {
        // Resume the ticks if the node has paused them because it was idle.
        self.wake_up();
        let Self { node, commands, comparisons, forming, machine, skip_ahead, snapshots, .. } =
            self;

        match job {
            // The state machine.
            JobDone::Applied(entries) => self.handle_applied(entries),
            JobDone::ApplierIdle => machine.queue.finished(),
            // The entries to apply were compacted before the state machine could read them.
            JobDone::Compacted(error) => {
                machine.entries_compacted(node, error);
                commands.entries_compacted();
            }
            JobDone::Comparison(event) => self.handle_comparison(event),

            // Saving and sending the state. While this server forms a cluster, the snapshot is the
            // initial state of that cluster.
            JobDone::SnapshotTaken(result) if forming.is_founding() => {
                self.handle_first_snapshot(result);
            }
            JobDone::SnapshotTaken(Err(error)) => {
                if skip_ahead.is_some() {
                    let error = Escaped(&error);
                    tracing::error!(%error, "a recovered server needs a snapshot before it leads");
                }
                snapshots.not_taken(node, error);
            }
            JobDone::SnapshotTaken(Ok(taken)) => match skip_ahead {
                Some(skip_ahead) if skip_ahead.awaits(&taken) => skip_ahead.handle_snapshot(taken),
                _ => snapshots.taken(node, taken),
            },
            // A checkpoint must wait until the database has fsynced its last change.
            JobDone::NotSynced { synced, last_change } => {
                snapshots.not_synced(node, synced, last_change);
            }
            JobDone::StateTested(result) => snapshots.state_tested(node, result),
            JobDone::Exported(captures) => snapshots.exported(node, captures),
            JobDone::SnapshotSent { peer, number, arrived } => {
                comparisons.snapshot_sent(node, peer, arrived);
                snapshots.sent(node, peer, number, arrived);
            }

            // Restoring the state from a snapshot or a backup.
            JobDone::Restored { log_id, kind, cost } => self.handle_restored(log_id, kind, cost),
            JobDone::NotRestored(meta, error) => {
                machine.restore_failed(meta);
                snapshots.restore_failed(node, &error);
            }
            JobDone::Upload(event) => self.handle_upload(&event),

            // Reads and maintenance of the stores.
            JobDone::Fetched(fetch, entries) => LogWriter::entries_fetched(node, fetch, entries),
            JobDone::OldDataDeleted(result) => self.handle_old_data_deleted(result),
            JobDone::Pruned(log_id, result) => snapshots.pruned(node, log_id, result),
            JobDone::Scrubbed(corrupt) => snapshots.scrubbed(node, corrupt),

            // A task has ended without a result, or with an error that stops the node.
            JobDone::Ended => {}
            JobDone::Failed(reason) => node.shutdown.fail(reason),
        }
    }

    /// Records that the state machine has applied entries, and completes the reads that waited.
    fn handle_applied(&mut self, mut entries: AppliedEntries) {
        let Self { node, commands, comparisons, log_time, machine, snapshots, .. } = self;
        if node.shared.fence.is_closed() {
            // Callers whose positions are not known yet must not get these responses later.
            entries.responses = None;
            commands.own.discard_responses();
        }

        comparisons.applied(node, entries.has_uncompared_changes);
        machine.applied(node, &entries);
        log_time.applied(node, &entries);
        snapshots.applied(entries.cost);
        commands.applied(node, entries);

        self.send_confirmed();
    }

    /// Continues to form a cluster after the attempt to write its first snapshot.
    fn handle_first_snapshot(&mut self, result: Result<TakenSnapshot, SaveError>) {
        let Self { node, forming, snapshots, .. } = self;
        if let Ok(taken) = &result {
            snapshots.first_taken(node, taken);
        }

        let write = forming.first_snapshot_taken(node, result);
        self.start_first_write(write);
    }

    /// Records that the state machine has loaded a snapshot, and completes the reads that waited.
    fn handle_restored(&mut self, log_id: LogId, kind: SnapshotKind, cost: Cost) {
        let Self { node, commands, comparisons, machine, snapshots, .. } = self;
        machine.restored(node, log_id);
        comparisons.restored(node);
        // Responses to commands in the snapshot are not available.
        commands.own.skip_to(log_id.index, log_id.index);
        snapshots.restored(node, log_id, kind, cost);

        self.send_confirmed();
    }

    fn handle_upload(&mut self, event: &UploadEvent) {
        let has_kept_old_state = self.machine.handle_upload(&self.node, event);
        if has_kept_old_state {
            self.snapshots.request_file();
        }

        // Reads may have waited for the check of the backup.
        self.send_confirmed();
    }

    fn handle_old_data_deleted(&mut self, result: Result<Deletion, StorageError>) {
        let Self { node, directory, .. } = self;
        if let Some(event) = directory.old_data_deleted(node, result) {
            node.report_lost_disks(Source::Directory, directory.lost_disks(node));
            node.shared.record(event);
        }
    }

    /// Handles an event of the transport.
    pub(super) fn handle_inbound(&mut self, inbound: Inbound) {
        self.wake_for(&inbound);
        match inbound {
            Inbound::Gone(peer) => self.node.core.handle_gone(peer.to_raft()),
            Inbound::Message(message) => self.handle_message(message),
            // The end of the turn rejects the pending requests.
            Inbound::Removed => {}
            Inbound::Snapshot { from, message, permit } => {
                let meta = message.snapshot.clone();
                self.node.core.handle_snapshot(from.to_raft(), message);
                if self.node.core.is_installing() {
                    self.machine.queue.keep_until_restored(permit);
                } else if let Some(meta) = meta {
                    self.comparisons.healing.handle_snapshot(&self.node, meta, permit);
                }
            }
            Inbound::Unreachable(peer) => {
                self.node.handle_unreachable(peer);
                self.leader_watch.handle_unreachable(&mut self.node, peer.to_raft());
            }
        }
    }

    /// Handles a write to the log that is durable.
    pub(super) fn handle_written(&mut self, write: Write) {
        self.space.log_written(self.log.is_full());

        match write {
            Write::Initialization if self.skip_ahead.is_some() => self.finish_skip_ahead(),
            // This server has stored which cluster it belongs to. If it has formed that cluster
            // itself, its log begins after an initial snapshot.
            Write::Initialization => {
                if let Some(snapshot) = self.forming.initialized(&mut self.node) {
                    self.commands.own.skip_to(snapshot.index, snapshot.index);
                }
            }
            // The Raft core has requested this write, which may install a snapshot of the leader.
            Write::Job(job) => {
                if job.installs.is_some() {
                    self.handle_installed(job.number);
                } else {
                    self.node.core.handle_persisted(job.number);
                }

                // Votes and acknowledgements may only be sent now that the write is durable.
                for message in job.then_send {
                    self.node.send(message);
                }
            }
            // An empty write, which only lets the store manage its disk space.
            Write::SpaceCheck => {}
        }
    }

    /// Continues with the log that begins after the positions that a recovered server has skipped.
    fn finish_skip_ahead(&mut self) {
        let Self { node, commands, skip_ahead, snapshots, .. } = self;
        let Some(skip_ahead) = skip_ahead.take() else { return };
        match skip_ahead.finish(node) {
            Ok(snapshot) => {
                let position = snapshot.meta.log_id.index;
                commands.own.skip_to(position, position);
                // The older snapshots belong to the old log.
                remove_snapshots_before(node, snapshot.meta.log_id);
                snapshots.taken(node, snapshot);
            }
            Err(reason) => node.shutdown.fail(reason),
        }
    }

    /// Handles a write that has replaced the log by a snapshot, which the state machine loads next.
    fn handle_installed(&mut self, write_number: u64) {
        self.node.core.handle_installed(write_number);
        self.restore_newest_snapshot();
    }

    /// Lets the state machine load the received snapshot from which the core continues.
    fn restore_newest_snapshot(&mut self) {
        let Self { node, commands, machine, snapshots, .. } = self;
        if let Some(meta) = node.core.snapshot() {
            snapshots.installed(node, meta);
            commands.own.skip_to(meta.log_id.index, node.core.applied().index);
            machine.queue.request_restore(meta.clone());
        }
    }

    /// Proposes the commands in the queues, or forwards them to the leader.
    pub(super) fn propose_queued(&mut self) {
        let Self { node, commands, leadership, log_time, space, .. } = self;

        // A leader cannot propose once its leadership transfer has begun.
        leadership.begin_transfer(node, |node| append_final_time(node, log_time));
        if !node.core.can_propose() {
            commands.forward(node, space.refuses_appends());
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
    fn append_queued(&mut self) {
        let is_log_at_limit = self.snapshots.is_log_full_for_lack_of_space(&self.node);
        let mut allowance = self.space.allowance(&self.node, is_log_at_limit);
        let is_cleanup = allowance.cleanup_bytes.is_some();
        let is_restricted = self.space.is_cleaning_up(&self.node);
        let mut is_first_proposal = true;

        while let Some(mut proposal) = self.commands.next_proposal(&mut self.node, &mut allowance) {
            if proposal.kind.is_command()
                && let Some((error, rejection)) = self.reason_to_reject_commands(is_cleanup)
            {
                proposal.reject(&mut self.node, &error, rejection);
                continue;
            }
            self.track_backup_restore(&proposal);
            if is_restricted && let Some(companion) = &self.node.shared.companion {
                proposal.restrict(&**companion);
            }

            // TTLs run on a replicated clock, which only log entries advance. Bring it up to date
            // before the commands, or the TTLs that they set would start in the past.
            let mut time_entry = None;
            if is_first_proposal {
                time_entry = self.log_time.before_commands(&self.node).map(|entry| entry.encode());
                is_first_proposal = false;
            }

            self.commands.propose(&mut self.node, time_entry, proposal);
        }

        // A command that would be rejected need not wait for its admission first.
        if self.commands.are_held()
            && let Some((error, _)) = self.reason_to_reject_commands(is_cleanup)
        {
            self.commands.own.queue.reject_commands(&error);
        }

        // A database that waits for space also ends the admission, but that is no overload.
        if allowance.bytes == 0 && !is_cleanup && self.commands.has_queued() {
            self.commands.note_space(&self.node, false);
        }

        self.space.proposals_ended(&mut self.node, &allowance);
    }

    /// Returns why this leader accepts no application commands at the moment, both as an error for
    /// local callers and as a rejection for other servers. Internal entries are still accepted.
    fn reason_to_reject_commands(&self, is_cleanup: bool) -> Option<(ProposeError, Rejection)> {
        // A backup is replacing the state.
        if self.machine.replacement.rejects_commands(self.node.now) {
            return Some((ProposeError::StateReplaced, Rejection::StateReplaced));
        }

        // The log is full because snapshots fail. A cleanup may be the only way to end that.
        let reason = self.snapshots.full_log(&self.node).filter(|_| !is_cleanup)?;
        let rejection = log_full(&reason);
        Some((ProposeError::LogFull { reason: reason.into() }, rejection))
    }

    /// Records the internal entries in `proposal` that restore a backup. They begin and end a
    /// period in which this leader rejects commands.
    fn track_backup_restore(&mut self, proposal: &Proposal) {
        if proposal.kind != EntryKind::System {
            return;
        }

        let timeout = self.node.env.config.request_timeout;
        for entry in &proposal.commands {
            self.machine.replacement.proposed(entry, self.node.now, timeout);
        }
    }

    /// Passes the most urgent work to the state machine's task, if that task is free.
    pub(super) fn start_apply(&mut self) {
        if self.machine.queue.is_busy() {
            return;
        }
        self.load_confirmed_state();
        let Self { node, machine, snapshots, .. } = self;

        // A snapshot from the leader comes first, because later entries build on it. If the
        // snapshot store has failed, all work therefore waits until the restore is retried.
        if machine.queue.has_restore() && snapshots.must_wait(node) {
            return;
        }
        if let Some(meta) = machine.queue.take_restore() {
            return machine.queue.start(ApplyTask::Restore(meta));
        }

        if let Some(task) = self.take_capture_task() {
            return self.machine.queue.start(task);
        }

        // While a backup is being restored, the state machine validates it before loading it.
        if let Some(task) = self.machine.take_upload_task() {
            return self.machine.queue.start(task);
        }

        // An outvoted server keeps its state in a file, and then waits for another one.
        if let Some(task) = self.take_healing_task() {
            return self.machine.queue.start(task);
        }
        if !self.comparisons.healing.is_paused() {
            self.start_applying_entries();
        }
    }

    /// Takes a task that captures the state, if a follower or a backup needs the state, or if a
    /// snapshot is due. The caller must start the task.
    fn take_capture_task(&mut self) -> Option<ApplyTask> {
        let Self { node, machine, skip_ahead, sleep, snapshots, .. } = self;
        if machine.is_removed_during_upload(node) {
            // The callers would wait forever.
            let reason = "this server was removed while a backup was being restored; use a member \
                          of the cluster instead";
            snapshots.fail_all(&SnapshotError::State { reason: reason.to_owned() });
            return None;
        }

        if let Some(task) = snapshots.start_export(node, |node| machine.export_position(node)) {
            return Some(task);
        }
        if machine.replacement.blocks_snapshots() {
            return None;
        }

        if let Some(skip_ahead) = skip_ahead {
            let position = skip_ahead.due_snapshot(&node.core)?;
            return snapshots.start_at(node, position).map(ApplyTask::Capture);
        }

        // An idle node stops its ticks ("sleeps"), and may take a snapshot before that.
        let sleeps_soon = sleep.is_near(node.env.ticks.election);
        snapshots.start_due(node, sleeps_soon).map(ApplyTask::Capture)
    }

    /// Passes the next committed entries and their callers to the state machine's task.
    fn start_applying_entries(&mut self) {
        let Self { node, commands, machine, event_loop, .. } = self;
        let Some(job) = node.core.take_apply() else { return };

        // The entries may include forwarded commands whose positions the leader has not reported
        // yet. In that case, keep the responses until their callers are known.
        let keep_responses = node.requests.has_commands();
        let call_count = commands.start_applying(node, &job, keep_responses);

        // These callers may soon send their next commands, which can then share a log write.
        event_loop.group_commit.responses_sent(call_count);
        machine.queue.start_entries(ApplyTask::Apply { job, keep_responses }, node.now);
    }

    /// Sends the responses that a read round has confirmed.
    pub(super) fn send_confirmed(&mut self) {
        let callers = self.reads.send_confirmed(&mut self.node);
        self.event_loop.group_commit.responses_sent(callers);
    }

    /// Rejects the commands and reads of callers in this process, because the cluster has removed
    /// this server.
    pub(super) fn reject_pending(&mut self, removed: Removed) {
        self.commands.own.queue.reject_all(&removed.into());
        self.reads.reject_local(&mut self.node, removed);
    }

    /// Passes the request of one component to the component that executes it, which may return a
    /// further request. This takes at most four steps: `Change`, `Leave`, `Propose`, `Confirm`.
    pub(super) fn pass(&mut self, mut next: Next) {
        let Self { node, leadership, members, reads, .. } = self;
        loop {
            next = match next {
                Next::Change(request) => members.request_change(node, request),
                Next::Complete(completion) => return node.complete(completion),
                Next::Confirm(completion, deadline) => {
                    return reads.complete_when_confirmed(node, completion, deadline);
                }
                Next::Leave(request, new_membership) => {
                    leadership.leave(node, request, &new_membership)
                }
                Next::Nothing => return,
                Next::Propose(request) => members.propose_leaving(node, request),
            };
        }
    }

    /// Starts a write with which this server becomes part of a cluster, if there is one.
    fn start_first_write(&mut self, write: Option<FirstWrite>) {
        match write {
            Some(FirstWrite::Log(batch)) => self.log.initialize(*batch),
            Some(FirstWrite::Snapshot(meta)) => self.machine.queue.start(ApplyTask::Capture(meta)),
            None => {}
        }
    }
}

/// Appends the time that a leader has counted, before it transfers its leadership or shuts down.
pub(super) fn append_final_time(node: &mut NodeContext, log_time: &mut LogClock) {
    if let Some(entry) = log_time.final_entry(node) {
        node.append_internal(&entry);
    }
}
