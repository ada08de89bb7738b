//! What the log has said about the states of the servers.
//!
//! A comparison is an entry with a [`Plan`]. Each member that applies it computes a fingerprint of
//! its state, and appends a [`Report`]. So all servers reach the same [`Finding`]s at the same
//! position. The record is part of each snapshot, and a restart rebuilds it like the state.
//!
//! A state that a server has received is a *copy* until a comparison confirms it. A copy outvotes
//! nobody: a corrupt leader would otherwise win against a healthy server by sending one snapshot.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;

use crate::common::codec::{Encoder, Field, Nanos, ZeroIsNone, fields, variants};
use crate::common::id::RaftId;
use crate::error::DecodeError;
use crate::membership::Membership;

/// The newest comparison, and what remains of earlier ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ComparisonRecord {
    /// The position of the newest comparison, or 0 if there was none.
    pub(crate) at: u64,
    pub(crate) plan: Plan,
    reports: Vec<Report>,
    /// The findings before the newest comparison. They hold until a report contradicts them.
    earlier: Vec<(RaftId, Finding)>,
    /// The time that the quickest member has needed for its last fingerprint. A pause of one
    /// server thus delays no comparison, and a restarted server knows the cost.
    pub(crate) cost: Duration,
    /// The server that has this state. Only it and the next two fields differ between servers.
    owner: Option<RaftId>,
    /// The position at which the owner has last received the state of another server, or 0.
    received_at: u64,
    /// The last comparison that has confirmed this state, or the one from which it was copied.
    confirmed_at: u64,
}

/// The members that take part in a comparison.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Plan {
    /// The wall clock of the server that has begun the comparison, for display.
    pub(crate) unix_seconds: u64,
    /// The plan is void if a comparison has begun after this position. Several members may propose
    /// one at the same time, and the second would discard the first, which all are busy with.
    unless_after: u64,
    /// The number of voters that must agree. A witness has no state, so it counts against them.
    quorum: u32,
    voters: Vec<RaftId>,
    learners: Vec<RaftId>,
}

/// What a member has computed for the comparison `at`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Report {
    pub(crate) server: RaftId,
    pub(crate) at: u64,
    /// `None` if the member cannot take part.
    pub(crate) fingerprint: Option<Fingerprint>,
    pub(crate) is_copy: bool,
    pub(crate) cost: Duration,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Fingerprint {
    /// The application version. Other versions may have other fields, so they are not compared.
    pub(crate) version: u32,
    pub(crate) hash: u64,
}

/// How the state of a member differs from others.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Finding {
    /// No quorum says which state is right.
    Disputed,
    /// A quorum has another state, and has had one in each comparison from the position `since` on.
    Outvoted { since: u64 },
}

impl Plan {
    pub(crate) fn new(membership: &Membership, now: SystemTime) -> Self {
        let (voters, learners): (Vec<_>, Vec<_>) =
            membership.members().map(|member| member.id).partition(|id| membership.is_voter(*id));
        let votes = voters.len() + usize::from(membership.voting_witness().is_some());

        Self {
            unix_seconds: now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
            unless_after: u64::MAX,
            quorum: u32::try_from(votes / 2 + 1).unwrap_or(u32::MAX),
            voters: voters.into_iter().map(|id| id.to_raft()).collect(),
            learners: learners.into_iter().map(|id| id.to_raft()).collect(),
        }
    }

    /// Makes the plan void if another comparison follows the newest one in `record` first.
    pub(crate) fn directly_after(self, record: &ComparisonRecord) -> Self {
        Self { unless_after: record.at, ..self }
    }

    pub(crate) fn is_void(&self, record: &ComparisonRecord) -> bool {
        record.at > self.unless_after
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = RaftId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    pub(crate) fn contains(&self, server: RaftId) -> bool {
        self.members().any(|member| member == server)
    }
}

impl ComparisonRecord {
    /// Returns the record for a state that no comparison has seen.
    pub(crate) fn new(owner: RaftId) -> Self {
        Self { owner: Some(owner), ..Self::default() }
    }

