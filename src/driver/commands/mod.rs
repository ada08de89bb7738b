//! Commands, from the call until they are applied. A call adds its command to `own.rs`. At the end
//! of a turn, the leader proposes all commands together. Other servers forward theirs to it, where
//! they wait in `forwarded.rs`. When a command has a position in the log, its caller waits in
//! `appended_callers.rs`, and then in `ApplyingCallers` for the task of the state machine,
//! which responds. `group_commit.rs` lets simultaneous commands share one log write.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

mod appended_callers;
mod forwarded;
pub(super) mod group_commit;
mod own;

use self::forwarded::{ForwardedCommands, ForwardedRequest, memory_of};
use self::own::OwnCommands;
use super::context::NodeContext;
use super::messages::{Bundle, ProposeCaller, RequestKind};
use super::pressure::Allowance;
use crate::common::position::{EntryIndex, Run};
use crate::core::disk_bytes;
use crate::error::{NoLeader, Removed};
use crate::results::operations::ProposeError;
use crate::results::wire::storage_full;
use crate::storage::EntryKind;
use crate::transport::{Rejection, Reply, RequestBody, RequestId};

pub(super) struct Commands {
    pub(super) own: OwnCommands,
    forwarded: ForwardedCommands,
    last_forwarded: Option<Instant>,
    /// The time since which commands wait for disk space.
    lacks_space_since: Option<Instant>,
}

/// Commands of one server that the leader appends or rejects together.
pub(super) struct Proposal {
    pub(super) kind: EntryKind,
    pub(super) commands: Vec<Bytes>,
    from: Proposer,
}

enum Proposer {
    Callers(Vec<ProposeCaller>),
    Server(RequestId),
}

impl Proposal {
    /// Responds to callers in this process with `error`, or to another server with `rejection`.
    pub(super) fn reject(self, node: &mut NodeContext, error: &ProposeError, rejection: Rejection) {
        match self.from {
            Proposer::Callers(callers) => Bundle { commands: self.commands, callers }.fail(error),
            Proposer::Server(id) => node.respond_to(id, Err(rejection)),
        }
    }
}

impl Commands {
    pub(super) fn new(node: &NodeContext) -> Self {
        let applying = Arc::clone(&node.shared.applying_callers);
        let own = OwnCommands::new(node.core.applied().index, applying);
        Self {
            own,
            forwarded: ForwardedCommands::default(),
            last_forwarded: None,
            lacks_space_since: None,
        }
    }

    /// Returns the commands that this leader proposes next, unless it has reached a limit.
    pub(super) fn next_proposal(
        &mut self,
        node: &mut NodeContext,
        allowance: &mut Allowance,
    ) -> Option<Proposal> {
        while self.has_queued() {
            if reached_limit(node).is_some() {
                return None;
            }
            let me = self.own.has_queued().then_some(node.env.id);
            let next = self.forwarded.next_server(me)?;
            if let Some(bytes) = self.forwarded.peek(next).map(disk_bytes_of)
                && !self.note_space(node, allowance.take(bytes))
            {
                return None;
            }
            let Some(ForwardedRequest { id, kind, commands, .. }) = self.forwarded.take(next)
            else {
                let max_bytes = allowance.bytes.min(allowance.burst_bytes);
                let bundle = self.own.next_bundle(&node.env.config, max_bytes)?;
                if !self.note_space(node, allowance.take(disk_bytes_of(&bundle.commands))) {
                    self.own.put_back(bundle);
                    return None;
                }
                let (kind, timeout) = (bundle.kind(), node.env.config.request_timeout);
                node.metrics.queue_time.record(bundle.waited(node.now, timeout));
                let from = Proposer::Callers(bundle.callers);
                return Some(Proposal { kind, commands: bundle.commands, from });
            };
            match node.shared.refusal(id.origin) {
                // The server would not receive the entries.
                Some(refusal) => node.respond_to(id, Err(refusal)),
                None => return Some(Proposal { kind, commands, from: Proposer::Server(id) }),
            }
        }
        None
    }

    /// Appends commands to the log after the internal entry `first`, if this server leads.
    pub(super) fn propose(
        &mut self,
        node: &mut NodeContext,
        first: Option<Bytes>,
        proposal: Proposal,
    ) {
        let Proposal { kind, commands, from } = proposal;
        let server = if let Proposer::Server(id) = &from { id.origin } else { node.env.id };
        self.forwarded.proposed(server, &commands);
        match (from, node.core.handle_commands(first, kind, commands)) {
            (Proposer::Callers(callers), Some(runs)) => {
                self.own.appended(&runs, callers, node.core.applied().index);
            }
            (Proposer::Callers(callers), None) => {
                callers.into_iter().for_each(|one| one.respond(Err(NoLeader::default().into())));
            }
            (Proposer::Server(id), runs) => {
                // The caller waits until its server can apply the commands.
                node.core.note_awaited_commit();
                let reply = runs.map(|runs| Reply::appended(runs, node.core.positions()));
                node.respond_to(id, reply.ok_or(Rejection::NotLeader));
            }
        }
    }

