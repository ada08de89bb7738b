//! The result of comparing the states of the servers.

use std::collections::BTreeMap;
use std::time::SystemTime;

use crate::common::id::NodeId;
use crate::membership::{Member, Membership};

/// A [comparison](crate::guide::divergence) of the members' states at one position of the log.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Comparison {
    /// The position.
    pub at: u64,
    /// The time at which the comparison has begun, by the clock of the server that began it.
    pub began: SystemTime,
    /// The members that have taken part, with the fingerprints of their states. Members with
    /// different application versions are not compared, so their fingerprints may differ.
    pub fingerprints: BTreeMap<NodeId, u64>,
    /// The members that have not taken part, or not yet.
    pub missing: Vec<NodeId>,
    /// The members whose states differ from that of a quorum. A member stays in this list and in
    /// the next one until a comparison finds it equal.
    pub outvoted: Vec<NodeId>,
    /// The members whose states differ from others, while no quorum says which one is right.
    pub disputed: Vec<NodeId>,
}

impl Comparison {
    pub(crate) fn new(at: u64, began: SystemTime) -> Self {
        Self {
            at,
            began,
            fingerprints: BTreeMap::new(),
            missing: Vec::new(),
            outvoted: Vec::new(),
            disputed: Vec::new(),
        }
    }

    /// Returns whether the states of some members differ.
    #[must_use]
    pub fn has_difference(&self) -> bool {
        !self.outvoted.is_empty() || !self.disputed.is_empty()
    }

    /// Names the members that differ, and the usual causes.
    pub(crate) fn describe_difference(&self, members: &Membership) -> Option<String> {
        let names = |ids: &[NodeId]| {
            let names = ids.iter().filter_map(|id| members.member(*id)).map(Member::label);
            names.collect::<Vec<_>>().join(", ")
        };

        let finding = if !self.outvoted.is_empty() {
            format!("a quorum has another state than {}", names(&self.outvoted))
        } else if !self.disputed.is_empty() {
            format!("no quorum agrees on the state of {}", names(&self.disputed))
        } else {
            return None;
        };
        Some(format!("{finding}; {CAUSES}"))
    }
}

/// Why an outvoted server serves nobody.
pub(crate) const DIVERGED: &str =
    "the state of this server differs from that of a quorum, and is being replaced";
const CAUSES: &str = "the usual causes are an `apply` that uses the order of a hash map, a clock \
    or random numbers, a skipped field that is not rebuilt, a changed release with the same \
    version, and another program that writes to the database; see kontiki::guide::divergence";
