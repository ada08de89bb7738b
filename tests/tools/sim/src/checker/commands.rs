//! Follows commands from the client to the state machines.

use std::time::Duration;

use kontiki::{LogId, NodeId};

use super::{Checker, Invariant, State, hash};
use crate::history::OperationId;
use crate::ledger::{Cause, Change};
use crate::snapshots::SnapshotContent;

/// A command, as the first server has applied it.
#[derive(Clone, Copy, Debug)]
pub(super) struct AppliedCommand {
    pub(super) term: u64,
    command: u64,
    at: Duration,
    /// A hash of all commands up to this one.
    chain: u64,
    /// A hash of the response, if a server has returned it. The state machines of servers without a
    /// caller may return none.
    response: Option<u64>,
}

impl AppliedCommand {
    /// Returns whether two servers have applied the same command, and have returned the same
    /// response if both have returned one.
    fn is_same_as(&self, other: &Self) -> bool {
        let responses_agree = match (self.response, other.response) {
            (Some(first), Some(second)) => first == second,
            _ => true,
        };
        self.term == other.term
            && self.command == other.command
            && self.chain == other.chain
            && responses_agree
    }
}

/// The application of a command and its reported result, as far as they are known.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CommandState {
    pub(super) applied: Option<LogId>,
    reported: Option<CommandResult>,
    /// Its place in the history of the clients.
    operation: Option<OperationId>,
}

/// The result that a client received for a command.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum CommandResult {
    Done(LogId),
    NotApplied,
    Unknown,
}

impl Checker {
    /// Checks a command that server `id` has applied: it must be on the server's disk, and all
    /// servers must apply the same command at `log_id`.
    ///
    /// `command` is the unique number of the command. `chain` is a hash of all commands up to this
    /// one, and `response` a hash of the response, if the state machine has returned one.
    pub(crate) fn applied(
        &self,
        id: NodeId,
        log_id: LogId,
        command: u64,
        chain: u64,
        response: Option<u64>,
    ) {
        let mut state = self.lock();
        state.counts.applied += 1;
        state.note(|| format!("server {id} applies {log_id} command={}", command_name(command)));

        // `log_id` is the position of a single command, and a log entry can hold many commands.
        let entry = state.entry_id(log_id);
        let is_on_disk = state.disks.get(&id).is_some_and(|disk| disk.holds(entry));
        state.check(Invariant::IndexesInOrder, is_on_disk, || {
            format!("server {id} applied {log_id}, which is not on its disk")
        });

        // If this position was applied before, the results must be the same.
        let applied =
            AppliedCommand { term: log_id.term, command, at: state.sim.elapsed(), chain, response };
        if let Some(recorded) = state.applied.get_mut(&log_id.index) {
            let earlier = *recorded;
            // Keep the first response that any server has returned, for later comparisons.
            recorded.response = earlier.response.or(response);
            state.check(Invariant::StateMachineSafety, earlier.is_same_as(&applied), || {
                format!(
                    "server {id} applied {applied:x?} at {log_id}, another server applied \
                     {earlier:x?}"
                )
            });
            return;
        }

        // This server is the first to apply the position.
        state.applied.insert(log_id.index, applied);
        let newest_leader_term = state.leaders.last_key_value().map(|(&term, _)| term);
        if newest_leader_term.is_some_and(|term| term > log_id.term) {
            // Count this situation for the coverage report.
            state.sometimes("a command was applied in a later term");
        }
        state.check_first_apply(id, entry);
        state.check_outcome(command, log_id);
        state.check_order_within_call(command, log_id);
    }

