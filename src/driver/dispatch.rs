//! Passes each event to the feature that it concerns, and what a feature returns to the next one.

mod features;
mod messages;
mod requests;

use bytes::Bytes;

use super::Driver;
use super::context::NodeContext;
use super::forming::FirstWrite;
use super::health::HealthExchange;
use super::leadership::Leadership;
use super::log::writer::{LogWriter, Write};
use super::log_time::LogClock;
use super::machine::Machine;
use super::members::Members;
use super::messages::{ApplyTask, Call, Completion, Inbound, JobDone, Next, Responder};
use super::peers::replies::progress_result;
use super::reads::Reads;
use super::report::reporter::Source;
use crate::common::id::NodeId;
use crate::error::Removed;
use crate::results::operations::ProposeError;
use crate::results::wire::log_full;
use crate::storage::EntryKind;
use crate::transport::health::SurveyRequest;
use crate::transport::{MessageBody, Rejection, RequestBody};

impl Driver {
    pub(super) fn handle_call(&mut self, call: Call) {
        self.note_use();
        let Self {
            node,
            commands,
            forming,
            leadership,
            log,
            machine,
            members,
            reads,
            snapshots,
            ..
        } = self;
        let deadline = node.now + node.env.config.request_timeout;
        match call {
            Call::AppendAfter { last, commands, responder } => {
                self.append_after(last, commands, responder);
            }
            Call::Bootstrap { members, token, responder } => {
                write_first(forming.bootstrap(node, members, &token, responder), log, machine);
            }
            Call::Change(request) => self.pass(Next::Change(*request)),
            Call::CheckUpload(responder) => machine.request_upload_check(responder),
            Call::Export(copies, responder) => snapshots.request_export(node, copies, responder),
            Call::Join { addresses, responder } => {
                forming.join(node, addresses, responder, deadline)
            }
            Call::Probe(to, probe) => node.send_probe(to, MessageBody::Probe(probe.encode())),
            Call::Progress(responder) if node.core.can_serve() => {
                responder.respond_locally(Ok(snapshots.add_progress(members.progress(node))));
            }
            Call::Progress(responder) => {
                let deadline = node.now + node.env.config.election_timeout;
                node.call_leader(RequestBody::Progress, progress_result, responder, deadline);
            }
            Call::Propose(command, mut caller) => {
                caller.deadline.get_or_insert(deadline);
                commands.own.enqueue(command, caller);
            }
            Call::ProposeMany(batch) => {
                for (command, mut caller) in batch {
                    caller.deadline.get_or_insert(deadline);
                    commands.own.enqueue(command, caller);
                }
            }
            Call::Query(query) => node.send_probes(query, |_| true),
            Call::Read(responder) => {
                reads.complete_when_confirmed(node, Completion::read(responder), deadline);
            }
            Call::Shutdown => leadership.request_shutdown(node, commands.expects_forwarded(node)),
            Call::Snapshot(responder) => snapshots.request(node, responder),
            Call::Survey(number, request) => self.survey(self.node.env.id, number, request),
            Call::TestPeer(since, responder) => {
                self.witness.peer_test.request(node, since, responder);
            }
            Call::Transfer { to, responder, deadline } => {
                let next = leadership.request_transfer(node, to, responder, deadline);
                self.pass(next);
            }
            // It has woken the node like every call.
            Call::Wake => {}
        }
    }

    fn survey(&mut self, requester: NodeId, number: u64, request: SurveyRequest) {
        let is_log_full = self.snapshots.full_log(&self.node).is_some();
        HealthExchange::survey(&mut self.node, requester, number, request, is_log_full);
    }

    /// Bypasses the queue, in which other commands could come first, and which forwards its
    /// commands to the next leader.
    fn append_after(&mut self, last: u64, commands: Vec<Bytes>, responder: Responder<u64>) {
        let Self { node, log, machine, snapshots, .. } = self;
        let may_append = node.core.last().index == last
            && node.core.can_propose()
            && !node.core.awaits_batches()
            && !log.is_full()
            && !machine.replacement.rejects_commands(node.now)
            && snapshots.full_log(node).is_none();
        if may_append && node.core.handle_commands(None, EntryKind::Application, commands).is_some()
        {
            responder.respond_locally(node.core.last().index);
        }
    }

