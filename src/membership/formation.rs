//! Decides how an uninitialized server becomes part of a cluster, given a list of addresses.
//!
//! All servers are started with the same list, before the first start of the cluster and later.
//! Each server requests the id, the list and the cluster of all others. If one of them has a
//! cluster, the server takes its place there. Otherwise the servers form a new cluster.
//!
//! Forming a cluster takes two rounds of requests. A server whose response is delayed may become
//! part of a cluster before the response arrives. The second round starts after all responses of
//! the first have arrived, so it would reveal that cluster.
//!
//! The first membership contains only ids and addresses. Ids are persisted before a server responds
//! to a request, so all servers form the same cluster although each decides independently. A disk
//! that is erased between two rounds can leave one server in a cluster of its own. It never gets a
//! quorum, because each server is part of only one cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::{Member, Membership, Role};
use crate::common::codec::{Encoder, decode, invalid, read};
use crate::common::id::{ClusterId, LogId, NodeId};
use crate::common::tree::CollectTree as _;
use crate::error::DecodeError;

/// The data that a server reports about itself to an uninitialized server.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Introduction {
    pub(crate) id: NodeId,
    /// The list with which the server was started, sorted. Empty if there was none.
    pub(crate) addresses: Vec<String>,
    /// The server's cluster. `None` if the server is uninitialized.
    pub(crate) cluster: Option<Cluster>,
    /// The hash of the initial state of a server without a cluster, if the receiver can compare it.
    pub(crate) fingerprint: Option<u64>,
}

/// A cluster, as reported by one of its members.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Cluster {
    pub(crate) id: ClusterId,
    /// Empty while the member still waits for its first snapshot.
    pub(crate) membership: Membership,
}

impl Cluster {
    /// Returns a member that has announced its version. A founder does so only after it has stored
    /// the first state, so one without a version may just start late.
    pub(crate) fn announced(&self, id: NodeId) -> Option<&Member> {
        if self.membership.is_first() {
            return None;
        }
        self.membership.member(id).filter(|member| !member.version.is_unknown())
    }
}

impl Introduction {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Encoder::default();
        out.put(&self.id).put(&self.addresses);
        if let Some(cluster) = &self.cluster {
            out.put(&cluster.id).raw(&cluster.membership.encode());
        } else if let Some(fingerprint) = &self.fingerprint {
            out.put(&ClusterId::NIL).put(fingerprint);
        }
        out.into_bytes()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let (id, addresses) = read(&mut bytes)?;
        if bytes.is_empty() {
            return Ok(Self { id, addresses, cluster: None, fingerprint: None });
        }

        let cluster_id: ClusterId = read(&mut bytes)?;
        if cluster_id.is_nil() {
            return Ok(Self { id, addresses, cluster: None, fingerprint: Some(decode(bytes)?) });
        }

        let cluster = Cluster { id: cluster_id, membership: Membership::decode(bytes)? };
        // The receiver may store this membership and start from it.
        let is_valid = !cluster.membership.is_first() || cluster.membership.is_valid();
        if !is_valid {
            return Err(invalid("cluster"));
        }
        Ok(Self { id, addresses, cluster: Some(cluster), fingerprint: None })
    }
}

/// The next step of an uninitialized server after a round of requests.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Decision {
    /// Start another round immediately, to confirm the responses.
    RepeatRound,
    /// Form this new cluster.
    Create(Membership),
    /// Send requests to join to these addresses.
    Join(Vec<String>),
    /// Take the place of a founding member in a cluster that others have formed.
    JoinAsFounder(Cluster),
    /// Start another round after a pause.
    Wait(FormationProblem),
}

