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
use crate::driver::peers::request_kind::RequestKind;
use crate::driver::responder::{BootstrapResult, Responder};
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
        self.check_round += 1;
        let pending = ask_founders(node, &cluster.membership, self.check_round, deadline);

        let checking = Checking { cluster, responder, pending, deadline };
        self.state = Phase::Checking(Box::new(checking));
        self.continue_checking(node)
    }

    /// Handles a response to the check that precedes `bootstrap` on a server with a configured id.
    ///
    /// Such an id survives the loss of the disk, so the server could become a voter again with an
    /// empty log. It therefore asks the other initial members (founders), and `bootstrap` fails if
    /// one of them has seen it run. Returns the write that forms the cluster once the check has
    /// passed.
    pub(super) fn handle_founder(
        &mut self,
        node: &NodeContext,
        round: u64,
        address: &str,
        result: Result<Reply, Rejection>,
    ) -> Option<FirstWrite> {
        let Phase::Checking(checking) = &mut self.state else { return None };
        // Ignore responses to an earlier check. `Unknown` means that no response has arrived, or
        // that the node stops.
        if round != self.check_round || result == Err(Rejection::Unknown) {
            return None;
        }
        checking.pending.remove(address);

        // A founder adds its software version to the membership only after it has stored the
        // initial state. So if the same cluster knows the version of this server, this server once
        // had data, and has lost it.
        if let Ok(Reply::Introduced { introduction }) = result
            && let Ok(Introduction { cluster: Some(peer_cluster), .. }) =
                Introduction::decode(introduction)
            && peer_cluster.id == checking.cluster.id
            && peer_cluster.announced(node.env.id).is_some()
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
        Some(self.start_founding(checking.cluster, super::FIRST_LOG_ID, checking.responder))
    }
}

/// Requests the membership from the other initial members, to find out whether this server has run
/// in their cluster before. Returns the addresses whose responses to await.
fn ask_founders(
    node: &mut NodeContext,
    founders: &Membership,
    round: u64,
    deadline: Instant,
) -> BTreeSet<String> {
    let mut pending = BTreeSet::new();
    let Some(own_entry) = founders.member(node.env.id) else { return pending };

    // The sign of an earlier run is that this server has added its version to the membership. If
    // the caller of `bootstrap` has supplied a version, that proves nothing, so skip the check.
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
