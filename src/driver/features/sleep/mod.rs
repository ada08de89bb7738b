//! Idle groups sleep on all of their servers, if these run in a [`Host`](crate::Host). A sleeping
//! node has no ticks and sends nothing, but processes every event. `state.rs` measures for how long
//! a node was not in use, and `../wiring/idle.rs` asks all components and features whether they
//! need a tick, now or later.
//!
//! 1. The leader asks the other members whether they can sleep. Until they respond, it sends no
//!    heartbeats, which would wake them.
//! 2. A member with the same last entry and without pending work agrees, and sleeps immediately.
//! 3. When all members sleep, the leader does so, too. Otherwise, its next heartbeat wakes them.
//!
//! A node that wakes contacts the others. Otherwise, it could be awake alone, and would replace a
//! leader that sleeps. A follower counts the sleep as time without a leader, so that it votes at
//! once. Reads are confirmed by a quorum as always: a leader sleeps only without a lease.
//!
//! The members need no response of a failed server. They must agree that it has failed. Otherwise,
//! a server that only the leader cannot reach would wake the others, and replace the leader, again
//! and again. The `Host` wakes all nodes when a server has failed or returned.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;

pub(crate) mod state;

use crate::common::id::{LogId, NodeId};
use crate::common::tree::CollectTree as _;
use crate::driver::context::NodeContext;
use crate::driver::features::Features;
use crate::driver::peers::inbound::Inbound;
use crate::driver::plain::Plain;
use crate::membership::Member;
use crate::transport::probe::{Probe, SleepMessage};
use crate::transport::{Message, MessageBody, RaftKind};

impl Features {
    /// Wakes a sleeping node, whose tick means that timed work is due.
    pub(crate) fn before_tick(&mut self, plain: &mut Plain) {
        if self.sleep.is_asleep() {
            self.wake_up(plain);
        }
    }

    /// Lets the group sleep if it was not in use for some time. Called at every tick.
    pub(crate) fn consider_sleep(&mut self, plain: &mut Plain) {
        if !plain.node.env.server.is_group() {
            return;
        }

        self.sleep.handle_tick(plain.node.core.last());
        let has_timed_out = self.sleep.tick_attempt();
        if has_timed_out {
            self.end_attempt(plain);
            return;
        }

        let env = &plain.node.env;
        let is_due = plain.node.core.is_leader()
            && !self.sleep.is_active()
            && self.sleep.is_due(env.ticks.election, env.seed);
        if is_due && !self.has_pending_work(plain) && !Self::has_leader_duties(&plain.node) {
            self.ask_members(plain);
        }
    }

    /// Records that the node is in use, and wakes it.
    pub(crate) fn before_call(&mut self, plain: &mut Plain) {
        // This is a hot path: each command passes here.
        if self.sleep.is_active() {
            self.wake_up(plain);
        }
        self.sleep.used();
    }

    /// Wakes the node unless the event is a late response, or the sleep of the group continues.
    pub(crate) fn wake_for(&mut self, plain: &mut Plain, inbound: &Inbound) {
        match inbound {
            Inbound::Gone(peer) if plain.node.core.leader() != Some(peer.to_raft()) => {}
            Inbound::Unreachable(_) => {}
            Inbound::Message(message) if matches!(message.body, MessageBody::Request(_)) => {
                self.before_call(plain);
            }
            // Messages are frequent while the node is awake, so the cheap check comes first.
            Inbound::Message(message)
                if !self.sleep.is_active() || can_sleep_through(&plain.node, message) => {}
            _ => self.wake_up(plain),
        }
    }

    /// Ends the sleep of this node, or its attempt to let the group sleep.
    pub(crate) fn wake_up(&mut self, plain: &mut Plain) {
        self.end_attempt(plain);
        let Some(slept) = self.sleep.wake(plain.node.now) else { return };

        plain.event_loop.clock.start(&*plain.node.env.runtime, plain.node.now);
        plain.node.shared.update(|state| state.is_asleep = false);

        let missed_ticks = slept.as_nanos() / plain.node.env.config.tick.as_nanos();
        plain.node.core.wake(usize::try_from(missed_ticks).unwrap_or(usize::MAX));
        contact_others(&mut plain.node);
    }

