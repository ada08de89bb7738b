//! Prevents that a server with a fixed id forms its cluster a second time, after it has lost its
//! disk. It would be a voter with an empty log, and could help to elect a leader that lacks
//! acknowledged commands.
//!
//! Before it writes the first state, the server requests the membership of the other founders.
//! Without a response it continues, because they may not have started yet.

use std::collections::BTreeSet;

use super::FirstWrite;
use super::state::{Checking, Forming, Phase};
use crate::driver::context::NodeContext;
use crate::driver::messages::{BootstrapResult, RequestKind, Responder};
use crate::membership::{Cluster, Introduction, Member};
use crate::results::operations::BootstrapError;
use crate::transport::{Peer, Rejection, Reply, RequestBody};

impl Forming {
    /// Forms a cluster unless another founder reports that this server was part of it before.
    pub(super) fn check_founders(
        &mut self,
        node: &mut NodeContext,
        cluster: Cluster,
        responder: Responder<BootstrapResult>,
    ) -> Option<FirstWrite> {
        let config = &node.env.config;
        let deadline = node.now + config.election_timeout.min(config.request_timeout);
        self.checks += 1;
        let (round, members) = (self.checks, &cluster.membership);
        let mut pending = BTreeSet::new();
        // A version that the caller has supplied would look like an announced one.
        if let Some(own) = members.member(node.env.id).filter(|own| own.version.is_unknown()) {
            // The configuration may have no address.
            let sender = Member { address: own.address.clone(), ..node.env.member() };
            for Member { address, .. } in members.members().filter(|other| other.id != own.id) {
                let peer = Peer { id: None, address: address.clone() };
                let body = RequestBody::Discover { sender: sender.clone(), proof: None };
                let kind = RequestKind::Discover { round, address: address.clone() };
                if node.send_request(&peer, body, kind, deadline).is_ok() {
                    pending.insert(address.clone());
                }
            }
        }
        let checking = Checking { cluster, responder, pending, deadline };
        self.state = Phase::Checking(Box::new(checking));
        self.continue_checking(node)
    }

    pub(super) fn handle_founder(
        &mut self,
        node: &NodeContext,
        round: u64,
        address: &str,
        result: Result<Reply, Rejection>,
    ) -> Option<FirstWrite> {
        let Phase::Checking(checking) = &mut self.state else { return None };
        // `Unknown` means that no response has arrived, or that the node stops.
        if round != self.checks || result == Err(Rejection::Unknown) {
            return None;
        }
        checking.pending.remove(address);
        if let Ok(Reply::Introduced { introduction }) = result
            && let Ok(Introduction { cluster: Some(found), .. }) =
                Introduction::decode(introduction)
            && found.id == checking.cluster.id
            && found.announced(node.env.id).is_some()
        {
            let responder = checking.responder.take();
            self.state = Phase::Searching;
            responder.fail(BootstrapError::LostData { id: node.env.id });
            return None;
        }
        self.continue_checking(node)
    }

    /// Forms the cluster when all founders have responded, or at the deadline.
    pub(super) fn continue_checking(&mut self, node: &NodeContext) -> Option<FirstWrite> {
        let Phase::Checking(checking) = &self.state else { return None };
        if (checking.pending.is_empty() || checking.deadline <= node.now)
            && let Phase::Checking(checking) = self.take_state()
        {
            return Some(self.found(checking.cluster, checking.responder));
        }
        None
    }
}
