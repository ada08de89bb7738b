//! The task that owns the state machine. It executes one operation at a time, and responds to the
//! callers.

use std::future::poll_fn;
use std::io;
use std::iter::{self, Peekable};
use std::ops::Range;
use std::pin::pin;
use std::slice;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::lock;

use super::advice::advice;
use super::call_times::{CallTimes, timed};
use super::disk_failure::{disk_failed, is_disk_failure};
use super::state_test::StateTests;
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::limits::Limits;
use crate::common::position::{EntryIndex, Positions};
use crate::core::ApplyJob;
use crate::driver::internal_entry::{EFFECTIVE, InternalEntry};
use crate::driver::jobs::{call_application, caught, spawn_job};
use crate::driver::messages::{
    AppliedEntries, ApplyTask, Cost, JobDone, Responder, SaveError, SnapshotKind, TakenSnapshot,
};
use crate::driver::recent_responses::RecentResponses;
use crate::driver::sessions::table::SessionTable;
use crate::driver::shared::SharedNode;
use crate::driver::shared::mailbox::Mailbox;
use crate::driver::snapshots::save::{
    Checkpoint, prune, read_sessions, restore_cost, write_snapshot,
};
use crate::error::StopReason;
use crate::membership::Membership;
use crate::results::operations::{Applied, ProposeError};
use crate::runtime::Runtime;
use crate::state::batch::Batch;
use crate::state::machine::{Command, LocalFailure, Snapshot, StateMachine};
use crate::state::sessions::{CommandId, decode_command};
use crate::state::time::LogTime;
use crate::storage::{
    Entry, EntryKind, LogReader, SnapshotMeta, SnapshotStore, StorageError, copy_if_short,
};

pub(crate) struct Applier {
    /// A check of an uploaded state locks it, while this task applies internal entries.
    pub(crate) machine: Arc<lock::Mutex<Box<dyn StateMachine>>>,
    /// Whether the state machine may keep the bytes of commands.
    pub(crate) keeps_commands: bool,
    pub(crate) reader: Arc<dyn LogReader>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) snapshots: Arc<dyn SnapshotStore>,
    pub(crate) shared: Arc<SharedNode>,
    pub(crate) tasks: Arc<Mailbox<ApplyTask>>,
    /// The state that is being uploaded through the log.
    pub(crate) upload: Option<Upload>,
    /// The number of the last upload that the state machine has accepted, or 0.
    pub(crate) accepted_upload: Arc<AtomicU64>,
    /// The current job has applied the end of an upload.
    pub(crate) upload_ended: bool,
    /// The last entry that this task has applied.
    pub(crate) applied: EntryIndex,
    /// The positions whose commands this task applies. A state on disk can contain the beginning of
    /// an entry, which must not be repeated.
    pub(crate) range: Range<u64>,
    /// The number of commands and other entries that the current job has applied.
    pub(crate) count: u64,
    /// What they have cost, and would cost again after a restart.
    pub(in crate::driver) cost: Cost,
    pub(crate) sessions: SessionTable,
    pub(crate) callbacks: Callbacks,
    pub(crate) database: Database,
    /// Whether equal states have equal snapshots.
    pub(crate) is_comparable: bool,
    /// A digest of the state is being computed.
    pub(crate) is_digesting: Arc<AtomicBool>,
    /// The last entry of the log when the node started. This server may already have compared its
    /// state at these entries.
    pub(crate) last_at_start: EntryIndex,
    pub(crate) call_times: CallTimes,
    pub(crate) state_tests: StateTests,
}

/// The upload whose parts the state machine's task has seen.
pub(crate) struct Upload {
    pub(crate) id: u64,
    /// The entry that has started it.
    pub(super) first: EntryIndex,
    /// The position of that entry.
    pub(super) begun_at: LogId,
    /// Captures of a database from before that entry, if the database has changed since, and no
    /// file has that state yet.
    pub(super) old_states: Arc<Mutex<Vec<Box<dyn Snapshot>>>>,
    /// The encoded sessions before this entry.
    pub(super) sessions: Bytes,
    /// Whether the state machine has begun to check the state.
    pub(super) is_checked: bool,
    /// Readers of the parts fail when this value is dropped.
    pub(super) current: Arc<()>,
}

