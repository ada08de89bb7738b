//! The target of an operator: changes of several members that take effect together.
//!
//! It consists of marks in the membership, so every new leader continues to work towards it, and
//! every other change also changes the target.

use std::collections::BTreeSet;

use super::change::Step;
use super::{Leaving, Member, Membership, MembershipError, Role};
use crate::common::id::NodeId;
use crate::common::tree::CollectTree as _;

impl Membership {
    /// Returns the membership that the leader is working towards: learners that are catching up
    /// have become voters, and the members that are missing in the
    /// [target](crate::Change::SetTarget) are gone.
    #[must_use]
    pub fn target(&self) -> Self {
        let mut target = self.clone();
        target.outgoing.clear();
        let staging = std::mem::take(&mut target.staging);
        let leaving = std::mem::take(&mut target.leaving);

        target.members.retain(|id, _| leaving.get(id) != Some(&Leaving::Cluster));
        for (id, member) in &mut target.members {
            if staging.contains(id) {
                member.role = Role::Voter;
            } else if leaving.contains_key(id) {
                member.role = Role::Learner;
            }
        }
        target
    }

    /// Returns how many voters may fail at the same time without interrupting the cluster. Voters
    /// that have already failed count, too.
    #[must_use]
    pub fn tolerated_failures(&self) -> usize {
        self.spare_voters(|_| true)
    }

    /// Returns how many of the voters that respond may fail without interrupting the cluster.
    pub(crate) fn spare_voters(&self, responds: impl Fn(NodeId) -> bool) -> usize {
        let spare = |voters: Vec<NodeId>| {
            let responding = voters.iter().filter(|id| responds(**id)).count();
            responding.saturating_sub(voters.len() / 2 + 1)
        };
        self.quorums().map(spare).min().unwrap_or_default()
    }

    /// Begins the change to the desired members, `target`. Returns the steps for the Raft engine.
    ///
    /// Missing members are added as learners now. Everything else happens when they have caught up,
    /// and is only marked here: promotions in `staging`, and removals and demotions in `leaving`.
    pub(super) fn set_target(&mut self, target: &[Member]) -> Result<Vec<Step>, MembershipError> {
        let ids: BTreeSet<_> = target.iter().map(|desired| desired.id).collect_tree();
        let has_duplicates = ids.len() < target.len();
        if has_duplicates {
            return Err(MembershipError::BadMember);
        }
        if !target.iter().any(|desired| desired.role == Role::Voter) {
            return Err(MembershipError::LastVoter);
        }

        // Replace any earlier target. Mark all members for removal, and unmark those that stay.
        self.leaving = self.members.keys().map(|id| (*id, Leaving::Cluster)).collect_tree();
        self.staging.clear();

        let mut steps = Vec::new();
        for desired in target {
            let Some(current) = self.members.get(&desired.id) else {
                steps.push(self.add(desired)?);
                continue;
            };

            // An existing member stays. Its role changes only when the target is reached.
            self.leaving.remove(&desired.id);
            match (current.role, desired.role) {
                (Role::Learner, Role::Voter) => {
                    self.staging.insert(desired.id);
                }
                (Role::Voter, Role::Learner) => {
                    // A demoted member leaves only the voters, not the cluster.
                    self.leaving.insert(desired.id, Leaving::Voters);
                }
                (Role::Learner, Role::Learner) | (Role::Voter, Role::Voter) => {}
            }
        }
        Ok(steps)
    }

    /// Makes all changes that [`set_target`](Self::set_target) has marked.
    pub(super) fn reach_target(&mut self) -> Result<Vec<Step>, MembershipError> {
        let mut steps = Vec::new();
        for id in std::mem::take(&mut self.staging) {
            steps.push(self.set_role(id, Role::Voter)?);
        }
        for (id, leaving) in std::mem::take(&mut self.leaving) {
            steps.push(match leaving {
                Leaving::Cluster => self.remove(id)?,
                Leaving::Voters => self.set_role(id, Role::Learner)?,
            });
        }
        Ok(steps)
    }
}
