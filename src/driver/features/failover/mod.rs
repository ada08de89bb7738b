//! Lets a voter test whether the machine of its silent leader has vanished.
//!
//! The transport runs the test, and `src/core/engine/failover.rs` uses the evidence. A silent
//! machine only counts while this server hears from a quorum. Otherwise, the whole network may have
//! failed, and the leader should stay if it returns soon.
//!
//! A test begins when a heartbeat is missing or the connection is lost. The TCP transport makes
//! eight attempts to connect, and waits for a tenth of the election timeout plus three times the
//! second longest of its last 16 round trips. The result counts for half an election timeout.
//!
//! Its other parts:
//!
//! - `src/core/engine/failover.rs` shares the evidence between the voters, and decides which of
//!   them campaigns first.
//! - `transports/tcp/src/redial.rs` detects a process that has ended.
//! - This file and `transports/tcp/src/vanished.rs` detect a machine that has vanished.
//! - `src/core/promises.rs` tracks the promises behind lease reads, which a fast election must
//!   keep.
//! - `src/driver/peers/pending_requests.rs` ends requests to the old leader, so that they can be
//!   retried.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use crate::common::id::RaftId;
use crate::driver::context::NodeContext;
use crate::membership::Role;
use crate::runtime::BoxFuture;
use crate::transport::probe::AppliedMessage;
use crate::transport::{MachineState, MessageBody, RaftKind};

pub(crate) struct LeaderWatch {
    /// `None` unless this server is a voter that could use evidence.
    leader: Option<RaftId>,
    heard_at: Instant,
    /// Until then, a lost connection is a reason for a test. Late messages may follow such a loss.
    suspect_until: Instant,
    silence: Option<Box<Silence>>,
    /// Whether a test may restart the election timer, which it does once after each heartbeat. A
    /// leader that has stepped down still sends other messages. Each of them begins a new silence,
    /// whose slow test would put off the election again.
    may_restart_timer: bool,
}

/// What has happened since the leader became suspect. Its next message ends this.
#[derive(Default)]
struct Silence {
    test: Option<Test>,
    /// The earliest time of the next test, after one without evidence.
    paused_until: Option<Instant>,
    /// The first message of each member that no test has used yet.
    contacts: BTreeMap<RaftId, Instant>,
    /// Whether a test has got no response.
    was_unanswered: bool,
    has_responded: bool,
}

struct Test {
    began: Instant,
    has_contacted_voters: bool,
    result: BoxFuture<'static, MachineState>,
}