impl Upload {
    fn new(id: u64, first: EntryIndex, begun_at: LogId, sessions: Bytes) -> Self {
        let (current, old_states) = (Arc::default(), Arc::default());
        Self { id, first, begun_at, old_states, sessions, is_checked: false, current }
    }
}

/// What the task remembers while a check of a backup uses the state machine.
#[derive(Debug, Default)]
pub(crate) struct Callbacks {
    /// The changes of which the state machine is not informed yet.
    pub(super) changes: Vec<(LogId, Membership)>,
    /// Whether the event loop knows of such changes.
    pub(super) are_deferred: bool,
    pub(super) deadline: Option<LogTime>,
    /// The deadline of the last calls of `expire`, and their number.
    pub(super) expired: (Option<LogTime>, u32),
}

/// What the task knows about a state in a database.
#[derive(Debug, Default)]
pub(crate) struct Database {
    /// The last command that the state machine has received since the start.
    pub(super) last_command: LogId,
    pub(super) has_owner: bool,
    /// Whether the state may be from before kontiki, although the state machine does not say so.
    pub(super) may_be_unreplicated: bool,
    /// A checkpoint that waits for a sync in the background. A newer one does not replace it,
    /// because the sync might never catch up with the commands.
    pub(super) pending_checkpoint: Option<(SnapshotMeta, Checkpoint)>,
}

/// Commands that are passed to the state machine together.
#[derive(Debug, Default)]
struct Group {
    commands: Vec<Command>,
    /// The commands of sessions, by their place in `commands`.
    ids: Vec<(usize, CommandId)>,
    bytes: usize,
    /// Either all commands are envelopes, or none is.
    has_envelopes: bool,
}

/// The method of the state machine that applies a group.
#[derive(Clone, Copy)]
enum Method {
    Envelopes,
    WithResponses,
    WithoutResponses,
}

impl Group {
    fn push(&mut self, log_id: LogId, data: Bytes) {
        self.bytes += data.len();
        self.commands.push(Command { log_id, data });
    }

    /// Returns whether the next command fits into this group.
    fn has_space(&self, next: &Bytes, limits: &Limits) -> bool {
        let bytes = (self.bytes + next.len()) as u64;
        self.commands.is_empty()
            || !limits.max_apply_entries.is_full(self.commands.len())
                && !limits.max_apply_bytes.is_exceeded(bytes)
    }
}

impl Applier {
    pub(crate) async fn run(mut self) -> JobDone {
        let mut taken = Vec::new();
        self.publish_time();
        self.test_state().await;
        loop {
            poll_fn(|cx| self.tasks.poll_take(cx, &mut taken)).await;
            for task in taken.drain(..) {
                let done = match task {
                    ApplyTask::Apply { job, keep_responses } => {
                        match self.apply(job, keep_responses).await {
                            Err(StopReason::Storage(error @ StorageError::Compacted { .. })) => {
                                self.shared.applying_callers.fail_all();
                                Ok(JobDone::Compacted(error))
                            }
                            done => done.map(JobDone::Applied),
                        }
                    }
                    ApplyTask::Capture(meta) => self.save(meta).await,
                    ApplyTask::CheckUpload(responder) => {
                        self.start_check(self.applied.next(), responder).await;
                        Ok(JobDone::ApplierIdle)
                    }
                    ApplyTask::Export(meta, copies) => self.export(meta, copies).await,
                    ApplyTask::ReportChanges => {
                        self.report_or_defer_changes().await.map(|()| JobDone::ApplierIdle)
                    }
                    ApplyTask::Restore(meta) => self.restore(meta).await,
                    ApplyTask::Stop => return JobDone::Ended,
                };
                self.shared.job_done(done.unwrap_or_else(JobDone::Failed));
            }
            self.test_state().await;
        }
    }

