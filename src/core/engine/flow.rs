//! Flow control: decides when a leader sends entries and its commit index to the followers.

use raft::eraftpb::{Message, MessageType};
use raft::{Inflights, ProgressState};

use super::Engine;
use super::trial_appends::TrialAppends;
use super::window::Windows;
use crate::common::id::RaftId;
use crate::config::Ticks;
use crate::transport::RaftMessage;

/// What a leader has sent to its followers, and how much more it may send.
pub(super) struct FlowControl {
    trials: TrialAppends,
    windows: Windows,
    /// The last commit index that this leader has sent to all followers.
    pub(super) announced_commit: u64,
}

impl FlowControl {
    pub(super) fn new(ticks: &Ticks) -> Self {
        Self { trials: TrialAppends::new(ticks), windows: Windows::default(), announced_commit: 0 }
    }
}

impl Engine {
    /// Lets the caller decide when the followers learn a new commit index. The commit of a
    /// membership change is still sent at once.
    pub(crate) fn defer_commit_index(&mut self) {
        self.raw.skip_bcast_commit(true);
    }

    pub(in crate::core) fn announce_commit(&mut self) {
        self.flow.announced_commit = self.raw.raft.raft_log.committed;
        self.guarded(|engine| engine.raw.raft.bcast_append());
    }

    /// Lets the next heartbeat response of a follower cause an append, without the pause that its
    /// refusals have caused.
    pub(crate) fn resume_appends(&mut self, peer: RaftId) {
        self.flow.trials.end(peer);
    }

    pub(super) fn tick_flow_control(&mut self) {
        self.flow.trials.tick(self.is_leader());
        self.flow.windows.tick(&mut self.raw.raft);
        self.drop_unneeded_reads();
    }

    /// Frees the entries from the disk that no responding follower needs next.
    pub(super) fn drop_unneeded_reads(&mut self) {
        if self.log().read_ahead.is_empty() {
            return;
        }

        let followers = self.raw.raft.prs().iter();
        let served =
            followers.filter(|(id, _)| self.is_leader() && self.health.responds(RaftId(**id)));
        let next_indexes = served.map(|(_, progress)| progress.next_idx).collect();
        self.raw.mut_store().read_ahead.retain(next_indexes);
    }

    /// Sends the entries of a proposal, and with them the commit index.
    pub(super) fn send_appends(&mut self) {
        self.fill_windows();
        self.flow.announced_commit = self.raw.raft.raft_log.committed;
    }

    /// Sends each follower all entries that the flow control allows. The engine alone would send
    /// one message per proposal or read, and then wait for a response.
    pub(super) fn fill_windows(&mut self) {
        let raft = &mut self.raw.raft;
        let last = raft.raft_log.last_index();
        let peers: Vec<u64> =
            raft.prs().iter().map(|(&id, _)| id).filter(|&id| id != raft.id).collect();

        for peer in peers {
            // An attempt sends nothing if the entries are not in memory. The loop therefore
            // continues only while the next index advances.
            let mut attempted_index = 0;
            while let Some(progress) = raft.prs().get(peer)
                && !progress.is_paused()
                && progress.state == ProgressState::Replicate
                && progress.next_idx > attempted_index
                && progress.next_idx <= last
            {
                attempted_index = progress.next_idx;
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
        self.flow.windows.adapt(&mut self.raw.raft, &message);

        let from = RaftId(message.from);
        let saved_in_flight = self.suppress_extra_append(&message);
        let result = self.raw.step(message);

        if let Some(in_flight) = saved_in_flight
            && let Some(progress) = self.raw.raft.mut_prs().get_mut(from.0)
        {
            progress.ins = in_flight;
        }
        result
    }

    /// Returns whether an append may be sent, and records it if it is a trial. Copies of a trial
    /// that the follower may still acknowledge must be dropped.
    pub(super) fn permit_append(&mut self, peer: RaftId, append: &RaftMessage) -> bool {
        let progress = self.raw.raft.prs().get(peer.0);
        let is_trial = progress.is_some_and(|progress| progress.state == ProgressState::Probe);
        if !is_trial {
            self.flow.trials.end(peer);
            return true;
        }

        if append.entries.is_empty() {
            return true;
        }
        self.flow.trials.permit(peer, append.log_id)
    }

    /// Closes the full window of a follower if its heartbeat response must not cause an append.
    /// In that case, returns the appends in flight, which the caller must restore afterwards.
    fn suppress_extra_append(&mut self, message: &Message) -> Option<Inflights> {
        let leads_term = self.is_leader() && message.term == self.raw.raft.term;
        if !leads_term || message.msg_type != MessageType::MsgHeartbeatResponse {
            return None;
        }

        let progress = self.raw.raft.mut_prs().get_mut(message.from)?;
        let is_full = progress.state == ProgressState::Replicate && progress.ins.full();
        if !is_full {
            return None;
        }
        let is_permitted = self.flow.trials.permit_extra(RaftId(message.from));
        if is_permitted {
            return None;
        }

        // Without capacity, the engine sends nothing, although it frees one slot of the window.
        let in_flight = progress.ins.clone();
        progress.ins.set_cap(0);
        Some(in_flight)
    }
}
