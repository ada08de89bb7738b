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

    fn has_difference(&self) -> bool {
        !self.different.is_empty()
    }

    fn has_responses(&self) -> bool {
        self.has_difference() || !self.equal.is_empty()
    }

    /// Returns whether this server and the members that are equal to it form a quorum.
    fn has_agreeing_quorum(&self, peers: &Peers) -> bool {
        peers.is_quorum(|id| id == peers.raft().id() || self.equal.contains(&id))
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
    /// and reports a new divergence. If so configured, stops this server when it differs from a
    /// quorum.
    pub(crate) fn record(
        &self,
        options: &Options,
        peers: &Peers,
        kind: ComparisonKind,
        new: &Comparison,
    ) {
        let previous = self.replace_results(peers, kind, new);

        let is_repeated = previous.as_ref().is_some_and(|previous| previous.comparison == *new);
        if new.has_responses() && !is_repeated {
            peers.count_comparison(new.has_difference());
        }

        let known_divergence = previous.and_then(|previous| previous.divergence);
        let is_already_reported = known_divergence.is_some_and(|known| known.covers(new));
        if new.has_difference() && !is_already_reported {
            peers.report(divergence_message(new));
        }

        // Both sides see a difference, so stopping without a quorum against this server would also
        // stop the healthy servers.
        if new.is_outvoted && options.stops_on_divergence {
            peers.stop(StopReason::DifferentState { at: new.at });
        }
    }

    /// Stores `new` as the latest comparison of its kind, and returns the previous results. Marks
    /// the node as diverged while it differs from a quorum in any kind of comparison.
    fn replace_results(
        &self,
        peers: &Peers,
        kind: ComparisonKind,
        new: &Comparison,
    ) -> Option<LastResults> {
        let mut comparisons = lock(&self.0);
        let previous = comparisons.remove(&kind);

        // Once this server differs from a quorum, it counts as diverged until a quorum agrees with
        // it.
        let was_outvoted = previous.as_ref().is_some_and(|previous| previous.is_outvoted);
        let is_outvoted = new.is_outvoted || (was_outvoted && !new.has_agreeing_quorum(peers));

        let divergence = unresolved_divergence(previous.as_ref(), new);
        comparisons.insert(kind, LastResults { comparison: new.clone(), divergence, is_outvoted });
        if is_outvoted != was_outvoted {
            peers.set_diverged(comparisons.values().any(|results| results.is_outvoted));
        }
        previous
    }
}

/// Returns the divergence that remains after the comparison `new`. An earlier one remains while a
/// diverged peer is missing from `new`, because silence does not prove that the peer was repaired.
fn unresolved_divergence(previous: Option<&LastResults>, new: &Comparison) -> Option<Comparison> {
    if new.has_difference() {
        return Some(new.clone());
    }

    let earlier = previous?.divergence.as_ref()?;
    let is_diverged_peer_missing = earlier.different.iter().any(|id| new.missing.contains(id));
    is_diverged_peer_missing.then(|| earlier.clone())
}

fn divergence_message(comparison: &Comparison) -> String {
    let advice = if comparison.is_outvoted {
        format!("this server differs from a quorum; {RESET_ADVICE}")
    } else {
        "run `kontiki data reset` on each server that differs from a quorum".to_owned()
    };
    format!("replicas have diverged: {comparison}; {advice}")
}
