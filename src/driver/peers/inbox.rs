//! Receives messages and snapshots from the transport.

use async_trait::async_trait;

use super::inbound::Inbound;
use crate::common::id::{ClusterId, NodeId};
use crate::core::is_valid_snapshot;
use crate::driver::shared::SharedNode;
use crate::driver::shared::mailbox::Rejected;
use crate::error::Removed;
use crate::membership::Membership;
use crate::results::event::EventKind;
use crate::runtime::ByteReader;
use crate::transport::{
    Admission, Inbox, Local, Message, MessageBody, RaftKind, Rejection, Reply, Response, Route,
    StreamRejected,
};

#[async_trait]
impl Inbox for SharedNode {
    fn local(&self) -> Local {
        Self::local(self)
    }

    fn deliver(&self, message: Message) {
        if !self.accepts_message(&message) {
            self.count(|counters| counters.misdirected += 1);
            return;
        }

        let queued = self.inbound.push(Inbound::Message(message));
        if let Err(Rejected::Full(_)) = queued {
            self.count(|counters| counters.overflowed += 1);
        }
    }

    fn unreachable(&self, peer: NodeId) {
        // If the mailbox is full, this report is lost. The transport reports again when the next
        // message fails.
        let _ = self.inbound.push(Inbound::Unreachable(peer));
    }

    fn gone(&self, peer: NodeId) {
        // If the mailbox is full, the election timeout applies.
        let _ = self.inbound.push(Inbound::Gone(peer));
    }

    fn out_of_descriptors(&self) {
        self.note_lack_of_descriptors();
    }

    /// Stores a snapshot of the leader, and passes it to the event loop, which installs it.
    async fn receive_stream(&self, head: Message, body: ByteReader) -> Result<(), StreamRejected> {
        if !self.accepts_message(&head) {
            self.count(|counters| counters.misdirected += 1);
            return Err(StreamRejected::NotNeeded);
        }

        let from = head.from;
        let MessageBody::Raft(message) = head.body else { return Err(StreamRejected::NotNeeded) };
        let Some(meta) = message.snapshot.clone() else { return Err(StreamRejected::NotNeeded) };
        if message.kind != RaftKind::Snapshot || !self.needs_snapshot(meta.log_id.index) {
            return Err(StreamRejected::NotNeeded);
        }

        // The node may start from any stored snapshot, so this one is checked before it is stored.
        if !is_valid_snapshot(&message) {
            return Err(StreamRejected::Failed("the snapshot is invalid".to_owned()));
        }

        // A server may be removed while it heals. It could not start from a later state.
        let membership = Membership::decode(meta.system.clone()).unwrap_or_default();
        let own_id = Self::local(self).node;
        if membership.all_members().all(|member| member.id != own_id) {
            return Err(StreamRejected::NotNeeded);
        }

        // The permit excludes other snapshots until this one is installed and restored.
        let permit = self.reception.permit.try_lock_owned().ok_or(StreamRejected::Busy)?;
        self.receive_snapshot(from, &meta, message.snapshot_from, body).await?;

        // Bypass the limit of the mailbox: there is only one snapshot at a time, and the leader
        // would have to send a dropped one again.
        let reported = self.inbound.push_last(Inbound::Snapshot { from, message, permit });
        reported.map_err(|_| StreamRejected::Stopped)
    }

    fn accepts(&self, cluster: ClusterId, node: NodeId) -> Admission {
        let local = Self::local(self);
        let both_initialized = !cluster.is_nil() && !local.cluster.is_nil();
        let is_other_cluster = both_initialized && cluster != local.cluster;
        if node == local.node || is_other_cluster {
            self.count(|counters| counters.misdirected += 1);
            return Admission::Rejected;
        }

        if let Some(removed) = self.removal(node)
            && both_initialized
            && !self.with_state(|state| state.withholds_removal(node))
        {
            return Admission::Removed(removed);
        }
        Admission::Accepted
    }

    fn is_name_of(&self, id: NodeId, name: &str) -> bool {
        self.with_state(|node| {
            let known = node.membership.all_members().find(|member| member.id == id);
            known.is_none_or(|member| member.may_have_name(name))
        })
    }

    fn removed(&self, by: NodeId, removed: Removed) {
        // Reports of other senders are ignored, because an unknown host may want to stop this
        // server.
        let is_member =
            self.with_state(|node| node.membership.all_members().any(|member| member.id == by));
        if is_member {
            self.record_removal(removed);
        }
    }
}

impl SharedNode {
    /// Returns whether a snapshot at `position` is beyond the commit index, or can replace a state
    /// that a quorum has outvoted.
    fn needs_snapshot(&self, position: u64) -> bool {
        position > self.fence.paused_at().unwrap_or_else(|| self.with_state(|node| node.commit))
    }

    /// Records a removal that this server finds in its own log. A removal by autopilot counts only
    /// when a member reports it, because the log does not show whether a quorum knows of it.
    pub(in crate::driver) fn record_stored_removal(&self) {
        if let Some(removed) = self.removal(self.id()).filter(|removed| !removed.by_autopilot) {
            self.record_removal(removed);
        }
    }