    pub(super) async fn apply(
        &mut self,
        job: ApplyJob,
        keep_responses: bool,
    ) -> Result<AppliedEntries, StopReason> {
        if !self.database.has_owner {
            self.bind_owner().await?;
        }
        let mut kept = keep_responses.then(RecentResponses::default);
        let mut next = job.missing.start;
        while next < job.missing.end {
            let missing = next.0..job.missing.end.0;
            let limit = &self.shared.limits.max_apply_read_bytes;
            let entries = match self.reader.read(missing, limit.max() as u64).await {
                Err(error) if error.is_out_of_files() && self.shared.stop_reason().is_none() => {
                    self.shared.warn_out_of_files(&error);
                    self.runtime.timer(self.runtime.now() + READ_RETRY_DELAY).await;
                    continue;
                }
                read => read?,
            };
            let Some(last) = entries.last() else {
                let (location, reason) = ("the log".into(), format!("entry {} is missing", next.0));
                return Err(StorageError::Corrupt { location, offset: 0, reason }.into());
            };
            next = EntryIndex(last.log_id().index).next();
            limit.count_if(next < job.missing.end);
            self.apply_entries(entries, job.positions, &job.memberships, &mut kept).await?;
        }
        self.apply_entries(job.entries, job.positions, &job.memberships, &mut kept).await?;
        for (_, caller) in self.shared.applying_callers.take_up_to(job.last.index) {
            caller.respond(Err(ProposeError::Superseded));
        }
        if self.upload.is_none() && !self.callbacks.changes.is_empty() {
            self.report_changes().await?;
        }
        self.applied = job.positions.entry(job.last.index);
        Ok(AppliedEntries {
            last: job.last,
            count: std::mem::take(&mut self.count),
            cost: std::mem::take(&mut self.cost),
            responses: kept,
            upload: self.current_upload(),
            has_upload_ended: std::mem::take(&mut self.upload_ended),
            time_step: self.sessions.step(),
            time_to_deadline: self.time_to_deadline()?,
        })
    }

    async fn apply_entries(
        &mut self,
        entries: Vec<Entry>,
        positions: Positions,
        memberships: &[Membership],
        kept: &mut Option<RecentResponses>,
    ) -> Result<(), StopReason> {
        let mut group = Group::default();
        for entry in entries {
            let log_id = positions.of_id(entry.log_id());
            let mut commands = 1;
            match entry.kind {
                EntryKind::Application | EntryKind::Session => {
                    let command = iter::once((log_id, entry.data));
                    self.add_commands(entry.kind, command, &mut group, kept).await?;
                }
                EntryKind::System => match Batch::of(&entry, positions) {
                    Some(batch) => {
                        commands = batch.len() as u64;
                        self.add_batch(batch, log_id, &mut group, kept).await?;
                    }
                    None => {
                        self.apply_group(std::mem::take(&mut group), kept).await?;
                        let began = self.runtime.now();
                        let response = self.apply_internal(&entry, log_id).await?;
                        // These entries contain whole backups, and let deadlines expire.
                        let time = self.runtime.now().saturating_duration_since(began);
                        self.cost.add(Cost { bytes: entry.data.len() as u64, time });
                        self.respond(&[log_id], vec![response], kept);
                    }
                },
                EntryKind::Change => {
                    if let Some(new) = memberships.iter().find(|new| new.index() == log_id.index) {
                        self.apply_group(std::mem::take(&mut group), kept).await?;
                        self.membership_changed(log_id, new).await?;
                    }
                }
                // Envelopes are always in batches.
                EntryKind::Empty | EntryKind::Envelope | EntryKind::SessionEnvelope => {}
            }
            if self.range.contains(&log_id.index) {
                self.count += commands;
            }
        }
        self.apply_group(group, kept).await
    }