    /// Takes over the record from the snapshot `at`, with which the server `owner` starts.
    pub(crate) fn started(&mut self, owner: RaftId, at: u64) {
        if self.at > 0 && self.owner != Some(owner) {
            self.received(owner, at);
        }
        self.owner = Some(owner);
    }

    /// Takes over the record from the snapshot `at` of another server.
    pub(crate) fn received(&mut self, owner: RaftId, at: u64) {
        self.owner = Some(owner);
        self.received_at = at;
    }

    /// Begins the comparison at a position. Further reports for the previous one are ignored.
    pub(crate) fn begin(&mut self, at: u64, plan: Plan) {
        self.earlier = plan.members().filter_map(|id| Some((id, self.finding(id)?))).collect();
        self.at = at;
        self.plan = plan;
        self.reports.clear();
    }

    /// Adds a report, unless it is outdated or repeated.
    pub(crate) fn add(&mut self, report: Report) {
        let is_awaited = self.plan.contains(report.server) && !self.has_report(report.server);
        if report.at != self.at || !is_awaited {
            return;
        }
        self.reports.push(report);
        let computed = self.reports.iter().filter(|report| report.fingerprint.is_some());
        self.cost = computed.map(|report| report.cost).min().unwrap_or(self.cost);

        // A report from before the owner has received its state says nothing about that state.
        let own = self.owner.and_then(|owner| self.fingerprint(owner));
        let own = own.filter(|_| self.at > self.received_at);
        if own.is_some_and(|own| self.agreed() == Some(own) || self.is_unopposed(own)) {
            self.confirmed_at = self.at;
        }
    }

    /// Returns how the state of a member differs from others, if it does.
    pub(crate) fn finding(&self, server: RaftId) -> Option<Finding> {
        let earlier = self.earlier.iter().find(|(id, _)| *id == server).map(|(_, found)| *found);
        let Some(own) = self.fingerprint(server) else { return earlier };

        match (self.agreed(), earlier) {
            (Some(agreed), _) if agreed == own => None,
            (Some(agreed), Some(Finding::Outvoted { .. })) if agreed.contradicts(own) => earlier,
            (Some(agreed), _) if agreed.contradicts(own) => {
                Some(Finding::Outvoted { since: self.at })
            }
            // The quorum that has outvoted this member may only be incomplete.
            (_, Some(Finding::Outvoted { .. })) if !self.has_quorum(own) && !self.is_split(own) => {
                earlier
            }
            _ if self.fingerprints().any(|other| other.contradicts(own)) => Some(Finding::Disputed),
            _ if self.has_quorum(own) || self.is_unanimous(own) => None,
            _ => earlier,
        }
    }

    /// Returns the comparison that has outvoted the owner, if it must serve nobody.
    ///
    /// A server that differs although it has received another state since then serves. The cause is
    /// not in its state, so further transfers would never end.
    pub(crate) fn fenced_since(&self) -> Option<u64> {
        self.outvoted_since(self.owner?).filter(|since| *since > self.received_at)
    }

    pub(crate) fn outvoted_since(&self, server: RaftId) -> Option<u64> {
        match self.finding(server)? {
            Finding::Disputed => None,
            Finding::Outvoted { since } => Some(since),
        }
    }

    /// Returns whether the state of the owner may replace that of an outvoted `server`.
    pub(crate) fn can_heal(&self, server: RaftId) -> bool {
        let is_confirmed = |since| self.confirmed_at >= since;
        self.outvoted_since(server).is_some_and(is_confirmed)
            && self.owner.is_some_and(|owner| self.outvoted_since(owner).is_none())
    }

    /// Returns whether a member has the fingerprint on which a quorum agrees.
    pub(crate) fn is_confirmed(&self, server: RaftId) -> bool {
        self.agreed().is_some_and(|agreed| self.fingerprint(server) == Some(agreed))
    }