/// The reason why a server is not part of a cluster yet.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum FormationProblem {
    /// The servers on the list belong to more than one cluster. The disk of a server was probably
    /// erased while the cluster was being formed. Run `kontiki data reset` on the servers that
    /// belong to the wrong cluster.
    #[error("the listed servers belong to different clusters: {clusters:?}")]
    DifferentClusters {
        /// The clusters, with the address of one member each.
        clusters: Vec<(ClusterId, String)>,
    },
    /// Some servers were started with another list than this one. Start all servers with the same
    /// one.
    #[error(
        "the servers at {addresses:?} were started with another list of addresses than this one; \
         start all servers with the same list"
    )]
    DifferentLists {
        /// The addresses of these servers.
        addresses: Vec<String>,
    },
    /// Some servers have another initial state than this one, so the same commands would have
    /// different results there.
    #[error(
        "the servers at {addresses:?} have another initial state than this one; pass the same \
         state on all servers, without random values or times; to begin with existing data, start \
         the server that has it alone, and then let the others join"
    )]
    DifferentStates {
        /// The addresses of these servers.
        addresses: Vec<String>,
    },
    /// One server responded at more than one address. List each server once.
    #[error(
        "the same server responds at several addresses: {addresses:?}; list each server once, and \
         no load balancer"
    )]
    DuplicateServer {
        /// The addresses.
        addresses: Vec<String>,
    },
    /// Servers did not respond. A new cluster is formed only if all listed servers take part.
    #[error("no response from {addresses:?}")]
    NoResponse {
        /// The addresses of these servers.
        addresses: Vec<String>,
    },
    /// This server is not on its own list, and none of the listed servers has a cluster yet.
    #[error("this server is not on the list, and the listed servers have not formed a cluster yet")]
    NotListed,
    /// This server is a voter of the cluster, but its stores are empty. It needs a new id.
    #[error("{}", lost_data(*id))]
    LostData {
        /// The id of this server.
        id: NodeId,
    },
    /// Listed servers did not respond, this server is not on the list, and it has rejected
    /// connections like those to itself. The list probably has another spelling of its address.
    #[error(
        "no response from {listed:?}; the list seems to name this server there, \
         but its address is {address:?}: use the same spelling"
    )]
    OtherSpelling {
        /// The advertised address of this server.
        address: String,
        /// The listed addresses that do not respond.
        listed: Vec<String>,
    },
    /// The database of the state machine has commands of an earlier cluster, but the log is empty.
    /// This server can only join an existing cluster.
    #[error("{}", state_without_log(*applied))]
    StateWithoutLog {
        /// The position of the database.
        applied: LogId,
    },
    /// This server [joins again](crate::recovery::join_again()), but no other server reports its
    /// cluster. Its old data may be the last copy, so it forms no new one.
    #[error(
        "this server has old data of cluster {cluster}, but finds no member of it; \
         start the other servers, and check that this one can connect to them; \
         only if their data is lost, recover the cluster from the directory `replaced`"
    )]
    OldData {
        /// The cluster of the old data.
        cluster: ClusterId,
    },
    /// No listed server has a cluster, and this one has
    /// [data from before kontiki](crate::guide::own_database#existing-data), so it forms none with
    /// them.
    #[error(
        "no listed server has a cluster, and this one has existing data, so it can only join; \
         start the server with the data alone first"
    )]
    JoinsOnly,
    /// No listed server has a cluster, and this one has no
    /// [permit](crate::guide::new_cluster#the-permit) to form a new one.
    #[error(
        "no listed server has data; if this cluster has existed, mount the volumes or restore a \
         backup; only if it is new, {}",
        how_to_permit(path.as_deref())
    )]
    NoPermit {
        /// Where this server looks for the permit. `None` if it has no data directory, and no
        /// [`permit_file`](crate::Config::permit_file).
        path: Option<PathBuf>,
    },
}

fn how_to_permit(path: Option<&Path>) -> String {
    match path {
        Some(path) => format!(
            "create the permit {} on one server, with `kontiki data init` or `touch`",
            path.display()
        ),
        None => "set Config::permit_file on one server, and create that file".to_owned(),
    }
}