    /// Returns the response to requests of the server `id`, if it was removed.
    pub(in crate::driver) fn refusal(&self, id: NodeId) -> Option<Rejection> {
        let removed = self.removal(id)?;
        let is_withheld = self.with_state(|node| node.withholds_removal(id));
        Some(if is_withheld { Rejection::NotLeader } else { Rejection::Removed(removed) })
    }

    /// Stops serving requests, because the cluster has removed this server.
    pub(in crate::driver) fn record_removal(&self, removed: Removed) {
        let mut is_new = false;
        self.publish(|node| {
            // The other server may be far behind, and this id may have been added again.
            let outdated = node.membership.index() > removed.index
                && node.membership.member(node.id).is_some();
            is_new = node.removed.is_none() && !outdated && !node.cluster.is_nil();
            if is_new {
                node.removed = Some(removed);
            }
            is_new
        });

        if is_new {
            self.record(EventKind::Removed(removed));
            // If the mailbox is full, the event loop runs soon anyway.
            let _ = self.inbound.push(Inbound::Removed);
        }
    }

    /// Returns whether a message is meant for this server, and its sender may send it. This
    /// compares the ids in the message with the `local` cluster, group and node id.
    fn accepts_message(&self, message: &Message) -> bool {
        let local = Self::local(self);
        let from_other_server = message.group == local.group && message.from != local.node;
        let to_this_server = message.to.is_none_or(|to| to == local.node);
        if !from_other_server || !to_this_server {
            return false;
        }

        // A nil cluster id means "no cluster yet". Such a sender may only request discovery
        // (`AnyToAny`), or to join (`AnyToLeader`) if this server has a cluster.
        if message.cluster.is_nil()
            && let MessageBody::Request(request) = &message.body
        {
            return match request.body.properties().route {
                Route::AnyToAny => true,
                Route::AnyToLeader => !local.cluster.is_nil(),
                Route::MemberToLeader => false,
            };
        }

        // Of all other messages, a server without a cluster accepts only responses.
        if local.cluster.is_nil() {
            return matches!(message.body, MessageBody::Response(_));
        }

        // Only the sender has no cluster: it may respond to discovery with an introduction.
        if message.cluster.is_nil() {
            return is_introduction(&message.body);
        }

        // The normal case: both servers have a cluster.
        message.cluster == local.cluster
    }
}

/// Returns whether a message responds to a discovery request.
fn is_introduction(body: &MessageBody) -> bool {
    let MessageBody::Response(Response { result, .. }) = body else { return false };
    matches!(result, Ok(Reply::Introduced { .. }) | Err(Rejection::WrongSecret))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use futures::executor::block_on;
    use futures::io::Cursor;

    use super::*;
    use crate::common::id::{GroupId, LogId};
    use crate::config::Config;
    use crate::driver::NodeState;
    use crate::driver::shared::budget::Budget;
    use crate::driver::shared::status_cell::StatusCell;
    use crate::membership::Member;
    use crate::results::status::Status;
    use crate::storage::{MemorySnapshotStore, SnapshotMeta, SnapshotStore as _};
    use crate::transport::RaftMessage;

    fn shared(snapshots: Arc<MemorySnapshotStore>) -> SharedNode {
        let (cluster, node) = (ClusterId::from_random(1, 2), NodeId::from(1));
        let local = Local { cluster, group: GroupId(0), node };
        let status = StatusCell::new(NodeState::new(node, cluster), Status::new(node));
        SharedNode::new(
            &Config::default(),
            local,
            status,
            snapshots,
            crate::runtime::sim::Sim::new(1).process(1),
            None,
            Budget::new(1),
        )
    }

    /// P40.
    #[test]
    fn invalid_snapshot_is_not_stored() {
        let store = Arc::new(MemorySnapshotStore::new());
        let shared = shared(store.clone());
        let send = |system: Bytes| {
            let log_id = LogId { term: 1, index: 9 };
            let raft = RaftMessage {
                kind: RaftKind::Snapshot,
                term: 1,
                snapshot: Some(SnapshotMeta { log_id, system, size_bytes: 4 }),
                ..RaftMessage::default()
            };
            let head = Message {
                cluster: shared.local().cluster,
                group: GroupId(0),
                from: 2.into(),
                from_address: Arc::from("a2"),
                to: Some(1.into()),
                body: MessageBody::Raft(raft),
            };
            block_on(shared.receive_stream(head, Box::pin(Cursor::new(b"body"))))
        };
        assert!(matches!(send(Bytes::new()), Err(StreamRejected::Failed(_))), "without members");
        assert!(block_on(store.list()).unwrap().is_empty());
        let leader = Member::voter(2.into(), "a2").with_name("n2");
        let after_removal = Membership::first([leader.clone()]);
        assert_eq!(send(after_removal.encode()), Err(StreamRejected::NotNeeded));

        let members = Membership::first([Member::voter(1.into(), "a1"), leader]);
        assert_eq!(send(members.encode()), Ok(()));
        assert_eq!(block_on(store.list()).unwrap().len(), 1);
        // A second snapshot would replace the body of the first one, but not its length.
        assert_eq!(send(members.encode()), Err(StreamRejected::Busy), "not installed yet");
        shared.inbound.close();
        assert!(shared.reception.permit.try_lock_owned().is_some());
    }
}
