//! Servers that are started with the same list of addresses form one cluster, even if servers crash
//! or lose their disks during the formation.
//!
//! `FORMATION_SEEDS=1000 cargo xtask test --test faults formation::` runs more seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::{Link, Sim, SimFiles, SimProcess};
use kontiki::storage::{FileLogStore, FileSnapshotStore, FileStoreConfig};
use kontiki::{
    Change, ClusterId, Config, FormationProblem, GroupId, JoinError, MembershipError, Parts, Raft,
    Role,
};
use kontiki_transport_tcp::{TcpConfig, TcpTransport};

use crate::stateless::Stateless;

/// Simulated servers. All run the same program with the same list of addresses.
struct Cluster {
    sim: Sim,
    list: Vec<String>,
    /// The port on which the servers listen.
    port: u16,
    /// Servers 1, 2 and 3 run on hosts 2, 3 and 1, with their own disks.
    rotated: bool,
    /// The handles of the running servers.
    rafts: Arc<Mutex<BTreeMap<u64, Raft>>>,
    /// The number of times that the disk of each server was replaced.
    disks: BTreeMap<u64, u64>,
    /// The clusters that have acknowledged a command.
    accepted: Arc<Mutex<BTreeSet<ClusterId>>>,
}

fn address(n: u64) -> String {
    format!("host-{n}:4647")
}

impl Cluster {
    fn new(seed: u64) -> Self {
        Self {
            sim: Sim::new(seed),
            list: (1..=3).map(address).collect(),
            port: 4647,
            rotated: false,
            rafts: Arc::default(),
            disks: BTreeMap::new(),
            accepted: Arc::default(),
        }
    }

    fn start(&self, n: u64) {
        let host = if self.rotated { n % 3 + 1 } else { n };
        let process = self.sim.process(host);
        let disk = self.disks.get(&n).copied().unwrap_or_default();
        let own = self.sim.process(n);
        let files = ["log", "snapshots"].map(|name| own.files(&format!("{name}-{disk}")));
        let (list, rafts) = (self.list.clone(), Arc::clone(&self.rafts));
        let (server, address) = (Arc::clone(&process), format!("host-{host}:{}", self.port));
        process.spawn(Box::pin(async move {
            let raft = start(&server, address, files, list).await;
            rafts.lock().unwrap().insert(server.id(), raft);
        }));
    }

    fn kill(&self, n: u64) {
        self.sim.kill(n);
        self.rafts.lock().unwrap().remove(&n);
    }

    fn erase_disk(&mut self, n: u64) {
        self.kill(n);
        *self.disks.entry(n).or_default() += 1;
    }

    fn raft(&self, n: u64) -> Option<Raft> {
        self.rafts.lock().unwrap().get(&n).cloned()
    }

    /// Starts a client that proposes commands on all servers until the simulation ends.
    fn start_client(&self) {
        let client = self.sim.process(100);
        let (rafts, accepted) = (Arc::clone(&self.rafts), Arc::clone(&self.accepted));
        let process = Arc::clone(&client);
        client.spawn(Box::pin(async move {
            loop {
                process.timer(process.now() + Duration::from_millis(100)).await;
                let all: Vec<Raft> = rafts.lock().unwrap().values().cloned().collect();
                for raft in all {
                    let accepted = Arc::clone(&accepted);
                    process.spawn(Box::pin(async move {
                        if raft.propose("command").await.is_ok() {
                            accepted.lock().unwrap().insert(raft.status().cluster);
                        }
                    }));
                }
            }
        }));
    }

    /// Runs the simulation until the condition `holds`. `what` describes the condition.
    fn run_until(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        for _ in 0..600 {
            if holds(self) {
                return;
            }
            self.sim.run_for(Duration::from_millis(100));
        }
        let statuses: Vec<_> =
            self.rafts.lock().unwrap().values().map(|raft| raft.status()).collect();
        panic!("timed out after 60 s waiting until {what}: {statuses:#?}");
    }

    fn is_voter(&self, n: u64) -> bool {
        self.raft(n).is_some_and(|raft| {
            let status = raft.status();
            status.membership.member(status.id).is_some_and(|member| member.role == Role::Voter)
        })
    }