/// Returns the message for a server that must not form a cluster with its database.
pub(crate) fn state_without_log(applied: LogId) -> String {
    format!(
        "the database is at {applied}, but the log is empty, so this server can only join; \
         mount its data directory, or release the database and start a single server with it"
    )
}

/// Returns the message for a voter with empty stores.
pub(crate) fn lost_data(id: NodeId) -> String {
    format!(
        "server {id} is a voter of this cluster, but has lost its data; \
         mount its disk, or remove it from the cluster and let it join with a new id"
    )
}

/// The requests of one server and the responses to them.
#[derive(Debug)]
pub(crate) struct Formation {
    id: NodeId,
    address: String,
    /// Sorted, without duplicates.
    addresses: Vec<String>,
    /// The number of the current round. Late responses to earlier rounds are ignored.
    round: u64,
    responses: BTreeMap<String, Introduction>,
    /// The addresses that have got a second request in this round.
    asked_again: BTreeSet<String>,
    /// The responses of the previous round, if they allow forming a cluster.
    previous_responses: Option<BTreeMap<String, Introduction>>,
    /// The cluster of this server's old data. The server neither forms nor joins another one.
    former: Option<ClusterId>,
    /// The hash of this server's initial state, if it has one.
    pub(crate) fingerprint: Option<u64>,
}

impl Formation {
    pub(crate) fn new(id: NodeId, address: &str, addresses: &[String]) -> Self {
        let addresses: BTreeSet<&String> = addresses.iter().collect_tree();
        Self {
            id,
            address: address.to_owned(),
            addresses: addresses.into_iter().cloned().collect(),
            round: 0,
            responses: BTreeMap::new(),
            asked_again: BTreeSet::new(),
            previous_responses: None,
            former: None,
            fingerprint: None,
        }
    }

    /// Looks only for the cluster of this server's old data, also at the addresses of its members.
    pub(crate) fn with_former(mut self, former: &Cluster) -> Self {
        self.addresses.extend(former.membership.all_members().map(|old| old.address.clone()));
        self.addresses.sort();
        self.addresses.dedup();
        Self { former: Some(former.id), ..self }
    }

    /// Returns the listed addresses, sorted.
    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Starts a round. Returns its number and the addresses that get a request.
    pub(crate) fn start_round(&mut self) -> (u64, Vec<String>) {
        self.round += 1;
        self.responses.clear();
        self.asked_again.clear();
        (self.round, self.others().cloned().collect())
    }

    /// Returns the number of the round if the server at `address`, which runs now, should get a
    /// second request. It gets only one, so that two servers cannot keep each other busy.
    pub(crate) fn ask_again(&mut self, address: &str) -> Option<u64> {
        let is_listed = self.others().any(|other| other == address);
        let is_awaited = is_listed && !self.responses.contains_key(address);
        (is_awaited && self.asked_again.insert(address.to_owned())).then_some(self.round)
    }

    /// Records the response of the server at `address` in a round.
    pub(crate) fn handle_response(&mut self, round: u64, address: &str, response: Introduction) {
        if round == self.round {
            self.responses.insert(address.to_owned(), response);
        }
    }

    /// Returns whether all servers have responded in this round.
    pub(crate) fn is_complete(&self) -> bool {
        self.others().all(|address| self.responses.contains_key(address))
    }

    /// Returns whether all servers have responded, and none differently than in the previous round.
    pub(crate) fn is_stable(&self) -> bool {
        let is_unchanged =
            self.previous_responses.as_ref().is_none_or(|old| *old == self.responses);
        self.is_complete() && is_unchanged
    }

