//! Prevents that a server with a fixed id forms its cluster a second time, after it has lost its
//! disk. It would be a voter with an empty log, and could help to elect a leader that lacks
//! acknowledged commands.
//!
//! Before it writes the first state, the server requests the membership of the other founders.
//! Without a response it continues, because they may not have started yet.

use std::collections::BTreeSet;

use super::state::{Checking, State};
use crate::driver::Driver;
use crate::driver::messages::{BootstrapResult, RequestKind, Responder};
use crate::membership::{Cluster, Introduction, Member};
use crate::results::operations::BootstrapError;
use crate::transport::{Peer, Rejection, Reply, RequestBody};

impl Driver {
    /// Forms a cluster unless another founder reports that this server was part of it before.
    pub(super) fn check_founders(
        &mut self,
        cluster: Cluster,
        responder: Responder<BootstrapResult>,
    ) {
        let config = &self.env.config;
        let deadline = self.now + config.election_timeout.min(config.request_timeout);
        self.forming.checks += 1;
        let (round, members) = (self.forming.checks, &cluster.membership);
        let mut pending = BTreeSet::new();
        // A version that the caller has supplied would look like an announced one.
        if let Some(own) = members.member(self.env.id).filter(|own| own.version.is_unknown()) {
            // The configuration may have no address.
            let sender = Member { address: own.address.clone(), ..self.env.member() };
            for Member { address, .. } in members.members().filter(|other| other.id != own.id) {
                let peer = Peer { id: None, address: address.clone() };
                let body = RequestBody::Discover { sender: sender.clone(), proof: None };
                let kind = RequestKind::Discover { round, address: address.clone() };
                if self.send_request(&peer, body, kind, deadline).is_ok() {
                    pending.insert(address.clone());
                }
            }
        }
        let checking = Checking { cluster, responder, pending, deadline };
        self.forming.state = State::Checking(Box::new(checking));
        self.continue_checking();
    }

    pub(super) fn handle_founder(
        &mut self,
        round: u64,
        address: &str,
        result: Result<Reply, Rejection>,
    ) {
        let State::Checking(checking) = &mut self.forming.state else { return };
        // `Unknown` means that no response has arrived, or that the node stops.
        if round != self.forming.checks || result == Err(Rejection::Unknown) {
            return;
        }
        checking.pending.remove(address);
        if let Ok(Reply::Introduced { introduction }) = result
            && let Ok(Introduction { cluster: Some(found), .. }) =
                Introduction::decode(introduction)
            && found.id == checking.cluster.id
            && found.announced(self.env.id).is_some()
        {
            let responder = checking.responder.take();
            self.forming.state = State::Searching;
            return responder.fail(BootstrapError::LostData { id: self.env.id });
        }
        self.continue_checking();
    }

    /// Forms the cluster when all founders have responded, or at the deadline.
    pub(super) fn continue_checking(&mut self) {
        let State::Checking(checking) = &self.forming.state else { return };
        if (checking.pending.is_empty() || checking.deadline <= self.now)
            && let State::Checking(checking) = self.forming.take_state()
        {
            self.found(checking.cluster, checking.responder);
        }
    }
}
