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
use super::recent_responses::RecentResponses;
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::limits::Limits;
use crate::driver::jobs::caught;
use crate::error::StopReason;
use crate::results::operations::{Applied, ProposeError};
use crate::state::batch::Batch;
use crate::state::machine::{BoxError, Command, LocalFailure};
use crate::state::sessions::{CommandId, decode_command};
use crate::storage::{EntryKind, copy_if_short};

/// Commands that are passed to the state machine together.
#[derive(Debug, Default)]
pub(super) struct CommandBuffer {
    commands: Vec<Command>,
    /// The ids of the commands that belong to a session, with their index in `commands`.
    command_ids: Vec<(usize, CommandId)>,
    bytes: usize,
    /// Either all commands are envelopes, or none is.
    has_envelopes: bool,
}

impl CommandBuffer {
    fn push(&mut self, log_id: LogId, data: Bytes) {
        self.bytes += data.len();
        self.commands.push(Command { log_id, data });
    }

    /// Returns whether the next command fits. The first command always does.
    fn has_space(&self, next: &Bytes, limits: &Limits) -> bool {
        if self.commands.is_empty() {
            return true;
        }
        let bytes = (self.bytes + next.len()) as u64;
        !limits.max_apply_entries.is_full(self.commands.len())
            && !limits.max_apply_bytes.is_exceeded(bytes)
    }
}

/// The reason why [`Applier::fill`] has stopped.
enum FillEnd {
    BufferFull,
    NoMoreCommands,
    /// The sessions have rejected a command, usually because it was applied before.
    Rejected {
        id: CommandId,
        position: LogId,
    },
}

/// The method of the state machine that applies commands.
#[derive(Clone, Copy)]
enum Method {
    Envelopes,
    WithResponses,
    WithoutResponses,
}

impl Applier {
    /// Adds the commands of a batch, which is one log entry with several commands, to `buffer`.
    /// Each command has its own position. The positions are consecutive and end at `last`.
    pub(super) async fn add_batch(
        &mut self,
        batch: Batch,
        last: LogId,
        buffer: &mut CommandBuffer,
        kept_responses: &mut Option<RecentResponses>,
    ) -> Result<(), StopReason> {
        self.before_batch();
        buffer.commands.reserve(batch.len());

        let kind = batch.kind;
        let keeps_commands = self.machine.keeps_commands();
        let distances_to_last = (0..batch.len() as u64).rev();
        let numbered_commands = distances_to_last.zip(batch.into_commands());
        let commands = numbered_commands.filter_map(|(distance, command)| {
            // A command that disaster recovery has dropped is `None`, but keeps its position.
            let mut command = command?;
            if keeps_commands {
                // A slice that the state machine retains would keep the whole entry in memory.
                command = copy_if_short(command);
            }
            Some((LogId { index: last.index - distance, ..last }, command))
        });
        self.add_commands(kind, commands, buffer, kept_responses).await
    }

    /// Adds commands to `buffer`, and flushes it to the state machine whenever it is full.
    pub(super) async fn add_commands(
        &mut self,
        kind: EntryKind,
        commands: impl Iterator<Item = (LogId, Bytes)> + Send,
        buffer: &mut CommandBuffer,
        kept_responses: &mut Option<RecentResponses>,
    ) -> Result<(), StopReason> {
        // An envelope is a command with values that its proposer has added, such as a timestamp.
        // Envelopes have their own method in the state machine, so a buffer holds only one kind.
        if buffer.has_envelopes != kind.is_envelope() {
            self.flush(buffer, kept_responses).await?;
        }

        let mut commands = commands.peekable();
        while commands.peek().is_some() {
            // Set this in each iteration, because a flush resets the buffer.
            buffer.has_envelopes = kind.is_envelope();
            match self.fill(buffer, kind, &mut commands) {
                FillEnd::BufferFull => self.flush(buffer, kept_responses).await?,
                FillEnd::NoMoreCommands => break,
                FillEnd::Rejected { id, position } => {
                    // The client session has rejected the command, usually as a duplicate. A
                    // duplicate gets the response of the original, which may still be in the
                    // buffer.
                    self.flush(buffer, kept_responses).await?;
                    let response = self.sessions.response_to(id);
                    self.respond(&[position], vec![response], kept_responses);
                }
            }
        }
        Ok(())
    }

