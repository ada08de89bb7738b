//! Commands, from the call until they are applied. A call adds its command to `queue.rs`. At the
//! end of a turn, the leader proposes all commands together. Other servers forward theirs to it
//! (`forwarding.rs`), where they wait in `forwarded.rs`. When a command has a position in the log,
//! `own.rs` keeps its caller in `appended_callers.rs`, and then in `ApplyingCallers` for the task
//! of the state machine, which responds. `group_commit.rs` lets simultaneous commands share one
//! log write.
//!
//! The features limit what leaves the queues, by what is [`Admitted`] and by the [`Allowance`] of
//! disk space. `src/driver/features/wiring/commands.rs` has their reasons to reject a command.
//! `lost_responses.rs` ends the wait for a response of the leader that will not come.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

mod appended_callers;
pub(super) mod caller;
mod forwarded;
mod forwarding;
pub(super) mod group_commit;
pub(super) mod lost_responses;
mod own;
pub(super) mod queue;

use self::caller::{Bundle, ProposeCaller};
use self::forwarded::{ForwardedCommands, ForwardedRequest};
use self::own::OwnCommands;
use super::context::NodeContext;
use super::disk_pressure::Allowance;
use crate::common::id::NodeId;
use crate::core::disk_bytes;
use crate::error::NoLeader;
use crate::results::operations::ProposeError;
use crate::results::wire::storage_full;
use crate::state::companion::Companion;
use crate::state::sessions::COMMAND_HEAD_BYTES;
use crate::storage::EntryKind;
use crate::transport::{Rejection, Reply, RequestId};

pub(super) struct Commands {
    pub(super) own: OwnCommands,
    forwarded: ForwardedCommands,
    last_forwarded: Option<Instant>,
    /// The time since which commands wait for disk space.
    lacks_space_since: Option<Instant>,
    /// The space that there was when the last commands did not fit.
    fitting_bytes: u64,
}

/// Which commands may leave the queues now.
pub(super) struct Admitted {
    /// The number of commands of callers in this process.
    pub(super) own_commands: usize,
    /// Whether not even forwarded commands may pass, but only internal entries.
    pub(super) only_internal: bool,
}

/// Returns what is admitted next. It may refuse commands in the queue.
pub(super) trait Admit: FnMut(&mut Commands, &NodeContext) -> Admitted {}