    /// Compares the result that a client has received for its command with what the state machines
    /// have really applied.
    pub(crate) fn reported(&self, command: u64, result: CommandResult) {
        let mut state = self.lock();
        match result {
            CommandResult::Unknown => state.counts.unknown += 1,
            CommandResult::Done(_) | CommandResult::NotApplied => state.counts.operations += 1,
        }

        let command_state = state.commands.entry(command).or_default();
        command_state.reported = Some(result);
        let applied_at = command_state.applied;

        match result {
            CommandResult::Done(acked_at) => {
                // If the restore of an older backup has undone the command, a retry may have
                // applied it again at another position.
                let is_reapplied = applied_at.is_some() && state.is_undone(acked_at);
                let is_applied = applied_at == Some(acked_at) || is_reapplied;
                state.check(Invariant::NothingLost, is_applied, || {
                    format!(
                        "command {command} was acknowledged at {acked_at}, but applied at \
                         {applied_at:?}"
                    )
                });
            }
            CommandResult::NotApplied => {
                state.check(Invariant::NotAppliedIsNot, applied_at.is_none(), || {
                    format!(
                        "command {command} was reported as not applied, but was applied at \
                         {applied_at:?}"
                    )
                });
            }
            // Any outcome is correct, so only count the situation for the coverage report.
            CommandResult::Unknown => state.sometimes("an outcome stayed unknown"),
        }
    }

    /// Returns the position at which a command was applied.
    pub(crate) fn position(&self, command: u64) -> Option<LogId> {
        self.lock().commands.get(&command)?.applied
    }

    /// Returns the highest position that is known to be committed.
    pub(crate) fn committed(&self) -> u64 {
        self.lock().committed()
    }

    /// Checks the position of a linearizable read. `committed` is the highest one that was
    /// committed when the read began.
    pub(crate) fn read(&self, id: NodeId, committed: u64, index: u64) {
        let mut state = self.lock();
        state.counts.operations += 1;
        state.check(Invariant::ReadIndexFresh, index >= committed, || {
            format!(
                "server {id} reads at {index}, but {committed} was committed before the read began"
            )
        });
    }

    /// Checks a snapshot that a state machine has restored. `index` is the index of its last
    /// command.
    pub(crate) fn restored(&self, id: NodeId, index: u64, chain: u64, meta: LogId) {
        let mut state = self.lock();
        state.note(|| format!("server {id} restores the snapshot of {meta}"));
        state.check_snapshot(id, index, chain, meta);
        if index > 0 {
            state.sometimes("a state machine was restored from a snapshot");
        }
    }

    /// Checks a snapshot that a server has stored.
    pub(crate) fn stored(&self, id: NodeId, snapshot: &SnapshotContent) {
        let &SnapshotContent { log_id, last_command, chain, membership } = snapshot;
        let mut state = self.lock();
        state.check_snapshot(id, last_command, chain, log_id);

        let entry = state.entry_index_of(log_id.index);
        state.check(Invariant::SnapshotIsPrefix, membership <= entry, || {
            format!(
                "server {id} has a snapshot of {log_id} in entry {entry}, with the membership of \
                 entry {membership}"
            )
        });
    }

    /// Checks a backup that has replaced the state at `at`. `index` is the index of its last
    /// command. Returns the chain of the new state.
    pub(crate) fn replaced(&self, id: NodeId, index: u64, chain: u64, at: LogId) -> u64 {
        let mut state = self.lock();
        state.note(|| format!("server {id} replaces its state at {at} by a backup"));
        state.sometimes("a backup replaced the state");

        let known = state.applied.get(&index).map(|applied| applied.chain);
        state.check(Invariant::SnapshotIsPrefix, known == Some(chain) || index == 0, || {
            format!("the backup at {at} contains the state {chain:x} of {index}, not {known:x?}")
        });

        state.backups.insert(at.index, index);
        let now = state.sim.elapsed();
        let chain = hash(chain, b"backup");
        let new = AppliedCommand { term: at.term, command: 0, at: now, chain, response: None };
        let first = *state.applied.entry(at.index).or_insert(new);
        state.check(Invariant::StateMachineSafety, first.is_same_as(&new), || {
            format!("server {id} restored {new:x?} at {at}, another server {first:x?}")
        });
        new.chain
    }

