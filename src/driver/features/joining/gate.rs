//! Checks requests of servers that are not members, with the join policy of the application.

use std::time::{Duration, Instant};

use crate::common::id::NodeId;
use crate::common::limits::Limits;
use crate::driver::context::NodeContext;
use crate::membership::Member;
use crate::results::event::{EventKind, JoinRejection};
use crate::transport::{Rejection, Request, RequestBody, RequestId, Route};

/// Applies the join policy, and reports rejected servers.
#[derive(Debug)]
pub(crate) struct JoinGate {
    /// The earliest time at which the next rejected server is reported. An unknown host can send
    /// any number of requests.
    next_join_report: Instant,
    /// The earliest time at which the next request of a server that is not a member is reported.
    next_request_report: Instant,
    /// The joining servers that this leader is contacting. The oldest contact is first.
    contacts: Vec<Contact>,
}

/// A request of this leader that a joining server must respond to before it is added.
#[derive(Debug)]
struct Contact {
    request_number: u64,
    joiner: Joiner,
}

/// A server that wants to join, and that the join policy has approved.
#[derive(Debug)]
pub(crate) struct Joiner {
    /// The request to join.
    pub(crate) id: RequestId,
    pub(crate) member: Member,
    pub(crate) deadline: Instant,
}

impl JoinGate {
    pub(crate) fn new(now: Instant) -> Self {
        Self { next_join_report: now, next_request_report: now, contacts: Vec::new() }
    }

    /// Checks the secret of a request to join. The first member that receives the request does
    /// this, so that a request without a valid secret does not affect other members.
    ///
    /// The error is the response; `None` means that no response is sent.
    pub(crate) fn check_secret(
        &mut self,
        node: &NodeContext,
        request: &Request,
    ) -> Result<(), Option<Rejection>> {
        let (member, proof) = match &request.body {
            RequestBody::Discover { sender, proof } => (sender, proof),
            RequestBody::Join { member, proof } => (member, proof),
            // Requests that only members may send need no secret.
            body if body.properties().route == Route::MemberToLeader => return Ok(()),
            // Drop anything else: it is open to non-members, but has no proof of the secret.
            _ => return Err(None),
        };

        if !member.is_valid() {
            // `Raft::join` validates the member, so this request is malformed. Do not respond,
            // because even its address may have any length.
            node.shared.count(|counters| counters.rejected_joins += 1);
            return Err(None);
        }

        let policy = &node.env.config.join_policy;
        let checked = policy.check_secret(node.env.group, request.id, member, proof.as_ref());
        checked.map_err(|rejection| Some(self.reject(node, member, rejection)))
    }

    /// Checks whether the application permits `member` to join. The leader calls this for a request
    /// to join, and the member that responds for a discovery request.
    pub(crate) fn check_approval(
        &mut self,
        node: &NodeContext,
        member: &Member,
    ) -> Result<(), Rejection> {
        let checked = node.env.config.join_policy.check_approval(member);
        checked.map_err(|rejection| self.reject(node, member, rejection))
    }

    /// Records the request `number` to a joining server, which must respond before it is added.
    pub(crate) fn begin_contact(&mut self, number: u64, joiner: Joiner, limits: &Limits) {
        if limits.max_joiner_contacts.is_full(self.contacts.len()) {
            self.contacts.remove(0);
        }
        self.contacts.push(Contact { request_number: number, joiner });
    }

    /// Returns whether this leader awaits responses of joining servers.
    pub(crate) fn is_contacting(&self) -> bool {
        !self.contacts.is_empty()
    }

    /// Returns whether the request `number` awaits a response of this joining server.
    pub(crate) fn has_contacted(&self, from: NodeId, number: u64) -> bool {
        self.contacts.iter().any(|contact| contact.awaits(from, number))
    }

    /// Removes and returns the joining server that has responded to the request `number`. Any
    /// response proves that this leader can reach the server.
    pub(crate) fn take_contacted(&mut self, from: NodeId, number: u64) -> Option<Joiner> {
        let position = self.contacts.iter().position(|contact| contact.awaits(from, number))?;
        Some(self.contacts.remove(position).joiner)
    }

    /// Reports joining servers that did not respond before the deadline, unless they have become
    /// members.
    pub(crate) fn expire(&mut self, node: &NodeContext) {
        let expired: Vec<Contact> =
            self.contacts.extract_if(.., |contact| contact.joiner.deadline <= node.now).collect();

        for contact in expired {
            let member = contact.joiner.member;
            if node.core.membership().member(member.id).is_none() {
                self.report(node, &member, JoinRejection::Unreachable);
            }
        }
    }

    /// Reports a request that only members may send.
    pub(crate) fn report_unknown(&mut self, node: &NodeContext, from: NodeId) {
        node.shared.count(|counters| counters.rejected_requests += 1);
        if node.now >= self.next_request_report {
            self.next_request_report = node.now + WARNING_INTERVAL;
            node.shared.record(EventKind::RequestRejected { from });
        }
    }

    /// Counts and reports a rejection by the join policy, and returns it as the response.
    fn reject(&mut self, node: &NodeContext, member: &Member, rejection: Rejection) -> Rejection {
        node.shared.count(|counters| counters.rejected_joins += 1);

        let reason = match rejection {
            Rejection::WrongSecret => JoinRejection::WrongSecret,
            _ => JoinRejection::NotApproved,
        };
        self.report(node, member, reason);
        rejection
    }

    /// Reports a rejected server, unless one was reported a moment ago.
    pub(crate) fn report(&mut self, node: &NodeContext, member: &Member, reason: JoinRejection) {
        if node.now >= self.next_join_report {
            self.next_join_report = node.now + WARNING_INTERVAL;
            node.shared.record(EventKind::JoinRejected {
                id: member.id,
                address: member.address.clone(),
                reason,
            });
        }
    }
}

impl Contact {
    /// Returns whether this contact awaits the response of `from` to the request `number`.
    fn awaits(&self, from: NodeId, number: u64) -> bool {
        self.request_number == number && self.joiner.member.id == from
    }
}

/// The minimum time between two warnings about rejected servers.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);