    /// Returns whether the owner has received its state, and no comparison has confirmed it since.
    pub(crate) fn is_copy(&self) -> bool {
        self.received_at > 0 && self.confirmed_at <= self.received_at
    }

    pub(crate) fn fingerprint(&self, server: RaftId) -> Option<Fingerprint> {
        self.reports.iter().find(|report| report.server == server)?.fingerprint
    }

    pub(crate) fn has_report(&self, server: RaftId) -> bool {
        self.reports.iter().any(|report| report.server == server)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.plan.members().all(|member| self.has_report(member))
    }

    /// Returns whether further reports cannot change the findings of those that have reported.
    pub(crate) fn is_decided(&self) -> bool {
        self.is_complete() || self.agreed().is_some()
    }

    /// Returns whether the newest comparison itself has found a difference.
    pub(crate) fn has_difference(&self) -> bool {
        self.fingerprints().any(|one| self.fingerprints().any(|other| other.contradicts(one)))
    }

    /// Returns the fingerprint that a quorum of the voters has computed independently.
    fn agreed(&self) -> Option<Fingerprint> {
        self.fingerprints().find(|fingerprint| {
            let originals = self.votes_for(*fingerprint).filter(|report| !report.is_copy);
            originals.count() >= self.plan.quorum as usize
        })
    }

    /// Returns whether a quorum of the voters has this fingerprint, including copies.
    fn has_quorum(&self, fingerprint: Fingerprint) -> bool {
        self.votes_for(fingerprint).count() >= self.plan.quorum as usize
    }

    fn is_unanimous(&self, fingerprint: Fingerprint) -> bool {
        self.plan.members().all(|member| self.fingerprint(member) == Some(fingerprint))
    }

    /// Returns whether only outvoted members lack this fingerprint. That confirms copies, which
    /// must heal these members if all original states are gone.
    fn is_unopposed(&self, fingerprint: Fingerprint) -> bool {
        let has_no_objection = |member| {
            self.fingerprint(member) == Some(fingerprint) || self.outvoted_since(member).is_some()
        };
        self.is_unanimous(fingerprint)
            || (self.has_quorum(fingerprint) && self.plan.members().all(has_no_objection))
    }

    /// Returns whether all voters have reported with the version of `own`, and no quorum agrees.
    fn is_split(&self, own: Fingerprint) -> bool {
        let has_reported =
            |voter: &RaftId| self.fingerprint(*voter).is_some_and(|it| it.version == own.version);
        self.plan.voters.iter().all(has_reported)
            && !self.fingerprints().any(|fingerprint| self.has_quorum(fingerprint))
    }

    fn votes_for(&self, fingerprint: Fingerprint) -> impl Iterator<Item = &Report> {
        self.reports.iter().filter(move |report| {
            report.fingerprint == Some(fingerprint) && self.plan.voters.contains(&report.server)
        })
    }

    fn fingerprints(&self) -> impl Iterator<Item = Fingerprint> {
        self.reports.iter().filter_map(|report| report.fingerprint)
    }
}

impl Fingerprint {
    fn contradicts(self, other: Self) -> bool {
        self.version == other.version && self.hash != other.hash
    }
}

fields! {
    ComparisonRecord {
        at, plan, reports, earlier, cost as Nanos, owner as ZeroIsNone, received_at, confirmed_at
    }
}
fields! { Plan { unix_seconds, unless_after, quorum, voters, learners } }
fields! { Report { server, at, fingerprint, is_copy, cost as Nanos } }

variants! { Finding, "finding" {
    [0] => Self::Disputed,
    [1, since] => Self::Outvoted { since },
}}

variants! { Option<Fingerprint>, "fingerprint" {
    [0] => None,
    [1, fingerprint] => Some(fingerprint),
}}

fields! { Fingerprint { version, hash } }

#[cfg(test)]
mod tests;
