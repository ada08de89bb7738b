//! Passes each event to the component that it concerns. This file has the calls of handles and the
//! results of jobs, `dispatch/inbound.rs` and `dispatch/requests.rs` the messages of other servers,
//! and `dispatch/tick.rs` the periodic work. `dispatch/submit.rs` passes the collected work on at
//! the end of a turn.

mod inbound;
mod requests;
mod submit;
mod tick;

use bytes::Bytes;

use super::Driver;
use super::apply::task::AppliedEntries;
use super::call::Call;
use super::job_done::JobDone;
use super::log::writer::{LogWriter, Write};
use super::next::Next;
use super::peers::replies::progress_result;
use super::plain::Plain;
use super::responder::{Completion, ProgressResult, Responder};
use super::snapshots::results::{Cost, SnapshotKind};
use crate::common::id::LogId;
use crate::storage::EntryKind;
use crate::transport::{MessageBody, RequestBody};

impl Driver {
    /// Passes a call of the application to the component that executes it. A component may return a
    /// follow-up step for another component, which `pass` then runs.
    pub(super) fn handle_call(&mut self, call: Call) {
        let Self { plain, features } = self;
        features.before_call(plain);

        let Plain { node, commands, leadership, reads, snapshots, .. } = plain;
        let default_deadline = node.now + node.env.config.request_timeout;

        match call {
            // Commands and reads. Queued ones are submitted together at the end of the turn.
            Call::Propose(command, mut caller) => {
                caller.deadline.get_or_insert(default_deadline);
                commands.own.queue.push(command, caller);
            }
            Call::ProposeMany(mut batch) => {
                for (_, caller) in &mut batch {
                    caller.deadline.get_or_insert(default_deadline);
                }
                commands.own.queue.push_batch(batch);
            }
            Call::AppendAfter { last, commands, responder } => {
                self.append_after(last, commands, responder);
            }
            Call::Read(responder) => {
                let read = Completion::read(responder);
                reads.complete_when_confirmed(node, read, default_deadline);
            }

            // Membership and leadership.
            Call::Change(request) => plain.pass(Next::Change(*request)),
            Call::Transfer { to, responder, deadline } => {
                let next = leadership.request_transfer(node, to, responder, deadline);
                plain.pass(next);
            }

            // Snapshots and backups.
            Call::Export(copies, responder) => snapshots.request_export(node, copies, responder),
            Call::Snapshot(responder) => snapshots.request(node, responder),

            // Inquiries about other servers. A probe is a message without a tracked response.
            Call::Probe(to, probe) => node.send_probe(to, MessageBody::Probe(probe.encode())),
            Call::Progress(responder) => self.request_progress(responder),
            // A query goes to all other members.
            Call::Query(query) => node.send_probes(query, |_| true),

            Call::Feature(call) => features.handle_call(plain, call, default_deadline),

            Call::Shutdown => {
                let expects_commands = commands.expects_forwarded(node);
                leadership.request_shutdown(node, expects_commands);
            }
            // `before_call` above has already woken the node.
            Call::Wake => {}
        }
    }

    /// Responds with the replication progress of all members, which only the leader knows.
    fn request_progress(&mut self, responder: Responder<ProgressResult>) {
        let node = &mut self.plain.node;
        if node.core.can_serve() {
            responder.respond_locally(Ok(self.features.progress(&self.plain)));
        } else {
            let deadline = node.now + node.env.config.election_timeout;
            node.call_leader(RequestBody::Progress, progress_result, responder, deadline);
        }
    }

    /// Appends commands if this server leads and its log ends at `last`, and responds with the new
    /// end. Otherwise, drops the responder.
    ///
    /// The commands bypass the queue, in which other commands could come first, and which forwards
    /// its commands to the next leader.
    fn append_after(&mut self, last: u64, commands: Vec<Bytes>, responder: Responder<u64>) {
        let Plain { node, log, .. } = &self.plain;
        if node.core.last().index != last {
            return;
        }

        let can_append = node.core.can_propose() && !node.core.awaits_batches() && !log.is_full();
        if !can_append || self.features.check_commands(&self.plain, None).is_err() {
            return;
        }

        let node = &mut self.plain.node;
        let positions = node.core.handle_commands(None, EntryKind::Application, commands);
        if positions.is_some() {
            responder.respond_locally(node.core.last().index);
        }
    }