    /// Forwards the commands of callers in this process to the leader, and rejects those of other
    /// servers. Commands wait while this server `is_full`.
    pub(super) fn forward(&mut self, node: &mut NodeContext, is_full: bool) {
        for id in self.forwarded.clear() {
            node.respond_to(id, Err(Rejection::NotLeader));
        }
        let is_needed = self.own.has_queued() && !node.core.is_leader();
        let has_space = self.note_space(node, !(is_needed && is_full));
        if !is_needed || !has_space || node.core.is_installing() || node.requests.is_paused() {
            return;
        }
        let Some(leader) = node.network.leader(&node.core) else { return };
        while node.requests.may_forward(node.now)
            && let Some(bundle) = self.own.next_bundle(&node.env.config, u64::MAX)
        {
            let waited = bundle.waited(node.now, node.env.config.request_timeout);
            let Some(permit) = node.requests.reserve(memory_of(&bundle.commands)) else {
                node.env.config.limits.max_forwarded_bytes.count_if(true);
                // The next response of the leader frees capacity.
                return self.own.put_back(bundle);
            };
            let commands = bundle.commands.clone();
            let body = RequestBody::Propose { kind: bundle.kind(), commands };
            let deadline = bundle.deadline().unwrap_or(node.now);
            let kind = RequestKind::Propose { bundle, _permit: permit };
            if let Err(RequestKind::Propose { bundle, .. }) =
                node.send_request(&leader, body, kind, deadline)
            {
                // The request was not sent, so the commands can be forwarded later.
                return self.own.put_back(bundle);
            }
            node.metrics.queue_time.record(waited);
        }
    }

    /// Handles the response to forwarded commands. Those that had no effect can be forwarded again
    /// until their deadline. Returns an error if the cluster has removed this server.
    pub(super) fn handle_response(
        &mut self,
        node: &mut NodeContext,
        number: u64,
        mut bundle: Bundle,
        result: Result<Reply, Rejection>,
    ) -> Result<(), Removed> {
        let positions = node.core.positions();
        match result {
            Ok(Reply::Appended { first }) if !positions.may_be_batch(EntryIndex(first.index)) => {
                // This server may not know yet that the index is no position.
                bundle.callers.iter_mut().for_each(|caller| caller.has_entry_index = true);
                let count = u32::try_from(bundle.callers.len()).unwrap_or(u32::MAX);
                self.handle_appended(node, number, &[Run { first, count }], bundle);
            }
            Ok(Reply::Scattered { runs }) => self.handle_appended(node, number, &runs, bundle),
            Ok(_) | Err(Rejection::Unknown) => bundle.fail(&ProposeError::Unknown),
            Err(Rejection::Removed(removed)) => {
                self.own.put_back(bundle);
                return Err(removed);
            }
            Err(Rejection::TooLarge { max_bytes }) => {
                self.own.put_back_unless(bundle, |command, _| {
                    let bytes = command.len();
                    (bytes > max_bytes).then_some(ProposeError::TooLarge { bytes, max_bytes })
                });
            }
            // Callers that have little time left are rejected.
            Err(Rejection::Expired { limit }) => {
                let min_deadline = node.now + node.env.config.request_timeout / 2;
                self.own.put_back_unless(bundle, |_, caller| {
                    let is_late = caller.deadline.is_some_and(|deadline| deadline <= min_deadline);
                    is_late.then_some(ProposeError::Overloaded { limit })
                });
            }
            Err(rejection) => match ProposeError::from_rejection(&rejection) {
                Some(error) => bundle.fail(&error),
                None => {
                    let tick = node.env.config.tick;
                    node.requests.backoff.rejected(number, &rejection, node.now, tick);
                    self.own.put_back(bundle);
                }
            },
        }
        Ok(())
    }

    fn handle_appended(
        &mut self,
        node: &mut NodeContext,
        number: u64,
        runs: &[Run],
        bundle: Bundle,
    ) {
        if runs.iter().map(|run| u64::from(run.count)).sum::<u64>() != bundle.callers.len() as u64 {
            return bundle.fail(&ProposeError::Unknown);
        }
        node.requests.backoff.accepted(number);
        self.own.appended(runs, bundle.callers, node.core.applied().index);
    }

