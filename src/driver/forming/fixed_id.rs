//! Prevents that a server with a fixed id forms its cluster a second time, after it has lost its
//! disk. It would be a voter with an empty log, and could help to elect a leader that lacks
//! acknowledged commands.
//!
//! Before it writes the first state, the server requests the membership of the other founders.
//! Without a response it continues, because they may not have started yet.

use std::collections::BTreeSet;
use std::time::Instant;

use super::FirstWrite;
use super::state::{Checking, Forming, Phase};
use crate::driver::context::NodeContext;
use crate::driver::messages::{BootstrapResult, RequestKind, Responder};
use crate::membership::{Cluster, Introduction, Member, Membership};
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
        let pending = ask_founders(node, &cluster.membership, self.checks, deadline);

        let checking = Checking { cluster, responder, pending, deadline };
        self.state = Phase::Checking(Box::new(checking));
        self.continue_checking(node)
    }

    /// Handles the response of another founder, and fails the call to `bootstrap` if it shows that
    /// this server has lost its data. Returns the first write if the check has passed.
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

        // If this server has announced its version in the same cluster, it has run there before.
        if let Ok(Reply::Introduced { introduction }) = result
            && let Ok(Introduction { cluster: Some(reported), .. }) =
                Introduction::decode(introduction)
            && reported.id == checking.cluster.id
            && reported.announced(node.env.id).is_some()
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
        let is_finished = checking.pending.is_empty() || checking.deadline <= node.now;
        if !is_finished {
            return None;
        }

        let Phase::Checking(checking) = self.take_state() else { return None };
        Some(self.start_founding(checking.cluster, checking.responder))
    }
}

/// Requests the membership of the other founders. Returns the addresses whose responses to await.
fn ask_founders(
    node: &mut NodeContext,
    founders: &Membership,
    round: u64,
    deadline: Instant,
) -> BTreeSet<String> {
    let mut pending = BTreeSet::new();
    let Some(own_entry) = founders.member(node.env.id) else { return pending };

    // The check looks for a version that this server has announced in the cluster. It is skipped if
    // the caller has supplied a version, which would look like an announced one.
    if !own_entry.version.is_unknown() {
        return pending;
    }

    // The configuration may have no address, so use the address in the list of founders.
    let sender = Member { address: own_entry.address.clone(), ..node.env.member() };
    for founder in founders.members().filter(|founder| founder.id != own_entry.id) {
        let peer = Peer { id: None, address: founder.address.clone() };
        let body = RequestBody::Discover { sender: sender.clone(), proof: None };
        let kind = RequestKind::Discover { round, address: founder.address.clone() };
        let sent = node.send_request(&peer, body, kind, deadline);
        if sent.is_ok() {
            pending.insert(founder.address.clone());
        }
    }
    pending
}