    /// Adds the commands of an entry. The last one has the position `last`.
    async fn add_batch(
        &mut self,
        batch: Batch,
        last: LogId,
        group: &mut Group,
        kept: &mut Option<RecentResponses>,
    ) -> Result<(), StopReason> {
        // Every command ends an upload, also if a recovery has dropped it.
        self.upload = None;
        group.commands.reserve(batch.len());
        let (kind, later) = (batch.kind, (0..batch.len() as u64).rev());
        let keeps_commands = self.keeps_commands;
        let commands = later.zip(batch.into_commands()).filter_map(|(later, command)| {
            let command = if keeps_commands { copy_if_short(command?) } else { command? };
            Some((LogId { index: last.index - later, ..last }, command))
        });
        self.add_commands(kind, commands, group, kept).await
    }

    /// Adds commands to those that are applied next, and applies full groups.
    async fn add_commands(
        &mut self,
        kind: EntryKind,
        commands: impl Iterator<Item = (LogId, Bytes)> + Send,
        group: &mut Group,
        kept: &mut Option<RecentResponses>,
    ) -> Result<(), StopReason> {
        if group.has_envelopes != kind.is_envelope() {
            self.apply_group(std::mem::take(group), kept).await?;
        }
        let mut commands = commands.peekable();
        while commands.peek().is_some() {
            group.has_envelopes = kind.is_envelope();
            match self.fill(group, kind, &mut commands) {
                Some((id, log_id)) => self.respond_again(id, log_id, group, kept).await?,
                None if commands.peek().is_some() => {
                    self.apply_group(std::mem::take(group), kept).await?;
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Adds commands to `group` while it has space. If the session of one has applied it before,
    /// returns its id and its position instead.
    fn fill(
        &mut self,
        group: &mut Group,
        kind: EntryKind,
        commands: &mut Peekable<impl Iterator<Item = (LogId, Bytes)>>,
    ) -> Option<(CommandId, LogId)> {
        let shared = Arc::clone(&self.shared);
        let has_space = |group: &Group, next: &Bytes| group.has_space(next, &shared.limits);
        while let Some((log_id, data)) = commands.next_if(|(_, next)| has_space(group, next)) {
            if !self.range.contains(&log_id.index) {
                continue;
            }
            if !kind.has_command_id() {
                group.push(log_id, data);
                continue;
            }
            // An invalid command has no effect on any server.
            let Ok((id, command)) = decode_command(data) else { continue };
            if !self.sessions.accept(id) {
                return Some((id, log_id));
            }
            group.ids.push((group.commands.len(), id));
            group.push(log_id, command);
        }
        None
    }

    /// Responds to a command that its session has applied before, perhaps in this group.
    async fn respond_again(
        &mut self,
        id: CommandId,
        log_id: LogId,
        group: &mut Group,
        kept: &mut Option<RecentResponses>,
    ) -> Result<(), StopReason> {
        self.apply_group(std::mem::take(group), kept).await?;
        self.respond(&[log_id], vec![self.sessions.response_to(id)], kept);
        Ok(())
    }

    async fn apply_group(
        &mut self,
        group: Group,
        kept: &mut Option<RecentResponses>,
    ) -> Result<(), StopReason> {
        let Group { commands, ids, bytes, has_envelopes } = group;
        if commands.is_empty() {
            return Ok(());
        }
        // This also ends a check of the uploaded state, which uses the state machine.
        self.upload = None;
        if !self.callbacks.changes.is_empty() {
            self.report_changes().await?;
        }
        self.state_tests.applied(commands.len());
        self.cost.bytes += bytes as u64;
        let log_ids: Vec<LogId> = commands.iter().map(|command| command.log_id).collect();
        self.database.last_command = log_ids[log_ids.len() - 1];
        // All callers of these commands are known, unless the responses are kept for later ones.
        let last = log_ids.last().map_or(0, |last| last.index);
        let needs_responses =
            kept.is_some() || !ids.is_empty() || self.shared.applying_callers.has_up_to(last);
        let method = match (has_envelopes, needs_responses) {
            (true, _) => Method::Envelopes,
            (false, true) => Method::WithResponses,
            (false, false) => Method::WithoutResponses,
        };
        let responses = self.call_machine(commands, &log_ids, method).await?;
        let Some(mut responses) = responses else { return Ok(()) };
        for (at, id) in ids {
            responses[at] = self.sessions.store(id, &responses[at]);
        }
        self.respond(&log_ids, responses, kept);
        Ok(())
    }

    /// Applies the internal entry at the position `at`, and returns the response: 1 if the entry of
    /// an upload had an effect.
    async fn apply_internal(&mut self, entry: &Entry, at: LogId) -> Result<Bytes, StopReason> {
        let index = EntryIndex(entry.log_id().index);
        match InternalEntry::decode(entry.payload().clone()) {
            Some(InternalEntry::Begin { upload }) => {
                // The deadline is unavailable during the check.
                self.time_to_deadline()?;
                self.upload = Some(Upload::new(upload, index, at, self.sessions.encode()));
            }
            Some(InternalEntry::Part { upload, data }) if self.is_uploading(upload) => {
                if let Some(current) = self.upload.as_mut().filter(|_| !data.is_empty()) {
                    // A check that another restoration has requested did not see this part.
                    current.is_checked = false;
                }
                return Ok(EFFECTIVE);
            }
            Some(InternalEntry::Part { .. }) => {}
            Some(InternalEntry::Replace { upload }) => {
                self.upload_ended = true;
                if let Some(upload) = self.upload.take_if(|current| current.id == upload) {
                    self.report_changes().await?;
                    self.replace_state(upload, index, at).await?;
                    self.bind_owner().await?;
                    return Ok(EFFECTIVE);
                }
            }
            Some(InternalEntry::Check { upload }) if self.is_uploading(upload) => {
                let is_checked = self.upload.as_ref().is_some_and(|current| current.is_checked);
                if !is_checked && index > self.last_at_start {
                    self.start_check(index, Responder::None).await;
                }
                return Ok(EFFECTIVE);
            }
            Some(InternalEntry::Check { .. }) => {}
            Some(InternalEntry::Cancel { upload }) => {
                self.upload.take_if(|current| upload.is_none_or(|upload| current.id == upload));
            }
            Some(InternalEntry::AdvanceStateTime { step, may_expire }) => {
                self.sessions.state_time += step;
                if may_expire {
                    self.expire(at).await?;
                }
            }
            Some(InternalEntry::AdvanceTime { step }) => self.sessions.advance(step),
            Some(InternalEntry::RegisterSession { session, limits }) => {
                self.sessions.register(session, limits);
            }
            Some(InternalEntry::CompareStates)
                if index <= self.last_at_start || !self.is_comparable => {}
            Some(InternalEntry::CompareStates) => {
                self.report_changes().await?;
                self.start_digest(at.index).await;
            }
            Some(InternalEntry::ReportState { server, at, digest }) => {
                self.shared.job_done(JobDone::StateReported { server, at, digest });
            }
            None => {}
        }
        Ok(Bytes::new())
    }

    /// Returns the number and the first entry of the upload whose parts have been applied.
    pub(crate) fn current_upload(&self) -> Option<(u64, EntryIndex)> {
        self.upload.as_ref().map(|upload| (upload.id, upload.first))
    }

    fn is_uploading(&self, upload: u64) -> bool {
        self.upload.as_ref().is_some_and(|current| current.id == upload)
    }

    /// Lets the state machine apply commands. Returns the responses if they are needed. If this
    /// fails, the reason names the command.
    async fn call_machine(
        &mut self,
        commands: Vec<Command>,
        log_ids: &[LogId],
        method: Method,
    ) -> Result<Option<Vec<Bytes>>, StopReason> {
        let mut machine = self.machine.lock().await;
        let (runtime, applying) = (&self.runtime, &self.shared.applying);
        let first = log_ids.first().copied().unwrap_or_default();
        let apply = async {
            match method {
                Method::Envelopes => machine.apply_envelopes(commands).await.map(Some),
                Method::WithResponses => machine.apply(commands).await.map(Some),
                Method::WithoutResponses => {
                    machine.apply_without_responses(commands).await.map(|()| None)
                }
            }
        };
        applying.set_time(Some(self.sessions.state_time));
        let (result, time) = timed(&**runtime, pin!(caught(applying.run(first, apply)))).await;
        drop(machine);
        let (last_started, is_exact) = applying.end();
        self.cost.time += time.total;
        self.call_times.applied(time, log_ids, &self.shared);
        let is_exact = is_exact || log_ids.len() == 1;
        let failed = if is_exact { slice::from_ref(&last_started) } else { log_ids };
        let problem = match result {
            Ok(Ok(Some(responses))) if responses.len() != log_ids.len() => {
                let reason =
                    format!("{} commands, but {} responses", log_ids.len(), responses.len());
                return Err(StopReason::StateMachine(reason.into()));
            }
            Ok(Ok(responses)) => return Ok(responses),
            Ok(Err(error)) if error.is::<LocalFailure>() => {
                // Other servers may have applied the command, so its outcome is unknown.
                return Err(StopReason::StateMachine(
                    format!("{} failed: {error}", name(failed)).into(),
                ));
            }
            Ok(Err(error)) if is_disk_failure(&*error) => {
                // The outcome of all commands is unknown to their callers.
                return Err(disk_failed(&format!("{} failed: {}", name(failed), Chain(&*error))));
            }
            Ok(Err(error)) => format!("failed: {}", Chain(&*error)),
            Err(panic) => format!("panicked: {panic}"),
        };
        Err(self.command_failed(failed, &problem))
    }

    /// Responds to the callers of the commands that were passed to the state machine together.
    /// Returns the reason for the stop. One of the commands in `failed` has caused it.
    fn command_failed(&self, failed: &[LogId], problem: &str) -> StopReason {
        let reason: Arc<str> = format!("{} {problem}", name(failed)).into();
        let last = failed.last().map_or(0, |last| last.index);
        for (log_id, caller) in self.shared.applying_callers.take_up_to(last) {
            caller.respond(Err(match failed.contains(&log_id) {
                true => ProposeError::StateMachine { log_id, reason: Arc::clone(&reason) },
                false => ProposeError::Unknown,
            }));
        }
        let own = self.shared.with_config(|config| config.application_version);
        let advice = self.shared.with_state(|it| advice(failed, it.id, own, &it.membership));
        StopReason::StateMachine(format!("{reason}; {advice}").into())
    }

    /// Responds to the callers of these entries and of all earlier ones. Adds the responses to
    /// `kept`, if there may be further callers.
    fn respond(
        &self,
        log_ids: &[LogId],
        mut responses: Vec<Bytes>,
        kept: &mut Option<RecentResponses>,
    ) {
        let last = log_ids.last().map_or(0, |position| position.index);
        let mut at = 0;
        for (position, caller) in self.shared.applying_callers.take_up_to(last) {
            at += log_ids[at..].iter().take_while(|log_id| log_id.index < position.index).count();
            let response = responses.get_mut(at).filter(|_| log_ids[at] == position);
            let response = response.map(|response| match kept {
                // The first clone allocates memory, and most callers are on other servers.
                Some(_) => response.clone(),
                None => std::mem::take(response),
            });
            let applied = response.map(|response| Applied { log_id: position, response });
            caller.respond(applied.ok_or(ProposeError::Superseded));
        }
        if let Some(kept) = kept {
            for (log_id, response) in log_ids.iter().zip(responses) {
                kept.push(*log_id, response, &self.shared.limits, self.shared.max_response_bytes);
            }
        }
    }

    /// Starts to write a snapshot.
    pub(super) async fn capture(&mut self, meta: SnapshotMeta) -> JobDone {
        let began = self.runtime.now();
        let state = match self.capture_machine().await {
            Ok(state) => state,
            Err(reason) => {
                self.shared.job_done(JobDone::SnapshotTaken(Err(SaveError::State(reason))));
                return JobDone::ApplierIdle;
            }
        };
        let sessions = self.sessions.encode();
        let (snapshots, shared) = (Arc::clone(&self.snapshots), Arc::clone(&self.shared));
        spawn_job(&*self.runtime, &self.shared, async move {
            let written =
                write_snapshot(&*snapshots, &shared, meta, sessions, state, SnapshotKind::State)
                    .await;
            let time = shared.now().saturating_duration_since(began);
            let with_time =
                |it: TakenSnapshot| TakenSnapshot { cost: Cost { time, ..it.cost }, ..it };
            JobDone::SnapshotTaken(written.map(with_time))
        });
        JobDone::ApplierIdle
    }

    /// Starts a test of the state if one is due.
    async fn test_state(&mut self) {
        // A check of an uploaded state uses the state machine, and this task must not wait for it.
        if self.state_tests.is_due()
            && self.upload.is_none()
            && self.shared.takes_snapshots()
            && let Some(decoder) = self.shared.snapshot_decoder()
        {
            let state = self.capture_machine().await;
            self.state_tests.start(state, decoder, &*self.runtime, &self.shared);
        }
    }

    /// Captures the state of the state machine. Returns the reason if this fails.
    pub(super) async fn capture_machine(&mut self) -> Result<Box<dyn Snapshot>, String> {
        let mut machine = self.machine.lock().await;
        let capture = self.shared.stragglers.track(caught(machine.snapshot()));
        let (captured, time) = timed(&*self.runtime, pin!(capture)).await;
        drop(machine);
        self.call_times.captured(time.total, &self.shared);
        let captured = captured.map_err(|panic| format!("capturing it panicked: {panic}"))?;
        captured.map_err(|error| Chain(&*error).to_string())
    }

    async fn restore(&mut self, meta: SnapshotMeta) -> Result<JobDone, StopReason> {
        let began = self.runtime.now();
        self.warn_before_first_restore().await;
        let mut reader = match self.snapshots.open(&meta, 0).await {
            Err(error) if is_transient(&error) => return Ok(JobDone::NotRestored(meta, error)),
            opened => opened?,
        };
        let sessions = read_sessions(&mut reader).await;
        self.sessions = sessions.map_err(StorageError::io("reading a snapshot"))?;
        (self.upload, self.callbacks) = Default::default();
        self.publish_time();
        self.state_tests.restored(meta.size_bytes);
        let restored = call_application(self.machine.lock().await.restore(&meta, reader)).await;
        restored.map_err(|error| {
            let problem = Chain(&*error).to_string();
            match is_disk_failure(&*error) {
                true => disk_failed(&problem),
                false => StopReason::StateMachine(problem.into()),
            }
        })?;
        let time = self.runtime.now().saturating_duration_since(began);
        let cost = restore_cost(&meta, &self.sessions, time);
        let kind = self.finish_restore().await?;
        // The log begins here now, so older snapshots are useless.
        prune(&*self.snapshots, &self.shared, meta.log_id, 1).await;
        Ok(JobDone::Restored { log_id: meta.log_id, kind, cost })
    }
}

/// Names the commands of which one has failed.
fn name(failed: &[LogId]) -> String {
    match failed {
        [first, .., last] => format!("one of the commands {first} to {last}"),
        _ => format!("the command {}", failed.first().copied().unwrap_or_default()),
    }
}

/// The delay before the next attempt to read the log after file descriptors ran out.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns whether opening a snapshot may succeed later, for example when descriptors are available
/// again.
fn is_transient(error: &StorageError) -> bool {
    matches!(error, StorageError::Io { source, .. } if source.kind() != io::ErrorKind::NotFound)
}
