//! Asks an existing cluster to accept this server, and acts on its responses.

use std::time::Instant;

use super::FirstWrite;
use super::state::{Forming, Joining, Phase};
use crate::common::id::{ClusterId, NodeId};
use crate::driver::context::NodeContext;
use crate::driver::peers::request_kind::RequestKind;
use crate::driver::report::reporter::Source;
use crate::driver::responder::{JoinResult, Responder};
use crate::driver::start::existing_data::ExistingData;
use crate::error::StopReason;
use crate::membership::{LostDisk, MembershipError};
use crate::results::operations::JoinError;
use crate::results::wire::{ReplacementPending, Retry};
use crate::storage::{Identity, WriteBatch};
use crate::transport::{Peer, Rejection, Reply, RequestBody};

impl Forming {
    /// Requests that the cluster at one of `addresses` accepts this server.
    pub(crate) fn join(
        &mut self,
        node: &mut NodeContext,
        addresses: Vec<String>,
        responder: Responder<JoinResult>,
        deadline: Instant,
    ) {
        // Only a server without a cluster can join. If the search has already begun to join
        // automatically, the addresses of the caller replace those that the search has found.
        let is_joining_automatically =
            matches!(self.state, Phase::Joining(Joining { responder: Responder::None, .. }));
        let may_join = matches!(self.state, Phase::Searching) || is_joining_automatically;
        if !may_join {
            responder.fail(JoinError::AlreadyInitialized);
            return;
        }
        if node.env.existing_data == ExistingData::Protected {
            responder.fail(JoinError::ExistingData);
            return;
        }

        // The search passes stored addresses, of which one that works is enough.
        let transport = node.network.transport();
        let error = addresses.iter().find_map(|address| transport.check(address, 0).err());
        if let Some(error) = error
            && !matches!(responder, Responder::None)
        {
            responder.fail(JoinError::Address { reason: error.to_string() });
            return;
        }

        self.state = Phase::Joining(Joining {
            addresses,
            requests: 0,
            last_earlier_request: node.requests.last_number(),
            next_request: node.now,
            deadline,
            responder,
            last_error: None,
        });

        // This check follows the change of phase, because `fail_joining` takes the responder from
        // `Phase::Joining`.
        if !node.env.member().is_valid() {
            let error = JoinError::Rejected { id: node.env.id, source: MembershipError::BadMember };
            self.fail_joining(node, error);
            return;
        }
        self.request_join(node);
    }

    /// Sends a request to join to the next address, if one is due.
    pub(super) fn request_join(&mut self, node: &mut NodeContext) {
        let Phase::Joining(joining) = &mut self.state else { return };
        let config = &node.env.config;

        if joining.deadline <= node.now || joining.addresses.is_empty() {
            let error = joining.take_error(&config.address, &**node.network.transport());
            self.fail_joining(node, error);
            return;
        }

        let deadline = joining.deadline;
        let Some(address) = joining.next_address(node.now, config) else { return };
        let peer = Peer { id: None, address };
        let body = RequestBody::Join { member: node.env.member(), proof: None };
        // If the request was not sent, the next one goes to another address.
        let _ = node.send_request(&peer, body, RequestKind::Join, deadline);
    }

    /// Handles the response to a request to join. Returns the write to start, if this server must
    /// store the id of its new cluster or a new id for itself.
    pub(crate) fn handle_join_response(
        &mut self,
        node: &mut NodeContext,
        request_number: u64,
        result: Result<Reply, Rejection>,
    ) -> Option<FirstWrite> {
        // After one request was accepted, the responses to the others do not matter.
        let Phase::Joining(joining) = &mut self.state else { return None };

        let rejection = match result {
            Ok(Reply::Joined { cluster }) => {
                let responder = joining.responder.take();
                let deadline = joining.deadline;
                self.report_replacement(node, None);
                return Some(self.start_catching_up(node, cluster, responder, deadline));
            }
            // Without a usable response, the requests continue.
            Ok(_) | Err(Rejection::Unknown) => return None,
            // The reason for which an earlier attempt was rejected may be gone by now.
            Err(_) if request_number <= joining.last_earlier_request => return None,
            Err(rejection) => rejection,
        };

        let error = match rejection {
            Rejection::NotApproved => JoinError::NotApproved,
            Rejection::WrongSecret => JoinError::WrongSecret,
            _ => {
                let source = MembershipError::from_rejection(&rejection);
                let may_retry = source.retry() == Retry::Automatic;
                let error = match source {
                    MembershipError::NoLeader(error) => error.into(),
                    source => JoinError::Rejected { id: node.env.id, source },
                };

                // The requests continue, and the error is reported at the deadline.
                if may_retry {
                    joining.last_error = Some(error);
                    return None;
                }
                error
            }
        };
        self.handle_final_rejection(node, &rejection, error)
    }

    /// Ends the attempt to join with `error`. Returns the write of a new id, if one is needed.
    fn handle_final_rejection(
        &mut self,
        node: &mut NodeContext,
        rejection: &Rejection,
        error: JoinError,
    ) -> Option<FirstWrite> {
        // After a lost disk, the leader rejects this server until it has removed the old id. Show
        // in the status what that removal waits for.
        self.report_replacement(node, ReplacementPending::from_rejection(rejection));
        let is_id_used =
            matches!(error, JoinError::Rejected { source: MembershipError::UsedId { .. }, .. });
        self.fail_joining(node, error);

        // An id that was used before can never join. Unless it is configured, draw a new one.
        if is_id_used && node.env.config.id.is_none() {
            return Some(self.replace_id(node));
        }
        None
    }

    /// Stores another random id, and stops the node, because its transport and its application
    /// know the old one. The log has no cluster, and so neither a vote nor an entry of the old id.
    fn replace_id(&mut self, node: &mut NodeContext) -> FirstWrite {
        // A tick in this turn must not begin another write. The shutdown waits for this one.
        self.search = None;
        node.shutdown.fail(StopReason::UsedId);

        let high = node.env.runtime.random() | (1 << 63);
        let low = node.env.runtime.random();
        let id = NodeId::from_random(high, low);
        let identity = Some(Identity { node: id, ..node.env.identity(ClusterId::NIL) });
        FirstWrite::Log(Box::new(WriteBatch { identity, sync: true, ..WriteBatch::default() }))
    }

    /// Publishes why this server, which has lost its disk, cannot replace its old id yet.
    pub(super) fn report_replacement(
        &mut self,
        node: &mut NodeContext,
        pending: Option<ReplacementPending>,
    ) {
        self.replacement_pending_at = pending.is_some().then_some(node.now);

        let mut lost_disks = Vec::new();
        if let Some(pending) = pending {
            let server = node.env.member().label();
            lost_disks.push(LostDisk { server, step: pending.step, old_id: Some(pending.old) });
        }
        node.report_lost_disks(Source::Forming, lost_disks);
    }

    /// Returns to the search. Reports the error to the caller, or in the status if a listed server
    /// has reported the cluster.
    fn fail_joining(&mut self, node: &NodeContext, error: JoinError) {
        let Phase::Joining(joining) = self.take_state() else { return };
        match joining.responder {
            Responder::None => self.report_join_error(node, Some(error)),
            caller => caller.fail(error),
        }
    }
}
