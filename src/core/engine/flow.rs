//! Flow control: decides when a leader sends entries and its commit index to the followers.

use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::Engine;
use crate::common::id::RaftId;
use crate::transport::RaftMessage;

impl Engine {
    pub(crate) fn defer_commit_index(&mut self) {
        self.raw.skip_bcast_commit(true);
    }

    pub(crate) fn announce_commit(&mut self) {
        self.announced = self.raw.raft.raft_log.committed;
        self.guarded(|engine| engine.raw.raft.bcast_append());
    }

    pub(crate) fn resume_probes(&mut self, peer: RaftId) {
        self.probes.end(peer);
    }

    /// Sends each follower all entries that the flow control allows. The engine alone would send
    /// one message per proposal and then wait for a response.
    pub(super) fn send_appends(&mut self) {
        let raft = &mut self.raw.raft;
        let last = raft.raft_log.last_index();
        let peers: Vec<u64> =
            raft.prs().iter().map(|(&id, _)| id).filter(|&id| id != raft.id).collect();
        for peer in peers {
            let mut next = 0;
            while let Some(progress) = raft.prs().get(peer)
                && !progress.is_paused()
                && progress.state == ProgressState::Replicate
                && (next + 1..=last).contains(&progress.next_idx)
            {
                next = progress.next_idx;
                raft.send_append(peer);
            }
        }
    }

    /// Passes a message to the engine.
    ///
    /// If a follower has the maximum number of appends in flight, its heartbeat responses cause at
    /// most one more per heartbeat interval. Otherwise, frequent reads would fill the queue of a
    /// slow connection.
    pub(super) fn step_with_limit(&mut self, message: Message) -> raft::Result<()> {
        self.adapt_window(&message);
        let (from, leads) =
            (RaftId(message.from), self.is_leader() && message.term == self.raw.raft.term);
        let progress = self.raw.raft.mut_prs().get_mut(from.0);
        let full = progress.filter(|progress| {
            let is_heartbeat = message.msg_type == MessageType::MsgHeartbeatResponse;
            let is_full = progress.state == ProgressState::Replicate && progress.ins.full();
            leads && is_heartbeat && is_full && !self.probes.may_send_extra(from)
        });
        let in_flight = full.map(|progress| {
            let in_flight = progress.ins.clone();
            // The engine now sends nothing, although it removes one append from this list.
            progress.ins.set_cap(0);
            in_flight
        });
        let done = self.raw.step(message);
        if let Some(in_flight) = in_flight
            && let Some(progress) = self.raw.raft.mut_prs().get_mut(from.0)
        {
            progress.ins = in_flight;
        }
        done
    }

    /// Drops copies of a probe that the follower may still acknowledge.
    pub(super) fn may_send_append(&mut self, peer: RaftId, append: &RaftMessage) -> bool {
        let progress = self.raw.raft.prs().get(peer.0);
        if progress.is_none_or(|progress| progress.state != ProgressState::Probe) {
            self.probes.end(peer);
            return true;
        }
        append.entries.is_empty() || self.probes.may_send(peer, append.log_id)
    }
}