    /// Returns whether all servers know the same leader and the same members.
    fn agrees(&self) -> bool {
        let rafts = self.rafts.lock().unwrap();
        let known = |raft: &Raft| {
            let status = raft.status();
            (status.leader, status.cluster, status.membership)
        };
        let known: Vec<_> = rafts.values().map(known).collect();
        known[0].0.is_some() && known.iter().all(|one| *one == known[0])
    }

    fn join_error(&self, n: u64) -> Option<JoinError> {
        self.raft(n)?.status().join_error
    }
}

async fn start(
    process: &Arc<SimProcess>,
    address: String,
    files: [Arc<SimFiles>; 2],
    cluster: Vec<String>,
) -> Raft {
    start_at(process, address.clone(), address, files, cluster).await
}

/// Starts a server that listens on one address, and tells the others another one.
async fn start_at(
    process: &Arc<SimProcess>,
    listen: String,
    address: String,
    [log, snapshots]: [Arc<SimFiles>; 2],
    cluster: Vec<String>,
) -> Raft {
    let (net, tcp) = (process.clone(), TcpConfig::default());
    let segments = FileStoreConfig { segment_bytes: 8_192 };
    let parts = Parts {
        group: GroupId::default(),
        runtime: process.clone(),
        transport: TcpTransport::bind(process.clone(), net, &listen, tcp).await.unwrap(),
        config: Config { address, cluster, ..Config::default() },
        log: Box::new(FileLogStore::open(log, segments).await.unwrap()),
        snapshots: Arc::new(FileSnapshotStore::open(snapshots).await.unwrap()),
        state_machine: Box::new(Stateless),
    };
    Raft::start(parts).await.unwrap()
}

#[test]
fn listed_servers_form_one_cluster() {
    let cluster = Cluster::new(1);
    cluster.start(2);
    cluster.run_until("server 2 reports the missing servers", |cluster| {
        let addresses = vec![address(1), address(3)];
        cluster.join_error(2) == Some(FormationProblem::NoResponse { addresses }.into())
    });
    [1, 3].into_iter().for_each(|n| cluster.start(n));
    cluster.run_until("all vote", |cluster| (1..=3).all(|n| cluster.is_voter(n)));
    cluster.start_client();
    cluster
        .run_until("a command is applied", |cluster| !cluster.accepted.lock().unwrap().is_empty());
    cluster.run_until("all agree", Cluster::agrees);
    assert_eq!(cluster.join_error(2), None);
}

#[test]
fn server_that_starts_later_joins() {
    let cluster = Cluster::new(2);
    (1..=4).for_each(|n| cluster.start(n));
    cluster.run_until("all vote", |cluster| (1..=4).all(|n| cluster.is_voter(n)));
}

/// The wiped server must not form a second cluster, nor vote under its old id.
#[test]
fn wiped_server_joins_after_old_member_is_removed() {
    let mut cluster = Cluster::new(3);
    (1..=3).for_each(|n| cluster.start(n));
    cluster.run_until("all vote", |cluster| (1..=3).all(|n| cluster.is_voter(n)));
    let old = cluster.raft(3).unwrap().id();
    cluster.erase_disk(3);
    cluster.start(3);
    cluster.run_until("server 3 reports the old member", |cluster| {
        matches!(cluster.join_error(3), Some(JoinError::Rejected {
            source: MembershipError::AddressTaken { id, .. }, ..
        }) if id == old)
    });
    let operator = cluster.raft(1).unwrap();
    cluster.sim.process(101).spawn(Box::pin(async move {
        operator.change_membership(Change::Remove(old)).await.unwrap();
    }));
    cluster.run_until("server 3 votes", |cluster| cluster.is_voter(3));
}

/// Every server knows only old addresses of the others.
#[test]
fn servers_that_all_moved_find_each_other() {
    let mut cluster = Cluster::new(5);
    (1..=3).for_each(|n| cluster.start(n));
    cluster.run_until("all vote", |cluster| (1..=3).all(|n| cluster.is_voter(n)));
    (1..=3).for_each(|n| cluster.kill(n));
    cluster.port = 5000;
    cluster.list = (1..=3).map(|n| format!("host-{n}:5000")).collect();
    (1..=3).for_each(|n| cluster.start(n));
    cluster.run_until("the membership has the new addresses", |cluster| {
        let membership = cluster.raft(1).map(|raft| raft.status().membership).unwrap_or_default();
        cluster.list.iter().all(|address| membership.member_at(address).is_some())
    });
}

