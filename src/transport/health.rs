//! What servers tell each other about their health. `src/core/health` makes the judgements.

use std::time::Duration;

use bytes::Bytes;

use super::layouts::Appended;
use crate::common::codec::{Encoder, Field, fields, variants};
use crate::common::id::RaftId;
use crate::common::tick::Tick;
use crate::error::DecodeError;

/// What a server knows about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Report {
    /// The last applied position.
    pub(crate) applied: u64,
    /// The duration of the last fsync of the log, or of a pending operation if that is longer.
    pub(crate) disk_time: Duration,
    /// An operation on the log has been pending for a request timeout.
    pub(crate) disk_hangs: bool,
    pub(crate) is_full: bool,
    /// The state machine hangs, or is far behind those of other servers.
    pub(crate) lags: bool,
}

/// Whether a member is healthy, as another server judges it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct MemberHealth {
    /// A round trip has ended within the last election timeout.
    pub(crate) responds: bool,
    pub(crate) storing: Storing,
    pub(crate) has_space: bool,
    pub(crate) applies: bool,
    /// The member has announced its shutdown.
    pub(crate) is_leaving: bool,
}

impl MemberHealth {
    pub(crate) fn works(self) -> bool {
        self.stores() && self.applies
    }

    pub(crate) fn stores(self) -> bool {
        self.acknowledges() && self.has_space
    }

    /// Returns whether the member helps to commit a membership change, which needs neither free
    /// space nor the state machine.
    pub(crate) fn acknowledges(self) -> bool {
        self.responds && !self.is_leaving && self.storing == Storing::KeepsUp
    }

    /// Returns why the member is unhealthy, as the rest of a sentence that begins with its name.
    pub(crate) fn problem(self) -> Option<&'static str> {
        // The disk comes first, because a server does not respond before it has stored a new term.
        if self.storing == Storing::Hangs {
            Some("has a disk that does not respond")
        } else if self.storing == Storing::Outpaced {
            Some("has a disk that is much slower than the others")
        } else if !self.responds {
            Some("does not respond")
        } else if self.is_leaving {
            Some("shuts down")
        } else if !self.has_space {
            Some("has a full disk")
        } else if self.storing == Storing::Behind {
            Some("does not keep up with the log")
        } else if !self.applies {
            Some("has a state machine that hangs or is catching up")
        } else {
            None
        }
    }
}

/// Whether a member acknowledges new entries.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Storing {
    /// It lacks entries for longer than the speed of its disk explains.
    Behind,
    Hangs,
    /// Its disk may be slow, but not much slower than those of the others.
    KeepsUp,
    /// The other voters form a quorum with much faster disks.
    Outpaced,
}

/// Requests a [`Survey`], and the tests for which it has no results yet.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SurveyRequest {
    /// Only evidence from this tick of the receiver on counts. The first request of a series has
    /// one of the constants, and later ones repeat the value of the first response.
    pub(crate) since: Tick,
    /// The Raft ids of the members that must show that they reach each other.
    pub(crate) linked: Vec<RaftId>,
}

impl SurveyRequest {
    /// Accepts only evidence from after the request.
    pub(crate) const FROM_NOW: Tick = Tick(u64::MAX);
    /// Accepts the evidence of the last few election timeouts.
    pub(crate) const RECENT: Tick = Tick::START;
}

/// The health of all members, and the evidence for it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Survey {
    pub(crate) since: Tick,
    /// The last committed position.
    pub(crate) commit: u64,
    /// The time for which entries have been pending without any commit.
    pub(crate) commit_wait: Duration,
    /// The leader rejects commands, because it cannot compact its log.
    pub(crate) is_log_full: bool,
    pub(crate) members: Vec<Finding>,
    /// The members that respond, and have corrupt files. They are healthy, but may be unable to
    /// restart.
    pub(crate) corrupt: Vec<RaftId>,
}

impl Survey {
    pub(crate) fn member(&self, raft_id: RaftId) -> Option<&Finding> {
        self.members.iter().find(|finding| finding.raft_id == raft_id)
    }

    /// Returns a subset of `members` in which each one reaches all others.
    ///
    /// A quorum around one well-connected voter is not enough: if that voter has the shortest log,
    /// no server can win an election.
    pub(crate) fn connected(&self, mut members: Vec<RaftId>) -> Vec<RaftId> {
        while let Some(worst) = self.least_connected(&members) {
            members.retain(|id| *id != worst);
        }
        members
    }

    /// Returns the member that lacks the most links to the others, or `None` if no link is missing.
    fn least_connected(&self, members: &[RaftId]) -> Option<RaftId> {
        let missing_links = |id: RaftId| {
            members.iter().filter(|&&peer| peer != id && !self.are_linked(id, peer)).count()
        };
        let (missing, worst) = members.iter().map(|&id| (missing_links(id), id)).max()?;
        (missing > 0).then_some(worst)
    }

    /// Returns whether either of two members has completed a round trip to the other.
    fn are_linked(&self, id: RaftId, peer_id: RaftId) -> bool {
        let Some(member) = self.member(id) else { return false };
        let Some(peer) = self.member(peer_id) else { return false };
        member.reaches.contains(&peer_id) || peer.reaches.contains(&id)
    }
}

/// The health of a member, and what it has shown since a survey began.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Finding {
    pub(crate) raft_id: RaftId,
    pub(crate) health: MemberHealth,
    /// Always `false`. 0.1.5 reads this byte, and skips tests of the member if it is set.
    pub(crate) reserved: bool,
    pub(crate) has_responded: bool,
    /// It has completed an fsync.
    pub(crate) has_stored: bool,
    pub(crate) applied: u64,
    /// The members with which it has completed a round trip.
    pub(crate) reaches: Vec<RaftId>,
}

fields! { Report { applied, disk_time, disk_hangs, is_full, lags } }
fields! { MemberHealth { responds, storing, has_space, applies, is_leaving } }
fields! { SurveyRequest { since, linked } }
fields! { Survey { since, commit, commit_wait, is_log_full, members, corrupt as Appended } }
fields! { Finding { raft_id, health, reserved, has_responded, has_stored, applied, reaches } }
variants! { Storing, "state of a disk" {
    [0] => Self::KeepsUp, [1] => Self::Behind, [2] => Self::Outpaced, [3] => Self::Hangs,
}}