    /// Passes the result of work outside the event loop to the components that wait for it.
    pub(super) fn handle_job(&mut self, job: JobDone) {
        let Self { plain, features } = self;
        features.wake_up(plain);

        let Plain { node, applying, commands, snapshots, .. } = plain;
        match job {
            // The state machine.
            JobDone::Applied(entries) => self.handle_applied(entries),
            JobDone::ApplierIdle => applying.finished(),
            // The entries to apply were compacted before the state machine could read them.
            JobDone::Compacted(error) => {
                applying.entries_compacted(node, error);
                features.apply_cancelled();
                commands.own.discard_responses();
            }

            // Saving and sending the state.
            JobDone::SnapshotTaken(result) => match features.unless_first_snapshot(plain, result) {
                Some(Ok(taken)) => plain.snapshots.taken(&mut plain.node, taken),
                Some(Err(error)) => plain.snapshots.not_taken(&mut plain.node, error),
                None => {}
            },
            // A checkpoint must wait until the database has fsynced its last change.
            JobDone::NotSynced { synced, last_change } => {
                snapshots.not_synced(node, synced, last_change);
            }
            JobDone::StateTested(result) => snapshots.state_tested(node, result),
            JobDone::Exported(captures) => {
                if let Some((to, captures)) = snapshots.exported(node, captures) {
                    features.offer_captured(plain, to, captures);
                }
            }
            JobDone::SnapshotSent { peer, number, arrived } => {
                features.snapshot_sent(node, peer, arrived);
                snapshots.sent(node, peer, number, arrived);
            }

            // Loading a snapshot of the leader.
            JobDone::Restored { log_id, kind, cost } => self.handle_restored(log_id, kind, cost),
            JobDone::NotRestored(meta, error) => {
                applying.restore_failed(meta);
                snapshots.restore_failed(node, &error);
            }

            JobDone::Fetched(fetch, entries) => LogWriter::entries_fetched(node, fetch, entries),
            JobDone::Feature(result) => features.handle_result(plain, result),

            // A task has ended without a result, or with an error that stops the node.
            JobDone::Ended => {}
            JobDone::Failed(reason) => node.shutdown.fail(reason),
        }
    }

    /// Records that the state machine has applied entries, and completes the reads that waited.
    fn handle_applied(&mut self, mut entries: AppliedEntries) {
        let Self { plain, features } = self;
        plain.applying.entries_applied(&mut plain.node, &entries);
        plain.snapshots.applied(entries.cost);
        features.applied(plain, &mut entries);

        let Plain { node, commands, .. } = plain;
        commands.own.applied(node.core.applied().index, entries.responses, &node.shared);
        plain.send_confirmed();
    }

    /// Records that the state machine has loaded a snapshot, and completes the reads that waited.
    fn handle_restored(&mut self, log_id: LogId, kind: SnapshotKind, cost: Cost) {
        let Plain { node, applying, commands, snapshots, .. } = &mut self.plain;
        applying.restored(node, log_id);
        self.features.snapshot_loaded(node);
        // Responses to commands in the snapshot are not available.
        commands.own.skip_to(log_id.index, log_id.index);
        snapshots.restored(node, log_id, kind, cost);

        self.plain.send_confirmed();
    }

    /// Handles a write to the log that is durable.
    pub(super) fn handle_written(&mut self, write: Write) {
        let Self { plain, features } = self;
        features.log_written(plain);

        match write {
            // The log has got its beginning, for example when this server has joined a cluster.
            Write::Initialization => features.first_written(plain),
            // The Raft core has requested this write.
            Write::Job(job) => {
                if job.installs.is_some() {
                    // A snapshot of the leader has replaced the log.
                    plain.node.core.handle_installed(job.number);
                    plain.restore_newest_snapshot();
                } else {
                    plain.node.core.handle_persisted(job.number);
                }

                // Votes and acknowledgements may only be sent now that the write is durable.
                for message in job.then_send {
                    plain.node.send(message);
                }
            }
            // An empty write, which only lets the store manage its disk space.
            Write::SpaceCheck => {}
        }
    }
}
