//! Checks in every run that no healthy server is accused, and that an outvoted one serves nobody.

use kontiki::{Comparison, NodeId, Raft, Status};

use super::Outvoted;
use crate::checker::Invariant;
use crate::cluster::Cluster;

impl Cluster {
    /// Checks the comparison in the status of server `n`.
    pub(crate) fn check_comparison(&self, n: u64, status: &Status) {
        let is_corrupt = self.registers(n).is_corrupt();
        if is_corrupt {
            self.record_corrupt_server(status.id);
        } else if self.divergence().outvoted.remove(&status.id).is_some() {
            self.checker.sometimes("a corrupt state was replaced");
        }

        let Some(comparison) = &status.comparison else { return };
        self.record_comparison(comparison);
        self.check_accusations(comparison);

        if is_corrupt && comparison.outvoted.contains(&status.id) {
            let moment = Outvoted { at: comparison.at, backups: self.checker.backup_count() };
            self.divergence().outvoted.entry(status.id).or_insert(moment);
        }
    }

    /// Runs a read or a command, which must fail if the server knows that its state is outvoted.
    pub(crate) async fn unless_outvoted<T, E>(
        &self,
        raft: &Raft,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let outvoted = self.divergence().outvoted.get(&raft.id()).copied();
        let result = call.await;
        if let Some(outvoted) = outvoted.filter(|_| result.is_ok()) {
            self.check_served(raft, outvoted);
        }
        result
    }

    fn check_served(&self, raft: &Raft, outvoted: Outvoted) {
        let id = raft.id();
        let has_corrupt_state = |n| self.id(n) == id && self.registers(n).is_corrupt();
        let is_acquitted = raft
            .status()
            .comparison
            .is_some_and(|newest| newest.at > outvoted.at && !newest.outvoted.contains(&id));
        // The server serves with any state that it receives, also with a copy of its old one.
        let may_have_copy =
            self.divergence().corrupt.len() > 1 || self.checker.backup_count() > outvoted.backups;

        let may_serve = !self.options.servers().any(has_corrupt_state) || is_acquitted;
        self.checker.lock().check(Invariant::StatesHeal, may_serve || may_have_copy, || {
            format!("server {id} serves with the state that was outvoted at {}", outvoted.at)
        });
    }

    pub(super) fn record_corrupt_server(&self, id: NodeId) {
        let membership = self.checker.membership();
        let mut divergence = self.divergence();
        if divergence.corrupt.insert(id) && divergence.corrupt.len() > 1 {
            self.checker.sometimes("a corrupt state has spread");
        }
        let are_all_corrupt = membership.voters().all(|it| divergence.corrupt.contains(&it.id));
        divergence.had_only_corrupt_voters |= are_all_corrupt;
    }

    fn record_comparison(&self, comparison: &Comparison) {
        let mut divergence = self.divergence();
        if comparison.at > divergence.newest.0 {
            divergence.before_newest = divergence.newest.1;
            divergence.newest = (comparison.at, self.sim.elapsed());
        }

        let mut fingerprints = comparison.fingerprints.values();
        let first = fingerprints.next();
        let is_unanimous =
            comparison.missing.is_empty() && fingerprints.all(|it| Some(it) == first);
        if comparison.at == divergence.newest.0 && is_unanimous {
            divergence.confirmed_until = divergence.before_newest;
        }
    }

    fn check_accusations(&self, comparison: &Comparison) {
        let divergence = self.divergence();
        let is_healthy = |id: &NodeId| !divergence.corrupt.contains(id);
        let mut state = self.checker.lock();
        if divergence.corrupt.is_empty() {
            return state.check(Invariant::StatesHeal, !comparison.has_difference(), || {
                format!("the servers have found different states: {comparison:?}")
            });
        }

        let accuses_healthy = comparison.outvoted.iter().any(is_healthy);
        state.check(
            Invariant::StatesHeal,
            !accuses_healthy || divergence.had_only_corrupt_voters,
            || {
                format!(
                    "only {:?} are corrupt, but the result is {comparison:?}",
                    divergence.corrupt
                )
            },
        );
    }
}
