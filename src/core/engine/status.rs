//! What the core and the driver can read from the engine.

use raft::{ProgressState, StateRole};

use super::{Engine, HealthModel, History, LogCache, Promises};
use crate::common::id::RaftId;
use crate::error::StopReason;
use crate::membership::Membership;
use crate::results::status::RaftRole;

/// What the rest of the core needs besides. The numbers are entries, and not positions.
pub(crate) struct Status<'a> {
    /// The last durable entry.
    pub(crate) stored: u64,
    /// The commit index. While a snapshot is being installed, it is ahead of the log.
    pub(crate) committed: u64,
    /// The last commit index that this leader has sent to all followers.
    pub(crate) announced: u64,
    pub(crate) history: &'a History,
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
    pub(in crate::core) fn status(&self) -> Status<'_> {
        let raft = &self.raw.raft;
        Status {
            stored: raft.raft_log.persisted,
            committed: raft.raft_log.committed,
            announced: self.flow.announced_commit,
            history: &self.history,
            promises: &self.promises,
        }
    }

    pub(crate) fn raft_id(&self) -> RaftId {
        RaftId(self.raw.raft.id)
    }

    pub(crate) fn term(&self) -> u64 {
        self.raw.raft.term
    }

    pub(crate) fn role(&self) -> RaftRole {
        match self.raw.raft.state {
            StateRole::Follower => RaftRole::Follower,
            StateRole::Leader => RaftRole::Leader,
            StateRole::Candidate | StateRole::PreCandidate => RaftRole::Candidate,
        }
    }

    /// Returns the leader, if it is known.
    pub(crate) fn leader(&self) -> Option<RaftId> {
        RaftId::new(self.raw.raft.leader_id)
    }

    /// Returns the transfer target while a leadership transfer is in progress.
    pub(crate) fn transfer_target(&self) -> Option<RaftId> {
        self.raw.raft.lead_transferee.map(RaftId)
    }

    /// Returns the number of elections that this node has started because it had no leader.
    pub(crate) fn elections(&self) -> u64 {
        self.clock.campaigns
    }

    pub(crate) fn stop_reason(&self) -> Option<&StopReason> {
        self.stop_reason.as_ref()
    }

    pub(crate) fn membership(&self) -> &Membership {
        self.history.current()
    }

    pub(crate) fn health(&self) -> &HealthModel {
        &self.health
    }

    pub(in crate::core) fn log(&self) -> &LogCache {
        self.raw.store()
    }

    /// Returns the progress of a member, or `None` for other servers.
    pub(in crate::core) fn progress(&self, id: RaftId) -> Option<PeerProgress> {
        let progress = self.raw.raft.prs().get(id.0)?;
        let receives_snapshot = progress.state == ProgressState::Snapshot;
        Some(PeerProgress { matched: progress.matched, receives_snapshot })
    }

    /// Returns the last entry that all selected members have acknowledged. Returns `u64::MAX` if
    /// this server does not lead, because no member then needs entries from it.
    pub(in crate::core) fn replicated_to(&self, is_selected: impl Fn(RaftId) -> bool) -> u64 {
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
        self.is_leader() && is_member && raft.lead_transferee.is_none() && !self.is_installing()
    }

    /// Returns whether this node leads and has committed an entry of its own term. Only then does
    /// its commit index cover everything that earlier leaders committed.
    pub(crate) fn can_serve(&self) -> bool {
        self.is_leader() && self.raw.raft.commit_to_current_term()
    }

    /// Returns whether no write, installation, change, transfer or read is in progress.
    pub(in crate::core) fn is_idle(&self) -> bool {
        !self.is_writing()
            && !self.is_installing()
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
