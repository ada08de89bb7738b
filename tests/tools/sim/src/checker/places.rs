//! Follows servers that have lost their disks: who has heard of the old id, which directories were
//! replaced, and whether the servers form a second cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use kontiki::storage::WriteBatch;
use kontiki::{ClusterId, LogId, Membership, NodeId};

use super::{Checker, Invariant, State};
use crate::features::lost_disks::LossLimit;
use crate::options::Options;

#[derive(Default)]
pub(super) struct Places {
    limit: Option<LossLimit>,
    /// The last series of messages without a long pause, by sender and receiver.
    series: BTreeMap<(NodeId, NodeId), RangeInclusive<Duration>>,
    /// Nodes whose directory was deleted or hidden while they ran.
    pub(super) replaced: BTreeSet<NodeId>,
    /// Ids that have started beside the old data of their machine.
    keepers: BTreeSet<NodeId>,
    first_cluster: Option<ClusterId>,
    /// The last command of the first cluster, once the servers have formed a second one.
    first_cluster_ended_at: Option<LogId>,
    /// The run has ended early, because the cluster needs disaster recovery.
    has_lost_quorum: bool,
}

impl Places {
    pub(super) fn new(options: &Options) -> Self {
        Self { limit: options.lost_disks, ..Self::default() }
    }

    /// Returns why an invariant no longer applies. The guide admits a second cluster if all disks
    /// are hidden, or if an image of the first server starts in isolation. It has the same terms
    /// and indexes as the first one, so nothing that compares servers holds afterwards.
    pub(super) fn reason_to_ignore(&self, invariant: Invariant) -> Option<&'static str> {
        use Invariant::{Canary, DirectoryWatched, LossNoticed, OldDataKept};
        match invariant {
            Canary => None,
            _ if self.has_lost_quorum => Some(QUORUM_LOSS),
            DirectoryWatched | LossNoticed | OldDataKept => None,
            _ => self.first_cluster_ended_at.map(|_| SECOND_CLUSTER),
        }
    }

    pub(super) fn forget_messages_to(&mut self, id: NodeId) {
        self.series.retain(|(_, to), _| *to != id);
    }
}

impl Checker {
    /// Records that the directory of a node was deleted or hidden. The node must stop.
    pub(crate) fn directory_replaced(&self, id: NodeId) {
        let mut state = self.lock();
        state.places.replaced.insert(id);
        state.leadership.will_stop(id);
    }

    pub(crate) fn keeps_old_data(&self, id: NodeId) {
        self.lock().places.keepers.insert(id);
    }

    /// Returns whether a server has reached the role that it was added for.
    pub(crate) fn has_caught_up(&self, id: NodeId) -> bool {
        let state = self.lock();
        // The memberships of a second cluster cannot be told from those of the first one.
        if state.places.first_cluster_ended_at.is_some() {
            return true;
        }

        // The third server of a pair stays a learner.
        let has_role = |members: &Membership| !members.is_staging(id) || members.has_witness();
        state.memberships.values().any(|members| members.member(id).is_some() && has_role(members))
    }

    /// Records that a second cluster is about to begin, as the guide admits.
    pub(crate) fn admit_second_cluster(&self) {
        self.lock().end_first_cluster();
    }

    /// Ends the run after a loss that the guide admits, and that no budget can prevent.
    pub(crate) fn admit_quorum_loss(&self) {
        self.excuse(Invariant::Progress, QUORUM_LOSS);
        self.lock().places.has_lost_quorum = true;
    }

    pub(crate) fn has_lost_quorum(&self) -> bool {
        self.lock().places.has_lost_quorum
    }

    pub(crate) fn has_second_cluster(&self) -> bool {
        self.lock().places.first_cluster_ended_at.is_some()
    }

    /// Returns the id of the first cluster, and the position of its last command.
    pub(crate) fn first_cluster(&self) -> Option<(ClusterId, LogId)> {
        let state = self.lock();
        let last = state.places.first_cluster_ended_at.unwrap_or_else(|| state.last_command());
        Some((state.places.first_cluster?, last))
    }

    /// Returns whether the leader or a voter that responds to it has heard of `old` in the middle
    /// of the waiting time. Earlier messages may have been lost, and later ones not reported yet.
    pub(crate) fn was_heard(&self, leader: NodeId, old: NodeId, wait: Duration) -> bool {
        let members = self.membership();
        let state = self.lock();
        let now = state.sim.elapsed();
        let timeout = state.election_timeout;
        let series = &state.places.series;
        let from = (now + 3 * timeout).saturating_sub(wait);

        let responds = |id: &NodeId| {
            let series = series.get(&(*id, leader));
            series.is_some_and(|span| {
                *span.start() + timeout < now && now < *span.end() + timeout / 2
            })
        };
        let voters = members.voters().map(|voter| voter.id).filter(responds).chain([leader]);
        let mut heard = voters.filter_map(|id| series.get(&(old, id)));
        heard.any(|span| *span.start() + 4 * timeout < now && from < *span.end())
    }
}

impl State {
    /// Records a message for [`Checker::was_heard`], in runs with lost disks.
    pub(super) fn record_message_series(&mut self, from: NodeId, to: NodeId) {
        if self.places.limit.is_none() {
            return;
        }
        let now = self.sim.elapsed();
        let max_pause = 3 * self.election_timeout;
        let series = self.places.series.entry((from, to)).or_insert(now..=now);
        *series = if now > *series.end() + max_pause { now..=now } else { *series.start()..=now };
    }

    /// Checks that no server becomes part of a second cluster, unless all disks may be hidden, and
    /// that a server with old data never does.
    pub(super) fn check_cluster(&mut self, id: NodeId, batch: &WriteBatch) {
        let cluster = batch.identity.map(|identity| identity.cluster);
        let Some(cluster) = cluster.filter(|cluster| !cluster.is_nil()) else { return };
        let first_cluster = *self.places.first_cluster.get_or_insert(cluster);
        if cluster == first_cluster {
            return;
        }

        let is_admitted = self.places.limit == Some(LossLimit::OnlyHidden);
        let is_founder = batch.reset_to.is_some() && self.places.keepers.contains(&id);
        self.check(Invariant::OldDataKept, is_admitted && !is_founder, || {
            format!("server {id} forms another cluster, although it can know the old one")
        });
        self.sometimes("hidden disks let the servers form another cluster");
        self.end_first_cluster();
    }

    fn end_first_cluster(&mut self) {
        self.excuse(Invariant::Progress, SECOND_CLUSTER);
        let last = self.last_command();
        self.places.first_cluster_ended_at.get_or_insert(last);
    }
}

const QUORUM_LOSS: &str = "the run ends with an admitted loss of the quorum";
const SECOND_CLUSTER: &str = "the servers have formed an admitted second cluster";
