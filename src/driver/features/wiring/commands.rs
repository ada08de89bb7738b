//! What features do with commands before they enter the log: limit, reject or change them.

use std::time::Duration;

use bytes::Bytes;

use crate::driver::commands::{Admitted, Commands, Proposal};
use crate::driver::context::NodeContext;
use crate::driver::disk_pressure::Allowance;
use crate::driver::features::Features;
use crate::driver::plain::Plain;
use crate::results::operations::ProposeError;
use crate::results::wire::log_full;
use crate::storage::EntryKind;
use crate::transport::{RaftMessage, Rejection};

/// What a leader may append in one turn.
pub(crate) struct ProposalPermit {
    pub(crate) allowance: Allowance,
    /// Whether commands may only delete data, because an operator cleans up full disks.
    is_restricted: bool,
    has_advanced_time: bool,
}

/// Why commands are rejected, as an error for local callers and as a rejection for other servers.
type Refusal = (ProposeError, Rejection);

impl Features {
    pub(crate) fn permit_proposals(
        &mut self,
        Plain { node, snapshots, .. }: &Plain,
    ) -> ProposalPermit {
        let is_log_at_limit = snapshots.is_log_full_for_lack_of_space(node);
        let allowance = self.space.allowance(node, is_log_at_limit);
        let is_restricted = self.space.is_cleaning_up(node);
        ProposalPermit { allowance, is_restricted, has_advanced_time: false }
    }

    pub(crate) fn admit(&mut self, commands: &mut Commands, node: &NodeContext) -> Admitted {
        self.backpressure.admit(commands, node)
    }

    /// Decides whether this leader appends `proposal`. If so, returns the entry that must come
    /// before it, if there is one.
    pub(crate) fn prepare_proposal(
        &mut self,
        plain: &Plain,
        permit: &mut ProposalPermit,
        proposal: &mut Proposal,
    ) -> Result<Option<Bytes>, Refusal> {
        let node = &plain.node;
        if proposal.kind.is_command() {
            self.check_commands(plain, Some(permit))?;
            self.backpressure.appended(node, proposal.commands.len());
        }

        // The entries of a restore begin and end a period in which this leader rejects commands.
        if proposal.kind == EntryKind::System {
            for entry in &proposal.commands {
                self.restore.proposed(entry, node.now, node.env.config.request_timeout);
            }
        }
        if permit.is_restricted
            && let Some(companion) = &node.shared.companion
        {
            proposal.restrict(&**companion);
        }

        // TTLs run on a replicated clock, which only log entries advance. Bring it up to date
        // before the commands, or the TTLs that they set would start in the past.
        if permit.has_advanced_time {
            return Ok(None);
        }
        permit.has_advanced_time = true;
        Ok(self.log_time.before_commands(node).map(|entry| entry.encode()))
    }

    /// Handles the commands that this leader has left in its queue.
    pub(crate) fn proposals_ended(&mut self, plain: &mut Plain, permit: &ProposalPermit) {
        // A command that would be rejected need not wait for its admission first.
        if self.holds_commands()
            && let Err((error, _)) = self.check_commands(plain, Some(permit))
        {
            plain.commands.own.queue.reject_commands(&error);
        }

        // A database that waits for space also ends the admission, but that is no overload.
        let Plain { node, commands, .. } = plain;
        let allowance = &permit.allowance;
        if allowance.bytes == 0 && allowance.cleanup_bytes.is_none() && commands.has_queued() {
            commands.note_space(node, false);
        }

        self.space.proposals_ended(node, allowance);
    }

    /// Call this in each turn, after the commands were proposed or forwarded.
    pub(crate) fn commands_submitted(&mut self, plain: &Plain) {
        self.backpressure.note_held(&plain.commands, &plain.node);
    }

    /// Rejects the commands for which the disks stay full. Returns the limit that holds the others
    /// in the queue, if there is one. Call this once per tick.
    pub(crate) fn check_waiting_commands(
        &mut self,
        Plain { node, commands, .. }: &mut Plain,
    ) -> Option<usize> {
        self.backpressure.tick(commands, node);
        commands.reject_if_disk_stays_full(node, |node| self.space.max_wait(node));
        self.backpressure.holding_limit(&commands.own.queue, node)
    }

    /// Appends the time that a leader has counted, before it transfers its leadership or shuts
    /// down. Otherwise, TTLs would end late.
    pub(crate) fn append_last_entries(&mut self, node: &mut NodeContext) {
        if let Some(entry) = self.log_time.final_entry(node) {
            node.append_internal(&entry);
        }
    }

    /// Removes the entries from an append for which this follower has no space.
    pub(crate) fn limit_append(&mut self, node: &NodeContext, append: &mut RaftMessage) {
        self.space.limit_append(node, append);
    }

    pub(crate) fn refuses_appends(&self) -> bool {
        self.space.refuses_appends()
    }

    /// Returns whether commands have stayed in the queue for lack of room in the last turn.
    pub(crate) fn holds_commands(&self) -> bool {
        self.backpressure.holds_commands()
    }

    /// Returns the time that a command needs after it has left the queue.
    pub(crate) fn queue_margin(&self, node: &NodeContext) -> Duration {
        self.backpressure.margin(node)
    }

    /// Returns why this leader accepts no commands now. It still accepts internal entries.
    ///
    /// A new error also needs its rows in `src/results/wire/mod.rs` and `src/http/status.rs`.
    pub(crate) fn check_commands(
        &self,
        plain: &Plain,
        permit: Option<&ProposalPermit>,
    ) -> Result<(), Refusal> {
        if self.restore.rejects_commands(plain.node.now) {
            return Err((ProposeError::StateReplaced, Rejection::StateReplaced));
        }

        // The log is full because snapshots fail. A cleanup may be the only way to end that.
        let is_cleanup = permit.is_some_and(|permit| permit.allowance.cleanup_bytes.is_some());
        match plain.snapshots.full_log(&plain.node) {
            Some(reason) if !is_cleanup => {
                let rejection = log_full(&reason);
                Err((ProposeError::LogFull { reason: reason.into() }, rejection))
            }
            _ => Ok(()),
        }
    }
}