    /// Decides whether this uninitialized server joins a cluster, forms one or waits, after a round
    /// in which it has asked each listed server for its id and its cluster.
    pub(crate) fn decide(&mut self) -> Decision {
        let previous_responses = self.previous_responses.take();
        if let Some(decision) = self.existing_cluster() {
            return decision;
        }

        // No server reports a cluster to join. A server with data of a former cluster must not form
        // a new one, because that data may be the last copy.
        if let Some(cluster) = self.former {
            return Decision::Wait(FormationProblem::OldData { cluster });
        }
        if let Some(problem) = self.problem() {
            return Decision::Wait(problem);
        }

        // A second round must bring the same responses, because a server may have become part of a
        // cluster while its first response was on its way.
        if previous_responses.as_ref() != Some(&self.responses) {
            self.previous_responses = Some(self.responses.clone());
            return Decision::RepeatRound;
        }

        let others = self.responses.iter().map(|(address, response)| (response.id, address));
        let founders = others.chain([(self.id, &self.address)]);
        let voters = founders.map(|(id, address)| Member::voter(id, address));
        Decision::Create(Membership::first(voters))
    }

    fn others(&self) -> impl Iterator<Item = &String> {
        self.addresses.iter().filter(|address| **address != self.address)
    }

    /// Decides how this server, which has no log, becomes part of a cluster that other servers
    /// report. Returns `None` if they report none.
    fn existing_cluster(&self) -> Option<Decision> {
        let reports = self.reported_clusters();
        let (_, newest) = *reports.iter().max_by_key(|(_, cluster)| cluster.membership.index())?;

        // All servers must report the same cluster.
        let clusters: BTreeMap<ClusterId, &String> =
            reports.iter().map(|(address, cluster)| (cluster.id, *address)).collect_tree();
        if clusters.len() > 1 {
            let clusters = clusters.into_iter().map(|(id, address)| (id, address.clone()));
            let problem = FormationProblem::DifferentClusters { clusters: clusters.collect() };
            return Some(Decision::Wait(problem));
        }

        // A voter announces its version only after it has stored data. If the cluster knows the
        // version of this voter, it has therefore lost its data. A learner's version proves
        // nothing: it is set when the learner is added.
        if newest.announced(self.id).is_some_and(|member| member.role == Role::Voter) {
            return Some(Decision::Wait(FormationProblem::LostData { id: self.id }));
        }

        // This server may be a member already, for example because the others have formed the
        // cluster with it. It then sends no request to join, which would be rejected for a voter.
        if newest.membership.member(self.id).is_some() {
            return Some(Decision::JoinAsFounder(newest.clone()));
        }

        let addresses = reports.into_iter().map(|(address, _)| address.clone()).collect();
        Some(Decision::Join(addresses))
    }

    /// Returns the address and the cluster of each server that has reported a cluster. If this
    /// server has old data, only the cluster of that data counts.
    fn reported_clusters(&self) -> Vec<(&String, &Cluster)> {
        self.responses
            .iter()
            .filter_map(|(address, response)| Some((address, response.cluster.as_ref()?)))
            .filter(|(_, cluster)| self.former.is_none_or(|former| former == cluster.id))
            .collect()
    }

    /// Returns the reason why the servers cannot form a new cluster, if there is one.
    fn problem(&self) -> Option<FormationProblem> {
        // All listed servers must take part, and this server must be one of them.
        let silent = self.others().filter(|address| !self.responses.contains_key(*address));
        let silent: Vec<String> = silent.cloned().collect();
        if !silent.is_empty() {
            return Some(FormationProblem::NoResponse { addresses: silent });
        }
        if !self.addresses.contains(&self.address) {
            return Some(FormationProblem::NotListed);
        }

        // All servers must have been started with the same list.
        let disagreeing = self.responders(|response| response.addresses != self.addresses);
        if !disagreeing.is_empty() {
            return Some(FormationProblem::DifferentLists { addresses: disagreeing });
        }

        self.duplicate_server().or_else(|| self.different_states())
    }

    /// Returns a problem if a server has another initial state than this one.
    fn different_states(&self) -> Option<FormationProblem> {
        let own = self.fingerprint?;
        let addresses =
            self.responders(|response| response.fingerprint.is_some_and(|other| other != own));
        (!addresses.is_empty()).then_some(FormationProblem::DifferentStates { addresses })
    }

