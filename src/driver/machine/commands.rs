//! Collects commands, passes them to the state machine, and responds to their callers.

use std::iter::Peekable;
use std::pin::pin;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;

use super::advice::advice;
use super::applier::Applier;
use super::call_times::timed;
use super::disk_failure::{disk_failed, is_disk_failure};
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::limits::Limits;
use crate::driver::jobs::caught;
use crate::driver::recent_responses::RecentResponses;
use crate::error::StopReason;
use crate::results::operations::{Applied, ProposeError};
use crate::state::batch::Batch;
use crate::state::machine::{Command, LocalFailure};
use crate::state::sessions::{CommandId, decode_command};
use crate::storage::{EntryKind, copy_if_short};

/// Commands that are passed to the state machine together.
#[derive(Debug, Default)]
pub(super) struct Group {
    commands: Vec<Command>,
    /// The commands of sessions, by their place in `commands`.
    ids: Vec<(usize, CommandId)>,
    bytes: usize,
    /// Either all commands are envelopes, or none is.
    has_envelopes: bool,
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

/// The method of the state machine that applies a group.
#[derive(Clone, Copy)]
enum Method {
    Envelopes,
    WithResponses,
    WithoutResponses,
}

impl Applier {
    /// Adds the commands of an entry. The last one has the position `last`.
    pub(super) async fn add_batch(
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
    pub(super) async fn add_commands(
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

    pub(super) async fn apply_group(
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
    pub(super) fn respond(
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
}

/// Names the commands of which one has failed.
fn name(failed: &[LogId]) -> String {
    match failed {
        [first, .., last] => format!("one of the commands {first} to {last}"),
        _ => format!("the command {}", failed.first().copied().unwrap_or_default()),
    }
}
