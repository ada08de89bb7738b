//! What the rest of the core can read from the engine.

use raft::{ProgressState, StateRole};

use super::{Engine, HealthModel, History, LogCache, Promises};
use crate::common::id::RaftId;
use crate::error::StopReason;
use crate::results::status::RaftRole;

/// The state of this server in the Raft algorithm.
pub(crate) struct Status<'a> {
    pub(crate) id: RaftId,
    pub(crate) term: u64,
    pub(crate) role: RaftRole,
    pub(crate) leader: Option<RaftId>,
    pub(crate) transfer_target: Option<RaftId>,
    /// The number of elections that this node has started because it had no leader.
    pub(crate) elections: u64,
    /// The last durable entry.
    pub(crate) stored: u64,
    /// The commit index. While a snapshot is being installed, it is ahead of the log.
    pub(crate) committed: u64,
    /// The last commit index that this leader has sent to all followers.
    pub(crate) announced: u64,
    pub(crate) is_installing: bool,
    pub(crate) stop_reason: Option<&'a StopReason>,
    pub(crate) history: &'a History,
    pub(crate) health: &'a HealthModel,
    pub(crate) promises: &'a Promises,
}

/// What a leader knows about a member.
pub(crate) struct PeerProgress {
    /// The last entry that the member has acknowledged.
    pub(crate) matched: u64,
    pub(crate) receives_snapshot: bool,
}

impl Engine {
    #[inline(always)]
    pub(crate) fn status(&self) -> Status<'_> {
        let raft = &self.raw.raft;
        Status {
            id: self.id(),
            term: raft.term,
            role: match raft.state {
                StateRole::Follower => RaftRole::Follower,
                StateRole::Leader => RaftRole::Leader,
                StateRole::Candidate | StateRole::PreCandidate => RaftRole::Candidate,
            },
            leader: self.leader(),
            transfer_target: raft.lead_transferee.map(RaftId),
            elections: self.clock.campaigns(),
            stored: raft.raft_log.persisted,
            committed: raft.raft_log.committed,
            announced: self.flow.announced_commit(),
            is_installing: self.snapshots.is_installing(),
            stop_reason: self.stop_reason.as_ref(),
            history: &self.history,
            health: &self.health,
            promises: &self.promises,
        }
    }

    pub(super) fn id(&self) -> RaftId {
        RaftId(self.raw.raft.id)
    }

    pub(super) fn leader(&self) -> Option<RaftId> {
        RaftId::new(self.raw.raft.leader_id)
    }

    pub(crate) fn log(&self) -> &LogCache {
        self.raw.store()
    }

    /// Returns the progress of a member, or `None` for other servers.
    pub(crate) fn progress(&self, id: RaftId) -> Option<PeerProgress> {
        let progress = self.raw.raft.prs().get(id.0)?;
        let receives_snapshot = progress.state == ProgressState::Snapshot;
        Some(PeerProgress { matched: progress.matched, receives_snapshot })
    }

    /// Returns the last entry that all selected members have acknowledged. Returns `u64::MAX` if
    /// this server does not lead, because no member then needs entries from it.
    pub(crate) fn replicated_to(&self, is_selected: impl Fn(RaftId) -> bool) -> u64 {
        if !self.is_leader() {
            return u64::MAX;
        }

        let members = self.raw.raft.prs().iter().map(|(id, progress)| (RaftId(*id), progress));
        let selected = members.filter(|(id, _)| is_selected(*id) && !self.is_witness(*id));
        selected.map(|(_, progress)| progress.matched).min().unwrap_or_default()
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    pub(crate) fn can_propose(&self) -> bool {
        let raft = &self.raw.raft;
        let is_member = raft.prs().get(raft.id).is_some();
        self.is_leader()
            && is_member
            && raft.lead_transferee.is_none()
            && !self.snapshots.is_installing()
    }

    pub(crate) fn can_serve(&self) -> bool {
        self.is_leader() && self.raw.raft.commit_to_current_term()
    }

    /// Returns whether no write, installation, change, transfer or read is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        !self.is_writing()
            && !self.snapshots.is_installing()
            && self.changes.is_empty()
            && self.output.changes.is_empty()
            && self.raw.raft.lead_transferee.is_none()
            && self.pending_reads() == 0
    }

    pub(super) fn pending_reads(&self) -> usize {
        let raft = &self.raw.raft;
        raft.pending_read_count() + raft.ready_read_count()
    }
}
