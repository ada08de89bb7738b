//! The result of comparing this server with the others, and what follows from a difference.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;

use kontiki::{Membership, NodeId, Peers, StopReason};

use crate::Options;
use crate::error::RESET_ADVICE;
use crate::lock::lock;

/// How the database of this server compares with those of the other members at one position.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Comparison {
    /// The position in the log.
    pub at: u64,
    /// The members whose databases are equal to this one.
    pub equal: Vec<NodeId>,
    /// The members whose databases differ from this one.
    pub different: Vec<NodeId>,
    /// The members that have not responded, or have no result for this position.
    pub missing: Vec<NodeId>,
    /// The tables of this server that differ. Only a comparison of the content knows them.
    pub tables: Vec<String>,
    /// Whether a quorum agrees on another state, so that this server is the one to replace.
    pub is_outvoted: bool,
}

impl Comparison {
    /// Compares the hash of this server with those of the others.
    pub(crate) fn new(
        peers: &Peers,
        at: u64,
        own_hash: u64,
        hashes: &BTreeMap<NodeId, u64>,
    ) -> Self {
        let status = peers.raft().status();
        let members =
            status.membership.members().map(|member| member.id).filter(|id| *id != status.id);
        let (responded, missing): (Vec<_>, _) = members.partition(|id| hashes.contains_key(id));
        let (equal, different): (_, Vec<_>) =
            responded.into_iter().partition(|id| hashes[id] == own_hash);

        let has_quorum = |peer: &NodeId| peers.is_quorum(|id| hashes.get(&id) == hashes.get(peer));
        let is_outvoted = different.iter().any(has_quorum);
        Self { at, equal, different, missing, tables: Vec::new(), is_outvoted }
    }

    /// Returns whether all members have responded, and are equal.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.different.is_empty() && self.missing.is_empty()
    }

    /// Returns whether this comparison has already found all the divergence that `later` shows.
    fn covers(&self, later: &Self) -> bool {
        let is_newly_outvoted = later.is_outvoted && !self.is_outvoted;
        !is_newly_outvoted && later.different.iter().all(|id| self.different.contains(id))
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list =
            |ids: &[NodeId]| ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
        write!(f, "at position {}, the database of this server ", self.at)?;
        if self.different.is_empty() {
            write!(f, "is equal to {} others", self.equal.len())?;
        } else {
            write!(f, "differs from that of {}", list(&self.different))?;
        }
        if !self.tables.is_empty() {
            write!(f, " in {}", self.tables.join(", "))?;
        }
        if self.missing.is_empty() {
            Ok(())
        } else {
            write!(f, ", and {} did not take part", list(&self.missing))
        }
    }
}

/// What a comparison covers: all rows, or the running hash of the commands' outcomes.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum ComparisonKind {
    Content,
    Outcomes,
}

/// The results of past comparisons, for each kind of comparison.
#[derive(Debug, Default)]
pub(crate) struct ComparisonHistory(Mutex<BTreeMap<ComparisonKind, LastResults>>);

#[derive(Debug)]
struct LastResults {
    comparison: Comparison,
    /// The last comparison that has found a divergence, until that divergence is resolved.
    divergence: Option<Comparison>,
    /// Whether a quorum has agreed against this server, and none has agreed with it since.
    is_outvoted: bool,
}

impl ComparisonHistory {
    /// Forgets all results, because the database or its node is replaced.
    pub(crate) fn clear(&self, peers: Option<Peers>) {
        let mut comparisons = lock(&self.0);
        comparisons.clear();
        if let Some(peers) = peers {
            peers.set_diverged(false);
        }
    }

    pub(crate) fn divergence(&self, members: &Membership) -> Option<Comparison> {
        let is_current = |comparison: &Comparison| {
            comparison.different.iter().any(|id| members.member(*id).is_some())
        };
        lock(&self.0).values().filter_map(|last| last.divergence.clone()).find(is_current)
    }

    /// Records how this server's database compares with those of its peers, updates the metrics,
    /// and reports a new divergence.
    ///
    /// This server is outvoted if a quorum agrees on a state that differs from its own. With
    /// `stop_on_divergence`, it then stops.
    pub(crate) fn record(
        &self,
        options: &Options,
        peers: &Peers,
        kind: ComparisonKind,
        new: &Comparison,
    ) {
        let mut comparisons = lock(&self.0);
        let last = comparisons.remove(&kind);
        let has_difference = !new.different.is_empty();
        let is_repeated = last.as_ref().is_some_and(|last| last.comparison == *new);

        // Once outvoted, this server counts as diverged until a quorum agrees with it.
        let was_diverged = last.as_ref().is_some_and(|last| last.is_outvoted);
        let agrees = |id| id == peers.raft().id() || new.equal.contains(&id);
        let is_diverged = new.is_outvoted || (was_diverged && !peers.is_quorum(agrees));

        // Remember the latest comparison with a difference, to report that difference only once.
        let old_divergence = last.and_then(|last| last.divergence);
        let is_already_reported = old_divergence.as_ref().is_some_and(|old| old.covers(new));
        let divergence = if has_difference {
            Some(new.clone())
        } else {
            // Keep an earlier divergence while a diverged peer is missing from the new comparison:
            // silence does not prove that the peer was repaired.
            old_divergence.filter(|old| old.different.iter().any(|id| new.missing.contains(id)))
        };

        let results = LastResults { comparison: new.clone(), divergence, is_outvoted: is_diverged };
        comparisons.insert(kind, results);
        if is_diverged != was_diverged {
            peers.set_diverged(comparisons.values().any(|last| last.is_outvoted));
        }
        drop(comparisons);

        let has_responses = has_difference || !new.equal.is_empty();
        if has_responses && !is_repeated {
            peers.count_comparison(has_difference);
        }
        if has_difference && !is_already_reported {
            let advice = if new.is_outvoted {
                format!("a quorum agrees against this server; {RESET_ADVICE}")
            } else {
                "run `kontiki data reset` for each server that is outvoted".to_owned()
            };
            peers.report(format!("replicas have diverged: {new}; {advice}"));
        }

        // Both sides see a difference, so stopping without a quorum against this server would also
        // stop the healthy servers.
        if new.is_outvoted && options.stops_on_divergence {
            peers.stop(StopReason::DifferentState { at: new.at });
        }
    }
}