/// The addresses in the membership belong to other members, for example after a restart with DHCP.
#[test]
fn servers_that_exchanged_addresses_find_each_other() {
    let mut cluster = Cluster::new(5);
    (1..=3).for_each(|n| cluster.start(n));
    cluster.run_until("all vote", |cluster| (1..=3).all(|n| cluster.is_voter(n)));
    (1..=3).for_each(|n| cluster.kill(n));
    cluster.rotated = true;
    (1..=3).for_each(|n| cluster.start(n));
    cluster.run_until("all know the leader", |cluster| {
        (1..=3).all(|n| cluster.raft(n).is_some_and(|raft| raft.status().leader.is_some()))
    });
    cluster.run_until("the membership is correct", |cluster| {
        (1..=3).all(|n| {
            let status = cluster.raft(n).unwrap().status();
            status.member().is_some_and(|member| member.address == address(n))
        })
    });
}

/// Behind a port mapping, the server does not know its own address.
#[test]
fn server_with_wrong_address_does_not_join() {
    let cluster = Cluster::new(6);
    (1..=3).for_each(|n| cluster.start(n));
    cluster.run_until("all vote", |cluster| (1..=3).all(|n| cluster.is_voter(n)));
    let list = cluster.list.clone();
    for list in [Vec::new(), list] {
        let process = cluster.sim.process(4);
        let files = ["log", "snapshots"].map(|name| process.files(name));
        let (server, joined) = (Arc::clone(&process), Arc::new(Mutex::new(None)));
        let result = Arc::clone(&joined);
        process.spawn(Box::pin(async move {
            let is_listed = !list.is_empty();
            let raft = start_at(&server, address(4), "inside:4647".to_owned(), files, list).await;
            let error = if is_listed {
                let has_error = |status: &kontiki::Status| status.join_error.is_some();
                raft.wait_until(Duration::from_secs(60), has_error).await.unwrap().join_error
            } else {
                raft.join([address(1)]).await.err()
            };
            *result.lock().unwrap() = error;
        }));
        cluster.run_until("an error is reported", |_| joined.lock().unwrap().is_some());
        let error = joined.lock().unwrap().take().unwrap();
        assert!(
            matches!(&error, JoinError::Unreachable { address, .. } if address == "inside:4647"),
            "{error}"
        );
        cluster.kill(4);
    }
    assert_eq!(cluster.raft(1).unwrap().status().membership.members().count(), 3);
    cluster.start(4);
    cluster.run_until("the server has joined with its real address", |c| c.is_voter(4));
}

/// Forms a cluster in which one founder crashes after others have formed the cluster, and before it
/// has stored the cluster. Returns the number of this server.
fn form_without_one() -> (Cluster, u64) {
    let (cluster, late) = (Cluster::new(4), 3);
    // It misses the others in its first round, and they form the cluster before its second one.
    cluster.start(late);
    cluster.sim.run_for(Duration::from_millis(100));
    (1..late).for_each(|n| cluster.start(n));
    let has_cluster = |n: u64| cluster.raft(n).is_some_and(|raft| !raft.status().cluster.is_nil());
    while !(1..=3).any(has_cluster) {
        cluster.sim.run_for(Duration::from_millis(1));
    }
    assert!(!has_cluster(late));
    cluster.kill(late);
    cluster.run_until("the others vote", |cluster| {
        (1..=3).filter(|n| *n != late).all(|n| cluster.is_voter(n))
    });
    (cluster, late)
}

#[test]
fn founder_that_crashed_joins_later() {
    let (cluster, late) = form_without_one();
    cluster.start(4);
    cluster.run_until("server 4 votes", |cluster| cluster.is_voter(4));
    cluster.start(late);
    cluster.run_until("the late server votes", |cluster| cluster.is_voter(late));
    cluster.run_until("all agree", Cluster::agrees);
}