    pub(super) fn handle_job(&mut self, job: JobDone) {
        self.wake_up();
        let Self { node, commands, forming, log, log_time, machine, snapshots, .. } = self;
        match job {
            JobDone::Applied(entries) => {
                machine.applied(node, &entries);
                log_time.applied(node, &entries);
                snapshots.applied(entries.cost);
                commands.own.applied(node.core.applied().index, entries.responses, &node.shared);
                self.send_confirmed();
            }
            JobDone::Compacted(error) => {
                machine.entries_compacted(node, error);
                commands.own.entries_compacted();
            }
            JobDone::Digested { at, digest } => {
                if let Some((entry, caller)) = Machine::report_state(node, at, digest) {
                    commands.own.enqueue(entry, caller);
                }
            }
            JobDone::Ended => {}
            JobDone::Exported(captures) => snapshots.exported(node, captures),
            JobDone::Failed(reason) => node.shutdown.fail(reason),
            JobDone::Fetched(fetch, entries) => LogWriter::entries_fetched(node, fetch, entries),
            JobDone::NotRestored(meta, error) => {
                machine.restore_failed(meta);
                snapshots.restore_failed(node, &error);
            }
            JobDone::NotSynced { synced, last_change } => {
                snapshots.not_synced(node, synced, last_change)
            }
            JobDone::OldDataDeleted(result) => {
                if let Some(event) = self.directory.old_data_deleted(node, result) {
                    node.report_lost_disks(Source::Directory, self.directory.lost_disks(node));
                    node.shared.record(event);
                }
            }
            JobDone::Pruned(at, result) => snapshots.pruned(node, at, result),
            JobDone::Restored { log_id, kind, cost } => {
                machine.restored(node, log_id);
                // Responses to commands in the snapshot are not available.
                commands.own.skip_to(log_id.index, log_id.index);
                snapshots.restored(node, log_id, kind, cost);
                self.send_confirmed();
            }
            JobDone::Scrubbed(corrupt) => snapshots.scrubbed(node, corrupt),
            JobDone::SnapshotSent { peer, number, arrived } => {
                snapshots.sent(node, peer, number, arrived)
            }
            JobDone::SnapshotTaken(result) if forming.is_founding() => {
                result.iter().for_each(|taken| snapshots.first_taken(node, taken));
                write_first(forming.first_snapshot_taken(node, result), log, machine);
            }
            JobDone::SnapshotTaken(Err(error)) => snapshots.not_taken(node, error),
            JobDone::SnapshotTaken(Ok(taken)) => snapshots.taken(node, taken),
            JobDone::ApplierIdle => machine.queue.finished(),
            JobDone::StateReported { server, at, digest } => {
                machine.state_reported(node, server, at, digest)
            }
            JobDone::StateTested(result) => snapshots.state_tested(node, result),
            JobDone::Upload(event) => {
                if machine.handle_upload(node, &event) {
                    snapshots.request_file();
                }
                self.send_confirmed();
            }
        }
    }

    pub(super) fn handle_inbound(&mut self, inbound: Inbound) {
        self.wake_for(&inbound);
        match inbound {
            Inbound::Gone(peer) => self.node.core.handle_gone(peer.to_raft()),
            Inbound::Message(message) => self.handle_message(message),
            // The end of the turn rejects the pending requests.
            Inbound::Removed => {}
            Inbound::Snapshot { from, message, permit } => {
                self.node.core.handle_snapshot(from.to_raft(), message);
                if self.node.core.is_installing() {
                    self.machine.queue.keep_until_restored(permit);
                }
            }
            Inbound::Unreachable(peer) => self.node.handle_unreachable(peer),
        }
    }

    /// Handles a write to the log that is durable.
    pub(super) fn handle_written(&mut self, write: Write) {
        self.space.log_written(self.log.is_full());
        let Self { node, commands, forming, machine, snapshots, .. } = self;
        match write {
            Write::Initialization => {
                if let Some(first) = forming.initialized(node) {
                    commands.own.skip_to(first.index, first.index);
                }
            }
            Write::Job(job) => {
                match job.installs {
                    Some(_) => node.core.handle_installed(job.number),
                    None => node.core.handle_persisted(job.number),
                }
                if let Some(meta) = node.core.snapshot().filter(|_| job.installs.is_some()) {
                    snapshots.installed(node, meta);
                    commands.own.skip_to(meta.log_id.index, node.core.applied().index);
                    machine.queue.request_restore(meta.clone());
                }
                job.then_send.into_iter().for_each(|outgoing| node.send(outgoing));
            }
            Write::SpaceCheck => {}
        }
    }

