//! How the database of this server compares with those of the others.

use std::fmt;

use kontiki::NodeId;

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
    /// The members that were not compared with this one.
    pub missing: Vec<NodeId>,
    /// The tables of this server that differ. Only [`compare`](crate::Database::compare) knows
    /// them.
    pub tables: Vec<String>,
    /// Whether a quorum agrees on another state, which then replaces that of this server.
    pub is_outvoted: bool,
}

impl Comparison {
    /// Describes a comparison of the node from the view of the server `own_id`.
    pub(crate) fn new(comparison: &kontiki::Comparison, own_id: NodeId) -> Self {
        let kontiki::Comparison { at, fingerprints, missing, outvoted, disputed, .. } = comparison;
        let mut result = Self {
            at: *at,
            equal: Vec::new(),
            different: Vec::new(),
            missing: Vec::new(),
            tables: Vec::new(),
            is_outvoted: outvoted.contains(&own_id),
        };

        let has_finding = |id: &NodeId| outvoted.contains(id) || disputed.contains(id);
        let own = fingerprints.get(&own_id);
        for id in fingerprints.keys().chain(missing).filter(|id| **id != own_id) {
            let other = fingerprints.get(id);
            if own.is_some() && other == own {
                result.equal.push(*id);
            } else if has_finding(id) || (other.is_some() && has_finding(&own_id)) {
                result.different.push(*id);
            } else {
                result.missing.push(*id);
            }
        }
        result
    }

    /// Returns whether all members have taken part, and are equal.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.different.is_empty() && self.missing.is_empty()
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