/// The late server must not lead a second cluster with the same id.
#[test]
fn founder_that_starts_late_finds_the_leader() {
    let (cluster, late) = form_without_one();
    cluster.sim.run_for(Duration::from_secs(10));
    cluster.start(late);
    cluster.sim.run_for(Duration::from_secs(10));
    assert!(cluster.agrees());
    // It does not know the first membership, so only the leader can give it the first state.
    assert_eq!(cluster.raft(late).unwrap().status().counters.snapshots_installed, 1);
}

/// Forms a cluster while servers crash and links are slow or partitioned at random times. With
/// `erases`, servers also lose their disks.
fn form_under_faults(seed: u64, erases: bool) {
    let mut cluster = Cluster::new(seed);
    let mut rng = fastrand::Rng::with_seed(seed);
    let delay = Duration::from_millis(1)..Duration::from_millis(rng.u64(2..300));
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)] {
        let mut link = Link::default();
        link.latency = delay.clone();
        cluster.sim.set_link(from, to, link);
    }
    cluster.start_client();
    (1..=3).for_each(|n| cluster.start(n));
    let mut erased_after_success = 0;
    for _ in 0..rng.usize(1..40) {
        cluster.sim.run_for(Duration::from_millis(rng.u64(1..400)));
        let n = rng.u64(1..=3);
        match rng.u8(0..6) {
            0..=2 => cluster.kill(n),
            3 if erases => {
                // If all disks are erased, a second cluster may be formed. So after the first
                // acknowledged command, erase only one disk.
                let success = !cluster.accepted.lock().unwrap().is_empty();
                if success && erased_after_success == 1 {
                    continue;
                }
                erased_after_success += u64::from(success);
                cluster.erase_disk(n);
            }
            4 => cluster.sim.partition(n, n % 3 + 1),
            _ => cluster.sim.heal(),
        }
        (1..=3).filter(|n| cluster.raft(*n).is_none() && rng.bool()).for_each(|n| {
            cluster.kill(n);
            cluster.start(n);
        });
    }
    cluster.sim.heal();
    for n in (1..=3).filter(|n| cluster.raft(*n).is_none()).collect::<Vec<_>>() {
        cluster.kill(n);
        cluster.start(n);
    }
    if erases {
        cluster.sim.run_for(Duration::from_secs(8));
    } else {
        cluster.run_until("all vote", |cluster| (1..=3).all(|n| cluster.is_voter(n)));
        cluster.run_until("a command is applied", |cluster| {
            !cluster.accepted.lock().unwrap().is_empty()
        });
        cluster.run_until("all agree", Cluster::agrees);
    }
    let accepted = cluster.accepted.lock().unwrap();
    assert!(accepted.len() <= 1, "seed {seed}: several clusters accepted commands: {accepted:?}");
}

fn seeds() -> std::ops::Range<u64> {
    let seeds = std::env::var("FORMATION_SEEDS").ok().and_then(|count| count.parse().ok());
    0..seeds.unwrap_or(3)
}

#[test]
fn cluster_is_formed_despite_crashes() {
    seeds().for_each(|seed| form_under_faults(seed, false));
}

#[cfg(feature = "slow-tests")]
#[test]
fn erased_disks_never_lead_to_two_active_clusters() {
    seeds().for_each(|seed| form_under_faults(seed, true));
}

#[test]
fn other_spelling_of_the_own_address_is_reported() {
    let mut cluster = Cluster::new(1);
    for n in 1..=3 {
        cluster.sim.set_addresses(&format!("host-{n}"), &[&format!("10.0.0.{n}")]);
    }
    cluster.list = (1..=3).map(|n| format!("10.0.0.{n}:4647")).collect();
    (1..=3).for_each(|n| cluster.start(n));
    let (address, listed) = (address(2), vec!["10.0.0.2:4647".to_owned()]);
    let expected = JoinError::from(FormationProblem::OtherSpelling { address, listed });
    cluster.run_until("the spelling is reported", |c| c.join_error(2).as_ref() == Some(&expected));
    let text = r#"seems to name this server there, but its address is "host-2:4647""#;
    assert!(expected.to_string().contains(text), "{expected}");
}