    /// Proposes the commands in the queues, or forwards them to the leader.
    pub(super) fn propose_queued(&mut self) {
        let Self { node, commands, leadership, log_time, machine, snapshots, space, .. } = self;
        leadership.begin_transfer(node, |node| append_final_time(node, log_time));
        if !node.core.can_propose() {
            return commands.forward(node, space.refuses_appends());
        }
        if node.core.awaits_batches() {
            return;
        }
        if !commands.has_queued() {
            return;
        }
        let mut allowance = space.allowance(node);
        let mut clock = Some(log_time);
        while let Some(proposal) = commands.next_proposal(node, &mut allowance) {
            let (kind, config) = (proposal.kind, &node.env.config);
            if kind.is_command() && machine.replacement.rejects_commands(node.now) {
                proposal.reject(node, &ProposeError::StateReplaced, Rejection::StateReplaced);
            } else if kind.is_command()
                && let Some(reason) = snapshots.full_log(node)
            {
                let rejection = log_full(&reason);
                proposal.reject(node, &ProposeError::LogFull { reason: reason.into() }, rejection);
            } else {
                for entry in proposal.commands.iter().take_while(|_| kind == EntryKind::System) {
                    machine.replacement.proposed(entry, node.now, config.request_timeout);
                }
                let time = clock.take().and_then(|clock| clock.before_commands(node));
                let time = time.map(|entry| entry.encode());
                commands.propose(node, time, proposal);
            }
        }
        allowance.refused.into_iter().for_each(|bytes| space.proposal_refused(node, bytes));
    }

    /// Passes the next work to the state machine's task, if it is free.
    pub(super) fn start_apply(&mut self) {
        let Self { node, commands, machine, sleep, snapshots, event_loop, .. } = self;
        // Entries behind a snapshot cannot be applied before it is restored.
        if machine.queue.is_busy() || machine.queue.has_restore() && snapshots.must_wait(node) {
            return;
        }
        if let Some(meta) = machine.queue.take_restore() {
            return machine.queue.start(ApplyTask::Restore(meta));
        }
        if let Some(task) = snapshots.start_export(node, |node| machine.export_position(node)) {
            return machine.queue.start(task);
        }
        if machine.allows_snapshot(node)
            && let Some(meta) = snapshots.start_due(node, sleep.is_near(node.env.ticks.election))
        {
            return machine.queue.start(ApplyTask::Capture(meta));
        }
        if let Some(task) = machine.take_upload_task() {
            return machine.queue.start(task);
        }
        let Some(job) = node.core.take_apply() else { return };
        let keep_responses = node.requests.has_commands();
        let callers = commands.own.start_applying(&job, keep_responses);
        event_loop.group_commit.responses_sent(callers);
        machine.queue.start_entries(ApplyTask::Apply { job, keep_responses }, node.now);
    }

    pub(super) fn send_confirmed(&mut self) {
        let callers = self.reads.send_confirmed(&mut self.node);
        self.event_loop.group_commit.responses_sent(callers);
    }

    /// Rejects the commands and reads of callers in this process, because the cluster has removed
    /// this server.
    pub(super) fn reject_pending(&mut self, removed: Removed) {
        self.commands.own.reject_queued(&removed.into());
        self.reads.reject_local(&mut self.node, removed);
    }

    pub(super) fn pass(&mut self, next: Next) {
        pass(next, &mut self.node, &mut self.leadership, &mut self.members, &mut self.reads);
    }
}

/// Passes on what a feature wants from another one, and then what that one wants. This takes at
/// most four steps: `Change`, `Leave`, `Propose`, `Confirm`.
fn pass(
    mut next: Next,
    node: &mut NodeContext,
    leadership: &mut Leadership,
    members: &mut Members,
    reads: &mut Reads,
) {
    loop {
        next = match next {
            Next::Change(request) => members.request_change(node, request),
            Next::Complete(completion) => return node.complete(completion),
            Next::Confirm(completion, deadline) => {
                return reads.complete_when_confirmed(node, completion, deadline);
            }
            Next::Leave(request, after) => leadership.leave(node, request, &after),
            Next::Nothing => return,
            Next::Propose(request) => members.propose_leaving(node, request),
        };
    }
}

/// Appends the time that a leader has counted, before it transfers its leadership or shuts down.
pub(super) fn append_final_time(node: &mut NodeContext, log_time: &mut LogClock) {
    if let Some(entry) = log_time.final_entry(node) {
        node.append_internal(&entry);
    }
}

/// Starts a write with which this server becomes part of a cluster.
fn write_first(write: Option<FirstWrite>, log: &mut LogWriter, machine: &mut Machine) {
    match write {
        Some(FirstWrite::Log(batch)) => log.initialize(*batch),
        Some(FirstWrite::Snapshot(meta)) => machine.queue.start(ApplyTask::Capture(meta)),
        None => {}
    }
}