    /// Handles the leader's request to sleep, or a member's response to it.
    pub(crate) fn handle_sleep_message(
        &mut self,
        plain: &mut Plain,
        from: NodeId,
        message: SleepMessage,
    ) {
        if !plain.node.env.server.is_group() {
            return;
        }

        match message {
            SleepMessage::Request { number, last, failed } => {
                let agrees = self.can_sleep(plain, from, last, &failed);
                let response = SleepMessage::Response { number, agrees };
                plain.node.send_probes(response, |member| member.id == from);

                if !agrees {
                    self.wake_up(plain);
                } else if !self.sleep.is_asleep() {
                    self.fall_asleep(plain, failed.is_empty());
                }
            }
            SleepMessage::Response { number, .. } if !self.sleep.is_current(number) => {}
            SleepMessage::Response { agrees: false, .. } => self.end_attempt(plain),
            SleepMessage::Response { agrees: true, .. } => self.handle_agreement(plain, from),
        }
    }

    /// Records that a member sleeps. After the last member, this leader falls asleep, too.
    fn handle_agreement(&mut self, plain: &mut Plain, from: NodeId) {
        let all_members_sleep = self.sleep.member_sleeps(from);
        if !all_members_sleep {
            return;
        }

        if self.has_pending_work(plain) {
            self.end_attempt(plain);
        } else {
            self.fall_asleep(plain, is_fully_replicated(&plain.node));
        }
    }

    /// Asks the other members to let this idle Raft group sleep, which stops its ticks and
    /// heartbeats. This leader falls asleep when all of them have agreed.
    fn ask_members(&mut self, plain: &mut Plain) {
        let membership = plain.node.core.membership();
        let last_entry = plain.node.core.last();

        // Members on failed servers are not asked.
        let failed = failed_members(&plain.node);
        let asked: BTreeSet<NodeId> = membership
            .members()
            .map(|member| member.id)
            .filter(|id| *id != plain.node.env.id && !failed.contains(id))
            .collect_tree();

        // All asked members must respond and have the whole log, and a quorum must be alive.
        if !is_up_to_date_quorum(&plain.node, &asked, &failed) {
            return;
        }
        if asked.is_empty() {
            self.fall_asleep(plain, is_fully_replicated(&plain.node));
            return;
        }

        // A last heartbeat restarts the election timeouts of the members. It must arrive before the
        // request, because it would wake a member that already sleeps.
        plain.node.core.contact_members();
        plain.node.stop_if_core_failed();
        if plain.node.shutdown.has_begun() {
            return;
        }
        plain.node.send_messages();

        // Send the request, and suspend the heartbeats while the members respond.
        let response_ticks = response_ticks(&plain.node);
        plain.node.core.pause(response_ticks);
        let attempt = self.sleep.start_attempt(asked.clone(), response_ticks);
        let request = SleepMessage::Request { number: attempt, last: last_entry, failed };
        plain.node.send_probes(request, |member| asked.contains(&member.id));
    }

    /// Ends an attempt without success, and wakes the members that sleep already.
    fn end_attempt(&mut self, plain: &mut Plain) {
        let had_attempt = self.sleep.end_attempt();
        if had_attempt {
            plain.node.core.pause(END_PAUSE);
            plain.node.core.contact_members();
        }
    }

    /// Returns whether this follower can sleep with the others. `last` is the last entry of the
    /// leader, and `failed` are the members that do not respond to it.
    fn can_sleep(&self, plain: &Plain, from: NodeId, last: LogId, failed: &[NodeId]) -> bool {
        let known_failed = failed_members(&plain.node);
        let agrees_on_failures = failed.iter().all(|id| known_failed.contains(id));
        let is_from_leader = plain.node.core.leader() == Some(from.to_raft());
        let has_same_log = last.term == plain.node.core.term() && last == plain.node.core.last();
        if !is_from_leader || !has_same_log || !agrees_on_failures {
            return false;
        }

        // A node that already sleeps agrees again, although it may still write to its log.
        self.sleep.is_asleep() || !self.has_pending_work(plain)
    }

    /// Puts this node to sleep. `is_fully_replicated` states whether all members have all entries.
    fn fall_asleep(&mut self, plain: &mut Plain, is_fully_replicated: bool) {
        // Compact the log if no member needs its old entries: a failed server that lacks many of
        // them gets the snapshot instead. A node that keeps an older snapshot needs the entries
        // itself, because it may start from that snapshot.
        let are_old_entries_unused = is_fully_replicated || plain.node.core.has_long_log();
        if are_old_entries_unused && !plain.snapshots.needs_older_entries(&plain.node) {
            plain.node.core.compact_log();
        }
        self.prepare_for_sleep(plain);

        plain.node.core.pause(END_PAUSE);
        let max_sleep = self.max_sleep(plain);
        plain.event_loop.clock.stop(&*plain.node.env.runtime, plain.node.now, max_sleep);
        plain.node.shared.note_tick(None);
        self.sleep.fall_asleep(plain.node.now);
        plain.node.shared.update(|state| state.is_asleep = true);

        // `configure` wakes a node only if its published state shows that it sleeps, so a change
        // from just before this point has not caused a wake-up.
        if plain.node.shared.has_changed_config() {
            self.wake_up(plain);
        }
    }
}