    /// Checks a restore that was reported as successful.
    pub(crate) fn restore_reported(&self, at: LogId) {
        let mut state = self.lock();
        let holds = state.backups.contains_key(&at.index);
        state.check(Invariant::ReportedResults, holds, || {
            format!("a restoration was reported at {at}, but no backup replaced the state there")
        });
    }

    /// Records to which operation of the history a command belongs.
    pub(crate) fn invoked(&self, command: u64, operation: OperationId) {
        self.lock().commands.entry(command).or_default().operation = Some(operation);
    }

    /// Returns the writes of the history and the restores that have changed the state, in order.
    pub(crate) fn changes(&self) -> Vec<Change> {
        let state = self.lock();
        let change = |(&position, applied): (&u64, &AppliedCommand)| {
            let cause = match state.backups.get(&position) {
                Some(&last) => Cause::Backup(last),
                None => Cause::Write(state.commands.get(&applied.command)?.operation?.0),
            };
            Some(Change { position, at: applied.at, cause })
        };
        state.applied.iter().filter_map(change).collect()
    }

    /// Returns whether a backup has replaced the state.
    pub(crate) fn has_replaced_state(&self) -> bool {
        self.all_sometimes().contains_key("a backup replaced the state")
    }
}

/// Returns the name of a command in the trace: its client and its number.
pub(crate) fn command_name(command: u64) -> String {
    format!("{}/{}", (command >> 32) & 0xff_ffff, command & u64::from(u32::MAX))
}

impl State {
    /// Records the position of a command. The command must not have been applied before, and must
    /// not have been reported as not applied.
    fn check_outcome(&mut self, command: u64, log_id: LogId) {
        let command_state = self.commands.entry(command).or_default();
        let before = command_state.applied.replace(log_id);
        let reported = command_state.reported;

        let is_first = before.is_none_or(|position| self.is_undone(position));
        self.check(Invariant::AtMostOnce, is_first, || {
            format!("command {command} was applied at {before:?} and again at {log_id}")
        });

        self.check(Invariant::NotAppliedIsNot, reported != Some(CommandResult::NotApplied), || {
            format!("command {command} was reported as not applied, but was applied at {log_id}")
        });
        if reported == Some(CommandResult::Unknown) {
            self.sometimes("a command with an unknown outcome was applied");
        }
    }

    /// Checks that a snapshot contains the state at its position. `index` is the index of the last
    /// command in it.
    fn check_snapshot(&mut self, id: NodeId, index: u64, chain: u64, meta: LogId) {
        let known = self.applied.get(&index).map(|applied| applied.chain);
        let fits = known == Some(chain) || (index == 0 && chain == 0);
        self.check(Invariant::SnapshotIsPrefix, fits && index <= meta.index, || {
            format!(
                "server {id} has a snapshot of {meta} with chain {chain:x} at {index}, where other \
                 servers have {known:x?}"
            )
        });

        // The snapshot must include all commands up to its log index.
        let later = self.applied.range(index + 1..).next().map(|(&at, _)| at);
        let missing = later.filter(|&at| at <= meta.index);
        self.check(Invariant::SnapshotIsPrefix, missing.is_none(), || {
            format!("server {id} has a snapshot of {meta} without the command at {missing:?}")
        });
    }

    /// Returns whether a restored backup does not contain the command at this position. The command
    /// may then be applied again.
    fn is_undone(&self, position: LogId) -> bool {
        self.backups.range(position.index..).any(|(_, &last)| last < position.index)
    }

    /// Returns the highest position that was applied, with its term.
    pub(super) fn last_command(&self) -> LogId {
        let last = self.applied.last_key_value();
        last.map(|(&index, applied)| LogId { term: applied.term, index }).unwrap_or_default()
    }

    /// Returns the highest position that was applied.
    pub(super) fn committed(&self) -> u64 {
        self.applied.last_key_value().map_or(0, |(&index, _)| index)
    }
}