impl LeaderWatch {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            leader: None,
            heard_at: now,
            suspect_until: now,
            silence: None,
            may_restart_timer: true,
        }
    }

    pub(crate) fn handle_message(&mut self, node: &NodeContext, from: RaftId, body: &MessageBody) {
        if self.leader == Some(from) {
            self.heard_at = node.now;
            self.silence = None;
            self.may_restart_timer |= proves_leadership(body);
        } else if let Some(silence) = &mut self.silence
            && node.core.membership().by_raft_id(from).is_some()
        {
            silence.contacts.entry(from).or_insert(node.now);
        }
    }

    /// Handles the loss of a connection. If a container ends, its address vanishes, too.
    pub(crate) fn handle_unreachable(&mut self, node: &mut NodeContext, peer: RaftId) {
        if self.leader == Some(peer) {
            self.suspect_until = node.now + node.env.config.tick;
            self.test_if_due(node);
        }
    }

    pub(crate) fn tick(&mut self, node: &mut NodeContext) {
        let leader = watched_leader(node);
        if leader != self.leader {
            *self = Self { leader, ..Self::new(node.now) };
        }
        self.test_if_due(node);
    }

    /// Handles the result of the test. Returns whether there is one.
    pub(crate) fn poll(&mut self, node: &mut NodeContext, cx: &mut Context<'_>) -> bool {
        let (Some(leader), Some(silence)) = (self.leader, &mut self.silence) else { return false };
        let Some(test) = &mut silence.test else { return false };
        let Poll::Ready(result) = test.result.as_mut().poll(cx) else {
            // Contact the others only now, because many transports have no test. A voter
            // responds to this probe even while its group sleeps.
            if !test.has_contacted_voters {
                test.has_contacted_voters = true;
                node.send_probes(AppliedMessage::Request, |member| {
                    member.role == Role::Voter && member.id.to_raft() != leader
                });
            }
            return false;
        };
        let began = test.began;
        silence.test = None;

        // The next tick repeats the test.
        match result {
            MachineState::Responds => {
                silence.handle_response(node, began, &mut self.may_restart_timer);
            }
            MachineState::Unknown => silence.handle_no_evidence(node),
            MachineState::Vanished => silence.handle_vanished(node, leader, began),
        }
        true
    }

    fn test_if_due(&mut self, node: &mut NodeContext) {
        let Some(leader) = self.leader else { return };
        let config = &node.env.config;
        let heartbeat_interval = config.tick * u32::try_from(node.env.ticks.heartbeat).unwrap_or(1);
        let overdue_at = self.heard_at + heartbeat_interval + config.tick / 2;
        if node.now < overdue_at && self.suspect_until <= node.now {
            return;
        }

        let silence = self.silence.get_or_insert_default();
        if silence.test.is_some() || silence.paused_until.is_some_and(|until| node.now < until) {
            return;
        }
        let Some(peer) = node.network.peers.find(node.core.membership(), leader) else { return };

        // Even after a lost connection, there is no evidence before a heartbeat is missing.
        let patience = patience(node).max(overdue_at.saturating_duration_since(node.now));
        let transport = Arc::clone(node.network.transport());
        let result = Box::pin(async move { transport.test_machine(&peer, patience).await });
        silence.test = Some(Test { began: node.now, has_contacted_voters: false, result });
    }
}

impl Silence {
    fn handle_vanished(&mut self, node: &mut NodeContext, leader: RaftId, began: Instant) {
        self.was_unanswered = true;

        // A contact counts if some attempts have followed it. Later ones serve the next test.
        let half_test = patience(node) / 2;
        let latest = began + half_test.max((node.now - began) * 2 / 5);
        let is_early = |at: &Instant| *at <= latest && *at + half_test <= node.now;
        let was_connected = node.core.membership().has_majority(|id| {
            id == node.core.raft_id() || self.contacts.get(&id).is_some_and(is_early)
        });
        self.contacts.retain(|_, at| !is_early(at));

        if was_connected {
            node.core.handle_vanished(leader);
        }
    }

    fn handle_no_evidence(&mut self, node: &mut NodeContext) {
        self.paused_until = Some(node.now + patience(node));
        self.contacts.clear();
        node.core.withdraw_vanished();
    }

    fn handle_response(&mut self, node: &mut NodeContext, began: Instant, may_restart: &mut bool) {
        self.handle_no_evidence(node);
        let was_interrupted = self.was_unanswered || node.now > began + 2 * patience(node);

        if self.has_responded {
            // The process runs, so its heartbeats are probably only delayed by lost packets.
            node.core.skip_turns();
        } else if was_interrupted && std::mem::take(may_restart) {
            // The network is back, but TCP may wait as long again before it repeats the heartbeats.
            node.core.restart_election_timer();
        }
        self.has_responded = true;
    }
}

fn proves_leadership(body: &MessageBody) -> bool {
    let MessageBody::Raft(message) = body else { return false };
    matches!(message.kind, RaftKind::Append | RaftKind::Heartbeat)
}

fn watched_leader(node: &NodeContext) -> Option<RaftId> {
    let leader = node.core.leader().filter(|_| !node.core.is_leader())?;
    (node.is_voter() && node.core.may_elect_early()).then_some(leader)
}

/// Returns the time of a test, to which the transport adds its round trips.
fn patience(node: &NodeContext) -> Duration {
    node.env.config.election_timeout / 10
}