impl<F: FnMut(&mut Commands, &NodeContext) -> Admitted> Admit for F {}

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
    /// Lets the companion limit what these commands change, if they are envelopes.
    pub(super) fn restrict(&mut self, companion: &dyn Companion) {
        if !self.kind.is_envelope() {
            return;
        }

        let head_bytes = if self.kind.has_command_id() { COMMAND_HEAD_BYTES } else { 0 };
        for command in &mut self.commands {
            if let Some((head, envelope)) = command.split_at_checked(head_bytes) {
                let mut envelope = envelope.to_vec();
                companion.restrict(&mut envelope);
                *command = [head, &envelope].concat().into();
            }
        }
    }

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
            fitting_bytes: 0,
        }
    }

    /// Takes the commands that this leader proposes next, either from its own callers or from a
    /// follower that has forwarded them. Returns `None` if the queues are empty, if the leader is
    /// overloaded, or if the commands exceed `allowance`, the available disk space.
    pub(super) fn next_proposal(
        &mut self,
        node: &mut NodeContext,
        allowance: &mut Allowance,
        mut admit: impl Admit,
    ) -> Option<Proposal> {
        while self.has_queued() {
            if reached_limit(node).is_some() {
                return None;
            }

            let admitted = admit(self, node);
            let server = self.next_server(node, &admitted)?;
            let Some(forwarded_commands) = self.forwarded.peek(server) else {
                // The selected server has no forwarded commands, so it is this leader itself.
                return self.next_own_proposal(node, admitted.own_commands, allowance);
            };

            // Commands stay in their queue until the disk has space for them.
            let bytes = disk_bytes_of(forwarded_commands);
            if !self.take_space(node, allowance, bytes) {
                return None;
            }

            let ForwardedRequest { id, kind, commands, .. } = self.forwarded.take(server)?;
            match node.shared.refusal(id.origin) {
                // The cluster has removed the server, so it would not receive the entries.
                Some(rejection) => node.respond_to(id, Err(rejection)),
                None => return Some(Proposal { kind, commands, from: Proposer::Server(id) }),
            }
        }
        None
    }

    /// Returns the server whose entries this leader appends next.
    fn next_server(&mut self, node: &NodeContext, admitted: &Admitted) -> Option<NodeId> {
        let has_own = self.own.queue.has_bundle(admitted.own_commands);
        let local_candidate = has_own.then_some(node.env.id);
        if admitted.only_internal {
            return local_candidate.or_else(|| self.forwarded.server_with_internal());
        }

        // All servers with queued commands get the same share of the log, including this one.
        self.forwarded.next_server(local_candidate)
    }

    /// Returns the next commands of callers in this process, if the disk has space for them.
    fn next_own_proposal(
        &mut self,
        node: &mut NodeContext,
        room: usize,
        allowance: &mut Allowance,
    ) -> Option<Proposal> {
        let max_bytes = allowance.bytes.min(allowance.burst_bytes);
        let bundle = self.own.queue.next_bundle(&node.env.config, room, max_bytes)?;

        if !self.take_space(node, allowance, disk_bytes_of(&bundle.commands)) {
            self.own.queue.put_back(bundle);
            return None;
        }

        let queue_time = bundle.waited(node.now, node.env.config.request_timeout);
        node.metrics.queue_time.record(queue_time);
        Some(Proposal {
            kind: bundle.kind(),
            commands: bundle.commands,
            from: Proposer::Callers(bundle.callers),
        })
    }

    /// Appends commands to the log, and tells their proposer the log position of each. Rejects them
    /// if this server does not lead.
    ///
    /// `time_entry` advances the replicated clock, and is appended before the commands.
    pub(super) fn propose(
        &mut self,
        node: &mut NodeContext,
        time_entry: Option<Bytes>,
        proposal: Proposal,
    ) {
        let Proposal { kind, commands, from } = proposal;

        // Count the commands against their server's share of the log.
        let server = match &from {
            Proposer::Callers(_) => node.env.id,
            Proposer::Server(request_id) => request_id.origin,
        };
        self.forwarded.proposed(server, &commands);

        // The result is a list of runs of consecutive positions, or `None` if nothing was appended.
        let appended_runs = node.core.handle_commands(time_entry, kind, commands);
        match from {
            // Local callers wait until the state machine has applied these positions.
            Proposer::Callers(callers) => match appended_runs {
                Some(runs) => self.own.appended(&runs, callers, node.core.applied().index),
                None => {
                    for caller in callers {
                        caller.respond(Err(NoLeader::default().into()));
                    }
                }
            },
            // A follower only receives the positions. It responds to its callers when it has
            // applied the commands itself, so it must learn of their commit without delay.
            Proposer::Server(request_id) => {
                node.core.note_awaited_commit();
                let result = match appended_runs {
                    Some(runs) => Ok(Reply::appended(runs, node.core.positions())),
                    None => Err(Rejection::NotLeader),
                };
                node.respond_to(request_id, result);
            }
        }
    }

    /// Queues the commands of another server until this leader can propose them. They need the
    /// time `margin` after that.
    pub(super) fn queue_forwarded(
        &mut self,
        node: &mut NodeContext,
        id: RequestId,
        kind: EntryKind,
        commands: Vec<Bytes>,
        deadline: Instant,
        margin: Duration,
    ) {
        self.last_forwarded = Some(node.now);

        let max_bytes = node.env.config.max_command_bytes;
        if commands.iter().any(|command| command.len() > max_bytes) {
            return node.respond_to(id, Err(Rejection::TooLarge { max_bytes }));
        }

        // Leave at least a quarter of the time for the response, and for applying the commands.
        let time_left = deadline.saturating_duration_since(node.now);
        // A follower repeats a request that expires with more than half of its timeout left.
        let margin = margin.min(node.env.config.request_timeout / 2);
        let margin = margin.clamp(time_left / 4, time_left);
        let expires_at = deadline - margin;
        let request = ForwardedRequest { id, kind, commands, expires_at };
        let limit = node.env.config.limits.max_forwarded_bytes.max();
        if self.forwarded.push(request, limit).is_err() {
            node.respond_to(id, Err(Rejection::Overloaded { limit }));
        }
    }

    /// Fails the commands whose deadline has passed, with an error that names what delayed them.
    /// `admission_limit` is set if commands wait because they were not admitted.
    pub(super) fn expire(&mut self, node: &mut NodeContext, admission_limit: Option<usize>) {
        let overload_limit = leader_overload_limit(node).or(admission_limit);
        self.expire_forwarded(node, overload_limit);
        self.expire_own(node, overload_limit);

        // With empty queues, no command waits for disk space any more.
        if !self.has_queued() {
            self.lacks_space_since = None;
        }
    }

    /// Rejects the commands of other servers that have waited too long in the queue.
    fn expire_forwarded(&mut self, node: &mut NodeContext, overload_limit: Option<usize>) {
        for id in self.forwarded.expire(node.now) {
            let rejection = if self.lacks_space_since.is_some() {
                storage_full()
            } else {
                let queue_limit = node.env.config.limits.max_forwarded_bytes.max();
                Rejection::Expired { limit: overload_limit.unwrap_or(queue_limit) }
            };
            node.respond_to(id, Err(rejection));
        }
    }

    /// Fails the commands of callers in this process whose deadline has passed.
    fn expire_own(&mut self, node: &NodeContext, overload_limit: Option<usize>) {
        // A command that is still queued fails with the cause of the delay.
        let queue_error = if self.lacks_space_since.is_some() {
            ProposeError::StorageFull
        } else if let Some(limit) = overload_limit {
            ProposeError::Overloaded { limit }
        } else {
            ProposeError::NoLeader(NoLeader::default())
        };

        // Some callers wait beyond their deadline once their entry is committed, for example for
        // the restore of a backup. That is pointless if the state machine hangs.
        let is_stalled = node.shared.with_state(|state| state.hangs_at.is_some());
        let will_apply_up_to = if is_stalled { None } else { Some(node.core.commit()) };
        self.own.expire(node.now, will_apply_up_to, &queue_error);
    }

    /// Rejects the queued commands that do not fit before their deadlines, if they have waited for
    /// some time, and the shortage will not end by itself.
    pub(super) fn reject_if_disk_stays_full(
        &mut self,
        node: &mut NodeContext,
        max_space_wait: impl Fn(&NodeContext) -> Option<Duration>,
    ) {
        let Some(since) = self.lacks_space_since else { return };
        if max_space_wait(node).is_none_or(|max_wait| node.now < since + max_wait) {
            return;
        }

        self.own.queue.reject_larger(self.fitting_bytes, &ProposeError::StorageFull);
        let is_too_large =
            |request: &ForwardedRequest| disk_bytes_of(&request.commands) > self.fitting_bytes;
        for id in self.forwarded.remove_if(is_too_large) {
            node.respond_to(id, Err(storage_full()));
        }
    }

    /// Returns whether commands of other servers may be on their way. Idle groups of a `Host` do
    /// not count, because thousands of them would delay its shutdown.
    pub(super) fn expects_forwarded(&self, node: &NodeContext) -> bool {
        let is_recent = |received| node.now < received + node.env.config.request_timeout;
        !node.env.server.is_group() || self.last_forwarded.is_some_and(is_recent)
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.own.is_empty() || !self.forwarded.is_empty()
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.own.queue.is_empty() || !self.forwarded.is_empty()
    }

    /// Returns the number of commands that this server has passed on, and does not apply yet.
    pub(super) fn on_their_way(&self, node: &NodeContext) -> usize {
        node.requests.forwarded_commands() + self.own.appended_count()
    }

    pub(super) fn lacks_space(&self) -> bool {
        self.lacks_space_since.is_some()
    }

    /// Takes the space for the next commands from `allowance`. Returns whether they fit.
    fn take_space(&mut self, node: &NodeContext, allowance: &mut Allowance, bytes: u64) -> bool {
        let has_space = allowance.take(bytes);
        self.note_space(node, has_space);
        if !has_space && allowance.burst_bytes > 0 {
            self.fitting_bytes = allowance.bytes;
        }
        has_space
    }

    /// Records whether the disk has space for any commands.
    pub(super) fn note_space(&mut self, node: &NodeContext, has_space: bool) {
        self.fitting_bytes = 0;
        if has_space {
            self.lacks_space_since = None;
        } else if self.lacks_space_since.is_none() {
            self.lacks_space_since = Some(node.now);
        }
    }
}

