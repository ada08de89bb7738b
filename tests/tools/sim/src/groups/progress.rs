//! Checks progress during a run: a group must serve if a majority of its servers has been without
//! faults for a while.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Group;
use crate::checker::is_quorum;
use crate::cluster::{Cluster, State};
use crate::options::Kind;

/// The contact between each pair of servers, and since when it is like this. A server also forms a
/// pair with itself.
pub(super) type Contacts = BTreeMap<(u64, u64), (Contact, Duration)>;

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Contact {
    /// The servers do not reach each other, or one of them is off.
    Broken,
    /// Some messages are lost, or a server is slow. It may lead a group, but not serve.
    Unclear,
    Works,
}

impl Cluster {
    /// Updates the contacts between all servers.
    pub(super) fn observe_contacts(&self) {
        let now = self.sim.elapsed();
        let servers: Vec<u64> = self.options.servers().collect();
        let is_broken =
            self.groups.all().iter().any(|group| group.cluster.application.has_errors());
        let pairs = servers.iter().flat_map(|&a| servers.iter().map(move |&b| (a, b)));
        let contacts: Vec<_> = pairs
            .filter(|(a, b)| a <= b)
            .map(|(a, b)| ((a, b), self.contact(a, b, is_broken)))
            .collect();

        let known = &mut self.groups.lock().contacts;
        for (pair, contact) in contacts {
            let (before, since) = known.entry(pair).or_insert((contact, now));
            if *before != contact || contact == Contact::Unclear {
                *before = contact;
                *since = now;
            }
        }
    }

    fn contact(&self, a: u64, b: u64, is_broken: bool) -> Contact {
        let has_disk_fault = |n| self.has_slow_disk(n) || self.is_outgrown(n);
        let is_slow = |n| is_broken || self.links.is_disturbed(n) || has_disk_fault(n);
        let now = self.sim.elapsed();
        let is_off = |n| self.state(n) != State::Up || self.checker.was_paused(self.id(n), now);
        if is_off(a) || is_off(b) {
            return Contact::Broken;
        }
        if is_slow(a) || is_slow(b) {
            return Contact::Unclear;
        }

        match (self.links.is_cut(a, b), self.links.is_cut(b, a)) {
            (true, true) => Contact::Broken,
            (false, false) => Contact::Works,
            _ => Contact::Unclear,
        }
    }

    /// Returns whether a request to `group` that began at server `n` at the time `began` must
    /// succeed, although the run has faults. That is so if the voters that `n` reaches are a
    /// quorum, and their links have been stable for long enough to recover from the last fault.
    pub(super) fn must_serve(&self, group: &Group, n: u64, began: Duration) -> bool {
        let checker = &group.cluster.checker;
        let members = checker.membership();
        let id_of = |n| group.cluster.id(n);
        let is_voter = |n| {
            let mut voters = members.voters().chain(members.outgoing_voters());
            voters.any(|voter| voter.id == id_of(n))
        };
        let voting_servers: Vec<u64> = self.options.servers().filter(|&n| is_voter(n)).collect();
        let has_had_leader = checker.newest_term() > 0;
        if !has_had_leader || group.is_ending() || !voting_servers.contains(&n) {
            return false;
        }

        let stable_from = began.saturating_sub(self.time_to_serve());
        let Some(partition) = self.stable_partition(n, &voting_servers, stable_from) else {
            return false;
        };
        is_quorum(&members, |id| partition.iter().any(|&n| id_of(n) == id))
    }

    /// Returns those of `servers` that server `n` reaches, if they have reached each other, and
    /// none of the rest, ever since `stable_from`.
    fn stable_partition(
        &self,
        n: u64,
        servers: &[u64],
        stable_from: Duration,
    ) -> Option<BTreeSet<u64>> {
        let contacts = self.groups.lock().contacts.clone();
        let contact_of = |a: u64, b: u64| contacts.get(&(a.min(b), a.max(b))).copied();
        let is_reachable = |peer: &u64| matches!(contact_of(n, *peer), Some((Contact::Works, _)));
        let reachable: BTreeSet<u64> = servers.iter().copied().filter(is_reachable).collect();

        let is_stable = |a, b| {
            let expected = if reachable.contains(&b) { Contact::Works } else { Contact::Broken };
            contact_of(a, b)
                .is_some_and(|(contact, since)| contact == expected && since <= stable_from)
        };
        let are_all_stable = reachable.iter().all(|&a| servers.iter().all(|&b| is_stable(a, b)));
        are_all_stable.then_some(reachable)
    }

    /// Returns the time after a fault in which a group must serve again.
    pub(crate) fn time_to_serve(&self) -> Duration {
        let kinds = [Kind::Message, Kind::Partition];
        let has_cuts = kinds.into_iter().any(|kind| self.options.has(kind));
        // A connection that was requested during a partition fails later.
        let connecting = if self.options.network.is_streams() && has_cuts { 11 } else { 1 };
        Duration::from_secs(connecting) + 20 * self.options.election_timeout()
    }
}