    /// Moves commands to `buffer`, and returns why it has stopped: the buffer is full, no command
    /// is left, or a client session has rejected a command, usually as a duplicate.
    fn fill(
        &mut self,
        buffer: &mut CommandBuffer,
        kind: EntryKind,
        commands: &mut Peekable<impl Iterator<Item = (LogId, Bytes)>>,
    ) -> FillEnd {
        let limits = &self.node.shared.limits;
        while let Some((position, data)) =
            commands.next_if(|(_, data)| buffer.has_space(data, limits))
        {
            // Each command of an entry has its own position. After a restart, a state on disk may
            // already contain the first few of them.
            if !self.progress.should_apply(position) {
                continue;
            }
            if !kind.has_command_id() {
                buffer.push(position, data);
                continue;
            }

            // The command belongs to a session, which accepts each id only once. An invalid command
            // has no effect on any server.
            let Ok((id, command)) = decode_command(data) else { continue };
            let is_accepted = self.sessions.accept(id);
            if !is_accepted {
                // The command still needs a response, for which the buffer must be flushed first.
                return FillEnd::Rejected { id, position };
            }
            // Remember the id, under which `flush` stores this command's response for retries.
            let index_in_buffer = buffer.commands.len();
            buffer.command_ids.push((index_in_buffer, id));
            buffer.push(position, command);
        }

        if commands.peek().is_some() { FillEnd::BufferFull } else { FillEnd::NoMoreCommands }
    }

    /// Applies the commands in `buffer`, responds to their callers, and leaves the buffer empty.
    /// If given, `kept_responses` collects the responses for callers that are not identified yet.
    pub(super) async fn flush(
        &mut self,
        buffer: &mut CommandBuffer,
        kept_responses: &mut Option<RecentResponses>,
    ) -> Result<(), StopReason> {
        let CommandBuffer { commands, command_ids, bytes, has_envelopes } = std::mem::take(buffer);
        let Some(last_position) = commands.last().map(|command| command.log_id) else {
            return Ok(());
        };

        self.before_commands(commands.len()).await?;

        // Record the work, on which the next snapshot and the next checkpoint depend.
        self.progress.add_bytes(bytes);
        self.database.last_command = last_position;

        let stores_responses = kept_responses.is_some() || !command_ids.is_empty();
        let method = self.choose_method(has_envelopes, stores_responses, last_position);

        let positions: Vec<LogId> = commands.iter().map(|command| command.log_id).collect();
        let responses = self.call_machine(commands, &positions, method).await?;
        let Some(mut responses) = responses else {
            // The chosen method produces no responses, because none are needed.
            return Ok(());
        };

        // A client session stores each response for retries. The caller receives the response in
        // that stored encoding, exactly as a retry would.
        for (index, id) in command_ids {
            responses[index] = self.sessions.store(id, &responses[index]);
        }
        self.respond(&positions, responses, kept_responses);
        Ok(())
    }

    /// Chooses the method of the state machine for the commands up to `last`. The state machine
    /// need not produce responses that are neither stored nor awaited by a caller.
    fn choose_method(&self, has_envelopes: bool, stores_responses: bool, last: LogId) -> Method {
        let needs_responses =
            stores_responses || self.node.shared.applying_callers.has_up_to(last.index);
        if has_envelopes {
            // Commands with values from their proposer, such as a timestamp, always get responses.
            Method::Envelopes
        } else if needs_responses {
            Method::WithResponses
        } else {
            Method::WithoutResponses
        }
    }

    /// Lets the state machine apply the commands at `positions`. Returns one response for each, or
    /// `None` if `method` produces none. After a failure, the reason names the command.
    async fn call_machine(
        &mut self,
        commands: Vec<Command>,
        positions: &[LogId],
        method: Method,
    ) -> Result<Option<Vec<Bytes>>, StopReason> {
        let mut machine = self.machine.lock().await;
        let apply = async {
            match method {
                Method::Envelopes => machine.apply_envelopes(commands).await.map(Some),
                Method::WithResponses => machine.apply(commands).await.map(Some),
                Method::WithoutResponses => {
                    machine.apply_without_responses(commands).await.map(|()| None)
                }
            }
        };

        // `tracker` records which command is in progress, and holds the replicated clock for it.
        let tracker = &self.node.shared.applying;
        let first_position = positions.first().copied().unwrap_or_default();
        tracker.set_time(Some(self.sessions.state_time));

        // `timed` measures the call, and `caught` turns a panic into the outer error of `result`.
        // The inner error comes from the state machine.
        let (result, call_time) =
            timed(&*self.node.runtime, pin!(caught(tracker.run(first_position, apply)))).await;
        drop(machine);
        let ended = tracker.end();

        self.progress.add_call(positions.len(), call_time.total);
        self.call_times.applied(call_time, positions, &self.node.shared);

        // A failure is blamed on the command in progress if that is known, or else on all of them.
        let is_command_known = ended.tracks_each_command || positions.len() == 1;
        let suspects =
            if is_command_known { slice::from_ref(&ended.last_started) } else { positions };
        let responses = match result {
            Ok(Ok(responses)) => responses,
            Ok(Err(error)) => return Err(self.handle_machine_error(suspects, &error)),
            Err(panic) => return Err(self.command_failed(suspects, &format!("panicked: {panic}"))),
        };

        if let Some(responses) = &responses {
            check_response_count(positions.len(), responses.len())?;
        }
        Ok(responses)
    }