    /// Returns the addresses of the servers whose response in this round `matches`.
    fn responders(&self, matches: impl Fn(&Introduction) -> bool) -> Vec<String> {
        let matching = self.responses.iter().filter(|(_, response)| matches(response));
        matching.map(|(address, _)| address.clone()).collect()
    }

    /// Returns a problem if one server responds at several of the listed addresses.
    fn duplicate_server(&self) -> Option<FormationProblem> {
        let mut addresses_by_id: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
        addresses_by_id.insert(self.id, vec![self.address.clone()]);
        for (address, response) in &self.responses {
            addresses_by_id.entry(response.id).or_default().push(address.clone());
        }
        let duplicate = addresses_by_id.into_values().find(|addresses| addresses.len() > 1);
        duplicate.map(|addresses| FormationProblem::DuplicateServer { addresses })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESSES: [&str; 3] = ["a", "b", "c"];

    /// Returns the formation of server 1 at address "a".
    fn formation() -> Formation {
        Formation::new(1.into(), "a", &list(&ADDRESSES))
    }

    fn list(addresses: &[&str]) -> Vec<String> {
        addresses.iter().map(|&address| address.to_owned()).collect()
    }

    fn uninitialized(id: u64) -> Introduction {
        Introduction {
            id: id.into(),
            addresses: list(&ADDRESSES),
            cluster: None,
            fingerprint: None,
        }
    }

    fn member(id: u64, cluster: u64, membership: Membership) -> Introduction {
        let cluster = Cluster { id: ClusterId::from_random(cluster, 0), membership };
        Introduction { cluster: Some(cluster), ..uninitialized(id) }
    }

    fn founders(ids: [u64; 3]) -> Membership {
        let all = ids.into_iter().zip(ADDRESSES);
        Membership::first(all.map(|(id, address)| Member::voter(id.into(), address)))
    }

    /// Runs one round with these responses.
    fn round(formation: &mut Formation, responses: &[(&str, Introduction)]) -> Decision {
        let (round, _) = formation.start_round();
        for (address, response) in responses {
            formation.handle_response(round, address, response.clone());
        }
        formation.decide()
    }

    #[test]
    fn introductions_survive_encoding() {
        let founder = Introduction { fingerprint: Some(7), ..uninitialized(2) };
        for introduction in [uninitialized(2), founder, member(2, 9, founders([1, 2, 3]))] {
            assert_eq!(Introduction::decode(introduction.encode()), Ok(introduction));
        }
    }

    #[test]
    fn silent_server_is_asked_again_once_in_each_round() {
        let mut formation = formation();
        for _ in 0..2 {
            let (round, _) = formation.start_round();
            formation.handle_response(round, "b", uninitialized(2));
            let asked = ["a", "b", "c", "c", "d"].map(|address| formation.ask_again(address));
            assert_eq!(asked, [None, None, Some(round), None, None]);
        }
    }

    #[test]
    fn cluster_is_created_after_two_equal_rounds() {
        let mut formation = formation();
        let responses = [("b", uninitialized(2)), ("c", uninitialized(3))];
        assert_eq!(round(&mut formation, &responses), Decision::RepeatRound);
        assert_eq!(round(&mut formation, &responses), Decision::Create(founders([1, 2, 3])));
    }

    #[test]
    fn erased_disk_between_rounds_starts_over() {
        let mut formation = formation();
        let before = [("b", uninitialized(2)), ("c", uninitialized(3))];
        let after = [("b", uninitialized(2)), ("c", uninitialized(4))];
        assert_eq!(round(&mut formation, &before), Decision::RepeatRound);
        assert_eq!(round(&mut formation, &after), Decision::RepeatRound);
        assert_eq!(round(&mut formation, &after), Decision::Create(founders([1, 2, 4])));
    }

    #[test]
    fn failed_round_discards_the_confirmation() {
        let mut formation = formation();
        let all = [("b", uninitialized(2)), ("c", uninitialized(3))];
        round(&mut formation, &all);
        let no_response = FormationProblem::NoResponse { addresses: list(&["c"]) };
        assert_eq!(round(&mut formation, &all[..1]), Decision::Wait(no_response));
        assert_eq!(round(&mut formation, &all), Decision::RepeatRound);
    }

    #[test]
    fn late_response_of_an_earlier_round_is_ignored() {
        let mut formation = formation();
        let (first, others) = formation.start_round();
        assert_eq!(others, ["b", "c"]);
        formation.handle_response(first, "b", uninitialized(2));
        formation.start_round();
        formation.handle_response(first, "c", uninitialized(3));
        assert!(!formation.is_complete());
    }

    #[test]
    fn founding_member_takes_its_place() {
        let membership = founders([1, 2, 3]);
        let decision = round(&mut formation(), &[("b", member(2, 9, membership.clone()))]);
        let cluster = Cluster { id: ClusterId::from_random(9, 0), membership };
        assert_eq!(decision, Decision::JoinAsFounder(cluster));
    }

    #[test]
    fn voter_that_has_lost_its_data_does_not_take_its_place() {
        let mut membership = Membership { index: 7, ..founders([1, 2, 3]) };
        membership.members.values_mut().for_each(|member| member.version = membership.version);
        let decision = round(&mut formation(), &[("b", member(2, 9, membership))]);
        assert_eq!(decision, Decision::Wait(FormationProblem::LostData { id: 1.into() }));
    }

    #[test]
    fn latest_membership_decides() {
        let changed = Membership { index: 7, ..founders([1, 2, 3]) };
        let latest = member(3, 9, changed.clone());
        let responses = [("b", member(2, 9, founders([1, 2, 3]))), ("c", latest)];
        let cluster = Cluster { id: ClusterId::from_random(9, 0), membership: changed };
        assert_eq!(round(&mut formation(), &responses), Decision::JoinAsFounder(cluster));
    }

    #[test]
    fn server_with_a_new_id_joins_an_existing_cluster() {
        let responses = [("b", uninitialized(2)), ("c", member(3, 9, founders([4, 2, 3])))];
        assert_eq!(round(&mut formation(), &responses), Decision::Join(list(&["c"])));
    }

    #[test]
    fn different_clusters_are_reported() {
        let responses =
            [("b", member(2, 8, founders([1, 2, 3]))), ("c", member(3, 9, founders([4, 2, 3])))];
        let clusters = vec![
            (ClusterId::from_random(8, 0), "b".to_owned()),
            (ClusterId::from_random(9, 0), "c".to_owned()),
        ];
        let problem = FormationProblem::DifferentClusters { clusters };
        assert_eq!(round(&mut formation(), &responses), Decision::Wait(problem));
    }

    #[test]
    fn different_list_is_reported() {
        let other = Introduction { addresses: list(&["a", "b"]), ..uninitialized(3) };
        let decision = round(&mut formation(), &[("b", uninitialized(2)), ("c", other)]);
        let problem = FormationProblem::DifferentLists { addresses: list(&["c"]) };
        assert_eq!(decision, Decision::Wait(problem));
    }

    #[test]
    fn server_that_is_listed_twice_is_reported() {
        let decision = round(&mut formation(), &[("b", uninitialized(2)), ("c", uninitialized(2))]);
        let problem = FormationProblem::DuplicateServer { addresses: list(&["b", "c"]) };
        assert_eq!(decision, Decision::Wait(problem));
    }

    #[test]
    fn unlisted_server_waits_for_a_cluster() {
        let mut formation = Formation::new(5.into(), "d", &list(&ADDRESSES));
        let responses = [("a", uninitialized(1)), ("b", uninitialized(2)), ("c", uninitialized(3))];
        let problem = FormationProblem::NotListed;
        assert_eq!(round(&mut formation, &responses), Decision::Wait(problem));
    }
}