/// Returns whether the `asked` members respond and have all entries, and whether a quorum
/// remains without the `failed` members.
fn is_up_to_date_quorum(node: &NodeContext, asked: &BTreeSet<NodeId>, failed: &[NodeId]) -> bool {
    let are_up_to_date =
        asked.iter().all(|id| has_all_entries(node, *id) && node.core.responds(id.to_raft()));
    let is_alive = |raft_id| !failed.iter().any(|id| id.to_raft() == raft_id);
    are_up_to_date && node.core.membership().has_majority(is_alive)
}

/// Informs the other members that this node is awake. The leader informs all of them.
fn contact_others(node: &mut NodeContext) {
    if node.core.is_leader() {
        node.core.contact_members();
        return;
    }

    let leader = node.core.leader().and_then(|id| node.core.membership().by_raft_id(id));
    if leader.is_some_and(|leader| !node.env.is_alive(leader)) {
        replace_leader(node);
    } else if let Some(leader) = node.network.leader(&node.core) {
        // Gives the leader time to respond before this server campaigns.
        let ticks = response_ticks(node);
        node.core.pause(ticks);
        node.network.send(&leader, MessageBody::Probe(Bytes::new()));
    }
}

/// Lets the voters campaign one after the other, because the server of the leader has failed.
/// Otherwise, some of a thousand groups would need several elections.
fn replace_leader(node: &mut NodeContext) {
    let membership = node.core.membership();
    let Some(own_entry) = membership.member(node.env.id) else { return };

    // The highest priority campaigns first, and the id breaks ties.
    let rank = |voter: &Member| (Reverse(voter.priority), voter.id);
    let earlier_voters = membership
        .voters()
        .filter(|voter| node.env.is_alive(voter) && rank(voter) < rank(own_entry))
        .count();

    if earlier_voters == 0 {
        node.core.campaign_soon();
    } else {
        let ticks = earlier_voters * response_ticks(node);
        node.core.pause(ticks);
    }
}

/// Returns whether a message need not wake the node, such as a late response to the leader that
/// changes nothing.
fn can_sleep_through(node: &NodeContext, message: &Message) -> bool {
    match &message.body {
        // `handle_sleep_message` decides itself whether to wake the node. A sleeping node can
        // respond to the other two kinds of probes.
        MessageBody::Probe(content) => {
            let probe = Probe::decode(content.clone());
            matches!(probe, Some(Probe::Sleep(_) | Probe::Applied(_) | Probe::Health(_)))
        }
        MessageBody::Raft(raft) => {
            let is_response =
                matches!(raft.kind, RaftKind::AppendResponse | RaftKind::HeartbeatResponse);
            is_response
                && !raft.reject
                && raft.term == node.core.term()
                && has_all_entries(node, message.from)
        }
        _ => false,
    }
}

/// Returns whether this leader knows that a member has all entries.
fn has_all_entries(node: &NodeContext, id: NodeId) -> bool {
    let progress = node.core.progress(id.to_raft());
    progress.is_some_and(|progress| progress.matched == node.core.last().index)
}

/// Returns whether this leader knows that all members have all entries.
fn is_fully_replicated(node: &NodeContext) -> bool {
    node.core.membership().members().all(|member| has_all_entries(node, member.id))
}

/// Returns the members whose servers have failed.
fn failed_members(node: &NodeContext) -> Vec<NodeId> {
    let members = node.core.membership().members();
    members.filter(|member| !node.env.is_alive(member)).map(|member| member.id).collect()
}

/// Returns the number of ticks in which a member responds. It is clearly below an election
/// timeout, because the leader sends no heartbeats in the meantime.
fn response_ticks(node: &NodeContext) -> usize {
    let ticks = node.env.ticks;
    (2 * ticks.heartbeat).min(ticks.election / 4).max(1)
}

/// A pause of zero ticks ends the current pause of the core.
const END_PAUSE: usize = 0;
