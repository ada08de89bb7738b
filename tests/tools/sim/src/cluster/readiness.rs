//! Calls `ready` while the cluster forms, as the program of a user does.

use std::sync::Arc;
use std::time::Instant;

use kontiki::runtime::Runtime as _;
use kontiki::{Membership, NodeId, Raft};

use super::Cluster;
use crate::checker::Invariant;

impl Cluster {
    /// Checks that a founder of a new cluster becomes ready only with a version that has TTLs, or
    /// after it has waited for the announcements of the other founders.
    pub(super) fn watch_first_ready(self: &Arc<Self>, n: u64, raft: &Raft, started_at: Instant) {
        let status = raft.status();
        let may_be_new = status.cluster.is_nil() || status.pending_expiry.is_some();
        if n > self.options.voters || !may_be_new {
            return;
        }

        let cluster = Arc::clone(self);
        raft.spawn(move |raft| async move {
            let election_timeout = cluster.options.election_timeout();
            if raft.ready(20 * election_timeout).await.is_err() {
                return;
            }

            let waited = cluster.sim.process(n).now().saturating_duration_since(started_at);
            let status = raft.status();
            let is_early = waited < 2 * election_timeout;
            let lacks_ttls = status.pending_expiry.is_some();
            if is_early && lacks_ttls && cluster.awaits_other_founder(n, &status.membership) {
                let what = format!("server {} is ready after {waited:?}, without TTLs", status.id);
                cluster.checker.violated(Invariant::ReportedResults, what);
            }
        });
    }

    /// Returns whether the activation of a version only waits for a founder other than `n`.
    ///
    /// A founder has the first id of its machine. With a later id, it has replaced a founder in a
    /// cluster that may be old.
    fn awaits_other_founder(&self, n: u64, membership: &Membership) -> bool {
        let has_not_announced = |machine| {
            let founder = membership.member(NodeId::from(machine));
            founder.is_some_and(|founder| founder.version.is_unknown())
        };
        let mut others = (1..=self.options.voters).filter(|founder| *founder != n);

        // A pin ends the wait of `ready`, even if it is released before the call returns.
        let was_pinned = membership.is_version_held() || self.checker.was_version_pinned();
        !was_pinned && others.any(has_not_announced)
    }
}
