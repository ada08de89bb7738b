//! Finds the addresses of other servers in the membership and in received messages.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::common::id::{NodeId, RaftId};
use crate::common::limits::Limits;
use crate::membership::{Member, Membership};
use crate::transport::Peer;

/// Remembers the addresses of senders, if the membership has no address or another one.
///
/// A lagging member may not know its new leader or the new address of its leader, and must be able
/// to respond to it.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    reported: VecDeque<ReportedAddress>,
    limits: Arc<Limits>,
}

#[derive(Debug)]
struct ReportedAddress {
    id: NodeId,
    address: Arc<str>,
    /// If set, messages to a member are sent to this address instead of the one in the membership.
    /// Either may be wrong, so each failure to reach the member selects the other one.
    in_use: bool,
}

impl Peers {
    pub(super) fn new(limits: Arc<Limits>) -> Self {
        Self { reported: VecDeque::new(), limits }
    }

    /// Remembers the address of a sender, unless the membership has it. Returns `false` if the
    /// engine would mistake the sender for another server, because it sees only a part of the id.
    pub(crate) fn note_sender(
        &mut self,
        membership: &Membership,
        from: NodeId,
        address: &Arc<str>,
    ) -> bool {
        match membership.by_raft_id(from.to_raft()) {
            Some(member) if member.id != from => return false,
            Some(member) if *member.address == **address => {
                self.reported.retain(|reported| reported.id != from);
            }
            _ if address.is_empty() => {}
            _ => self.remember(membership, from, address),
        }
        true
    }

    /// Remembers the addresses of the members of `before` that are not in `now`. One of them may
    /// have requested its removal, and await the response.
    pub(crate) fn remember_former_members(&mut self, before: &Membership, now: &Membership) {
        let is_former = |member: &&Member| now.by_raft_id(member.id.to_raft()).is_none();
        for former in before.all_members().filter(is_former) {
            if self.reported(former.id.to_raft()).is_none() {
                self.remember(now, former.id, &former.address.as_str().into());
            }
        }
    }

    /// Selects the other address of a server, if it has reported one, because it could not be
    /// reached at the address that [`find`](Self::find) returned.
    pub(crate) fn unreachable(&mut self, raft_id: RaftId) {
        for reported in &mut self.reported {
            if reported.id.to_raft() == raft_id {
                reported.in_use = !reported.in_use;
            }
        }
    }

    /// Returns the id of a server and the address to try next, if the server is known.
    pub(crate) fn find(&self, membership: &Membership, raft_id: RaftId) -> Option<Peer> {
        let reported = self.reported(raft_id);
        let (id, address) = match (membership.by_raft_id(raft_id), reported) {
            (Some(member), Some(reported)) if reported.in_use => (member.id, &*reported.address),
            (Some(member), _) => (member.id, &*member.address),
            (None, Some(reported)) => (reported.id, &*reported.address),
            (None, None) => return None,
        };
        Some(Peer { id: Some(id), address: address.to_owned() })
    }

    /// Returns the id of a server. Unlike [`find`](Self::find), this does not copy its address.
    pub(crate) fn id(&self, membership: &Membership, raft_id: RaftId) -> Option<NodeId> {
        let member = membership.by_raft_id(raft_id).map(|member| member.id);
        member.or_else(|| self.reported(raft_id).map(|reported| reported.id))
    }

    /// Returns whether a member reports another address than the one in the membership.
    pub(crate) fn has_moved(&self, membership: &Membership, id: NodeId) -> bool {
        let Some(member) = membership.member(id) else { return false };
        self.reported(id.to_raft()).is_some_and(|reported| *reported.address != *member.address)
    }

    /// Remembers an address. If the list is full, the oldest sender that is not a member is dropped
    /// first. Otherwise, other servers could displace a member that has moved.
    fn remember(&mut self, membership: &Membership, from: NodeId, address: &Arc<str>) {
        if let Some(known) = self.reported.iter_mut().find(|reported| reported.id == from) {
            if known.address != *address {
                known.address = Arc::clone(address);
            }
            return;
        }

        if self.limits.max_remembered_senders.is_full(self.reported.len()) {
            let is_member = |id: NodeId| membership.by_raft_id(id.to_raft()).is_some();
            let non_member = self.reported.iter().position(|reported| !is_member(reported.id));
            match non_member {
                Some(index) => self.reported.remove(index),
                None if is_member(from) => self.reported.pop_front(),
                None => return,
            };
        }

        let address = Arc::clone(address);
        self.reported.push_back(ReportedAddress { id: from, address, in_use: false });
    }

    fn reported(&self, raft_id: RaftId) -> Option<&ReportedAddress> {
        self.reported.iter().find(|reported| reported.id.to_raft() == raft_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(n: u64, address: &str) -> Option<Peer> {
        Some(Peer { id: Some(n.into()), address: address.into() })
    }

    #[test]
    fn remembered_senders_are_limited() {
        let membership = Membership::first([Member::voter(1.into(), "one")]);
        let mut peers = Peers::default();
        for n in 2..=18 {
            assert!(peers.note_sender(&membership, n.into(), &format!("at {n}").into()));
        }
        assert_eq!(peers.find(&membership, RaftId(2)), None);
        assert!(peers.note_sender(&membership, 18.into(), &"new".into()));
        assert_eq!(peers.find(&membership, RaftId(18)), peer(18, "new"));
        let mut twin = NodeId::from(1).to_bytes();
        twin[15] = 1;
        let twin = NodeId::from_bytes(twin).unwrap();
        assert!(!peers.note_sender(&membership, twin, &"elsewhere".into()));
        peers.unreachable(RaftId(1));
        assert_eq!(peers.find(&membership, RaftId(1)), peer(1, "one"));
    }

    #[test]
    fn moved_member_is_not_evicted() {
        let membership = Membership::first([Member::voter(1.into(), "old")]);
        let mut peers = Peers::default();
        peers.note_sender(&membership, 1.into(), &"new".into());
        peers.unreachable(RaftId(1));
        for n in 2..=40 {
            peers.note_sender(&membership, n.into(), &format!("at {n}").into());
        }
        assert_eq!(peers.find(&membership, RaftId(1)), peer(1, "new"));
        assert_eq!(peers.find(&membership, RaftId(40)), peer(40, "at 40"));
    }

    #[test]
    fn addresses_of_moved_member_alternate() {
        let membership = Membership::first([Member::voter(1.into(), "old")]);
        let mut peers = Peers::default();
        peers.unreachable(RaftId(1));
        assert!(peers.note_sender(&membership, 1.into(), &"".into()));
        assert!(peers.note_sender(&membership, 1.into(), &"new".into()));
        for address in ["old", "new", "old", "new"] {
            assert_eq!(peers.find(&membership, RaftId(1)), peer(1, address));
            peers.unreachable(RaftId(1));
            assert!(peers.note_sender(&membership, 1.into(), &"new".into()));
        }
        // The member has returned to its old address, or the membership was updated.
        assert!(peers.note_sender(&membership, 1.into(), &"old".into()));
        peers.unreachable(RaftId(1));
        assert_eq!(peers.find(&membership, RaftId(1)), peer(1, "old"));
    }
}
