//! What servers tell each other about their health. `src/core/health` makes the judgements.

use std::time::Duration;

use bytes::Bytes;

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

/// Whether a member works, as another server judges it.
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

    /// Returns why the member does not work, as the rest of a sentence that begins with its name.
    pub(crate) fn problem(self) -> Option<&'static str> {
        Some(match self.storing {
            // These come first, because a server does not respond before it has stored a new term.
            Storing::Hangs => "has a disk that does not respond",
            Storing::Outpaced => "has a disk that is much slower than the others",
            _ if !self.responds => "does not respond",
            _ if self.is_leaving => "shuts down",
            _ if !self.has_space => "has a full disk",
            Storing::Behind => "does not keep up with the log",
            _ if !self.applies => "has a state machine that hangs or is catching up",
            Storing::KeepsUp => return None,
        })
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
}

impl Survey {
    pub(crate) fn member(&self, raft_id: RaftId) -> Option<&Finding> {
        self.members.iter().find(|one| one.raft_id == raft_id)
    }

    /// Returns a subset of `members` in which each one reaches all others.
    ///
    /// A quorum around one well-connected voter is not enough: if that voter has the shortest log,
    /// no server can win an election.
    pub(crate) fn connected(&self, mut members: Vec<RaftId>) -> Vec<RaftId> {
        let are_linked = |a, b| {
            let Some((one, other)) = self.member(a).zip(self.member(b)) else { return false };
            one.reaches.contains(&b) || other.reaches.contains(&a) || one.is_old && other.is_old
        };
        loop {
            let gaps =
                |a: RaftId| members.iter().filter(|b| a != **b && !are_linked(a, **b)).count();
            match members.iter().map(|id| (gaps(*id), *id)).max() {
                Some((1.., worst)) => members.retain(|id| *id != worst),
                _ => return members,
            }
        }
    }
}

/// The health of a member, and what it has shown since a survey began.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Finding {
    pub(crate) raft_id: RaftId,
    pub(crate) health: MemberHealth,
    /// It has proved to run 0.1.3 or earlier, so it cannot test its disk or its links.
    pub(crate) is_old: bool,
    pub(crate) has_responded: bool,
    /// It has completed an fsync, or is old.
    pub(crate) has_stored: bool,
    pub(crate) applied: u64,
    /// The members with which it has completed a round trip.
    pub(crate) reaches: Vec<RaftId>,
}

fields! { Report { applied, disk_time, disk_hangs, is_full, lags } }
fields! { MemberHealth { responds, storing, has_space, applies, is_leaving } }
fields! { SurveyRequest { since, linked } }
fields! { Survey { since, commit, commit_wait, is_log_full, members } }
fields! { Finding { raft_id, health, is_old, has_responded, has_stored, applied, reaches } }
variants! { Storing, "state of a disk" {
    [0] => Self::KeepsUp, [1] => Self::Behind, [2] => Self::Outpaced, [3] => Self::Hangs,
}}