    /// Handles an error of the state machine at one of the commands in `suspects`. Returns the
    /// reason for the stop.
    fn handle_machine_error(&self, suspects: &[LogId], error: &BoxError) -> StopReason {
        // After a failure of this server or its disk, other servers may still apply the commands.
        // Their outcome is unknown, so the callers are not told that they have failed.
        if error.is::<LocalFailure>() {
            let problem = format!("{} failed: {error}", describe(suspects));
            return StopReason::StateMachine(problem.into());
        }
        if is_disk_failure(&**error) {
            return disk_failed(&format!("{} failed: {}", describe(suspects), Chain(&**error)));
        }

        self.command_failed(suspects, &format!("failed: {}", Chain(&**error)))
    }

    /// Fails the callers of the commands up to the last of `suspects`, one of which the state
    /// machine cannot apply. Returns the reason for the stop.
    fn command_failed(&self, suspects: &[LogId], problem: &str) -> StopReason {
        let shared = &self.node.shared;
        let reason: Arc<str> = format!("{} {problem}", describe(suspects)).into();

        let last = suspects.last().map_or(0, |position| position.index);
        for (log_id, caller) in shared.applying_callers.take_up_to(last) {
            let error = if suspects.contains(&log_id) {
                ProposeError::StateMachine { log_id, reason: Arc::clone(&reason) }
            } else {
                ProposeError::Unknown
            };
            caller.respond(Err(error));
        }

        let version = shared.with_config(|config| config.application_version);
        let advice =
            shared.with_state(|state| advice(suspects, state.id, version, &state.membership));
        StopReason::StateMachine(format!("{reason}; {advice}").into())
    }

    /// Passes the responses to commands to their callers, unless the fence forbids this server to
    /// show its state. The other servers have applied the commands, with unknown results.
    fn respond(
        &self,
        positions: &[LogId],
        responses: Vec<Bytes>,
        kept_responses: &mut Option<RecentResponses>,
    ) {
        let shared = &self.node.shared;
        if !shared.fence.is_closed() {
            return self.respond_to_callers(positions, responses, kept_responses);
        }

        // Without any kept responses, later callers get an unknown outcome too.
        *kept_responses = None;
        let last_index = positions.last().map_or(0, |position| position.index);
        for (_, caller) in shared.applying_callers.take_up_to(last_index) {
            caller.respond(Err(ProposeError::Unknown));
        }
    }

    /// Responds to the callers that wait for log positions up to the last of `positions`.
    /// `responses` has one item for each position.
    ///
    /// The responses are also added to `kept_responses`, if given. It serves the callers of
    /// forwarded commands whose positions the leader has not reported yet.
    pub(super) fn respond_to_callers(
        &self,
        positions: &[LogId],
        mut responses: Vec<Bytes>,
        kept_responses: &mut Option<RecentResponses>,
    ) {
        let shared = &self.node.shared;
        let last_index = positions.last().map_or(0, |position| position.index);

        // Both the callers and the positions are sorted, so one pass matches them.
        let mut cursor = 0;
        for (log_id, caller) in shared.applying_callers.take_up_to(last_index) {
            while positions.get(cursor).is_some_and(|position| position.index < log_id.index) {
                cursor += 1;
            }
            if positions.get(cursor) != Some(&log_id) {
                // Another entry has taken the position of the caller's command.
                caller.respond(Err(ProposeError::Superseded));
                continue;
            }

            // The first clone of a response allocates memory, so clone it only if it is kept.
            let response = match kept_responses {
                Some(_) => responses[cursor].clone(),
                None => std::mem::take(&mut responses[cursor]),
            };
            caller.respond(Ok(Applied { log_id, response }));
        }

        if let Some(kept_responses) = kept_responses {
            for (position, response) in positions.iter().zip(responses) {
                kept_responses.push(*position, response, &shared.limits, shared.max_response_bytes);
            }
        }
    }
}

/// Checks that the state machine has returned exactly one response for each command.
fn check_response_count(commands: usize, responses: usize) -> Result<(), StopReason> {
    if responses != commands {
        let reason = format!("{commands} commands, but {responses} responses");
        return Err(StopReason::StateMachine(reason.into()));
    }
    Ok(())
}

/// Names the commands of which one has failed.
fn describe(suspects: &[LogId]) -> String {
    match suspects {
        [first, .., last] => format!("one of the commands {first} to {last}"),
        _ => format!("the command {}", suspects.first().copied().unwrap_or_default()),
    }
}