    /// Queues the commands of another server until this leader can propose them.
    pub(super) fn queue_forwarded(
        &mut self,
        node: &mut NodeContext,
        id: RequestId,
        kind: EntryKind,
        commands: Vec<Bytes>,
        deadline: Instant,
    ) {
        self.last_forwarded = Some(node.now);
        let max_bytes = node.env.config.max_command_bytes;
        if commands.iter().any(|command| command.len() > max_bytes) {
            return node.respond_to(id, Err(Rejection::TooLarge { max_bytes }));
        }
        // The rest of the time is for the response, and for applying the commands.
        let expires_at = deadline - deadline.saturating_duration_since(node.now) / 4;
        let request = ForwardedRequest { id, kind, commands, expires_at };
        let limit = node.env.config.limits.max_forwarded_bytes.max();
        if self.forwarded.push(request, limit).is_err() {
            node.respond_to(id, Err(Rejection::Overloaded { limit }));
        }
    }

    /// Fails the commands whose deadline has passed. Unless space `may_recover` by itself,
    /// also fails those that have waited for it.
    pub(super) fn expire(
        &mut self,
        node: &mut NodeContext,
        may_recover: impl Fn(&NodeContext) -> bool,
    ) {
        let max_wait = SPACE_TIMEOUTS * node.env.config.election_timeout;
        if self.lacks_space_since.is_some_and(|since| since + max_wait <= node.now)
            && !may_recover(node)
        {
            self.own.reject_queued(&ProposeError::StorageFull);
            for id in self.forwarded.clear() {
                node.respond_to(id, Err(storage_full()));
            }
        }
        let lacks_space = self.lacks_space_since.is_some();
        let limit = reached_limit(node).filter(|_| node.core.is_leader());
        let limit = limit.or_else(|| node.requests.leader_limit());
        for id in self.forwarded.expire(node.now) {
            let limit = limit.unwrap_or_else(|| node.env.config.limits.max_forwarded_bytes.max());
            let rejection = if lacks_space { storage_full() } else { Rejection::Expired { limit } };
            node.respond_to(id, Err(rejection));
        }
        let reason = match limit {
            _ if lacks_space => ProposeError::StorageFull,
            Some(limit) => ProposeError::Overloaded { limit },
            None => ProposeError::NoLeader(NoLeader::default()),
        };
        let hangs = node.shared.with_state(|state| state.stalled_at.is_some());
        let commit = if hangs { 0 } else { node.core.commit() };
        self.own.expire(node.now, commit, &reason);
        self.lacks_space_since = self.lacks_space_since.filter(|_| self.has_queued());
    }

    /// Returns whether commands of other servers may be on their way. Idle groups of a host do not
    /// count, because thousands of them would delay its shutdown.
    pub(super) fn expects_forwarded(&self, node: &NodeContext) -> bool {
        let is_recent = |at| node.now < at + node.env.config.request_timeout;
        node.env.host.is_none() || self.last_forwarded.is_some_and(is_recent)
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.own.is_empty() || !self.forwarded.is_empty()
    }

    pub(super) fn has_queued(&self) -> bool {
        self.own.has_queued() || !self.forwarded.is_empty()
    }

    /// Records whether the next commands have space, and returns that.
    fn note_space(&mut self, node: &NodeContext, has_space: bool) -> bool {
        self.lacks_space_since = (!has_space).then(|| self.lacks_space_since.unwrap_or(node.now));
        has_space
    }
}

fn disk_bytes_of(commands: &[Bytes]) -> u64 {
    commands.iter().map(|command| disk_bytes(command)).sum()
}

/// Returns the limit that this leader has reached if it accepts no further commands, because
/// too many entries are not durable or not applied.
fn reached_limit(node: &NodeContext) -> Option<usize> {
    let (core, config) = (&node.core, &node.env.config);
    let unapplied = core.commands_between(core.applied().index, core.last().index);
    let limit = &config.limits.max_unapplied_entries;
    if limit.is_exceeded(unapplied) {
        return Some(limit.max());
    }
    let limit = &config.limits.max_unwritten_bytes;
    if limit.is_exceeded(core.unwritten_bytes()) {
        return Some(limit.max());
    }
    let max_cache_bytes = usize::try_from(config.max_log_cache_bytes);
    let max_bytes = max_cache_bytes.unwrap_or(usize::MAX).max(config.max_pending_bytes);
    (core.cached_bytes() > max_bytes as u64).then_some(max_bytes)
}

/// The number of election timeouts for which commands wait on full disks. By then, the leader has
/// heard of all space that was freed before their call.
const SPACE_TIMEOUTS: u32 = 2;