/// Returns the limit that the leader has reached, if it is overloaded.
pub(super) fn leader_overload_limit(node: &NodeContext) -> Option<usize> {
    match reached_limit(node) {
        Some(limit) if node.core.is_leader() => Some(limit),
        // A follower infers the overload from the requests that it has forwarded.
        _ => node.requests.leader_limit(),
    }
}

fn disk_bytes_of(commands: &[Bytes]) -> u64 {
    commands.iter().map(|command| disk_bytes(command)).sum()
}

/// Returns the limit that this leader has reached if it accepts no further commands, because
/// too many entries are not durable or not applied.
fn reached_limit(node: &NodeContext) -> Option<usize> {
    let core = &node.core;
    let config = &node.env.config;

    let unapplied = core.commands_between(core.applied().index, core.last().index);
    let limit = &config.limits.max_unapplied_entries;
    if limit.is_exceeded(unapplied) {
        return Some(limit.max());
    }

    let limit = &config.limits.max_unwritten_bytes;
    if limit.is_exceeded(core.unwritten_bytes()) {
        return Some(limit.max());
    }

    let max_cache_bytes = usize::try_from(config.max_log_cache_bytes).unwrap_or(usize::MAX);
    let max_bytes = max_cache_bytes.max(config.max_pending_bytes);
    (core.cached_bytes() > max_bytes as u64).then_some(max_bytes)
}
