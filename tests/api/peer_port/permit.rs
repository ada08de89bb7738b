//! Beyond loopback, listed servers form a cluster only with a permit, and only once.

use std::sync::Arc;

use futures::future::try_join_all;
use kontiki::host::Host;
use kontiki::runtime::Files as _;
use kontiki::storage::{FileLogStore, FileSnapshotStore};
use kontiki::witness::MemoryWitness;
use kontiki::{Builder, FormationProblem, GroupId, JoinError, Node, Raft};
use kontiki_transport_tcp::Tcp;

use super::{STORE, Server, host, journals, lines, protected_tcp, refusal, write};
use crate::harness::{Journal, seeds};
use crate::machines::{LIMIT, Machines, SECOND, run, run_with_seed, start};

impl Machines {
    pub(super) async fn create_permit(&self, n: u64) {
        self.write_files(n, "data", vec![(PERMIT.to_owned(), Vec::new())]).await;
    }

    async fn has_permit(&self, n: u64) -> bool {
        let files = self.sim.process(n).files("data").list().await.unwrap();
        files.iter().any(|(name, _)| name == PERMIT)
    }

    /// Starts or restarts one of the three listed servers, or a server that joins them.
    async fn start_listed(&self, n: u64) -> Server {
        self.protected(n).cluster((1..=3).map(host)).start().await.unwrap()
    }

    async fn start_three_listed(&self) -> [Server; 3] {
        [self.start_listed(1).await, self.start_listed(2).await, self.start_listed(3).await]
    }

    /// Forms a cluster that contains the line `first`.
    async fn form_with_permit(&self) -> [Server; 3] {
        self.create_permit(1).await;
        let nodes = self.start_three_listed().await;
        try_join_all(nodes.iter().map(|node| node.ready(LIMIT))).await.unwrap();
        write(&nodes[0], "first").await;
        nodes
    }

    async fn assert_waiting(&self, rafts: impl IntoIterator<Item = &Raft>, path: Option<&str>) {
        self.pause(20 * SECOND).await;
        for raft in rafts {
            let problem = FormationProblem::NoPermit { path: path.map(Into::into) };
            assert_eq!(raft.status().join_error, Some(JoinError::Formation(problem)));
            assert!(raft.status().cluster.is_nil());
        }
    }
}

#[test]
fn waiting_servers_notice_the_permit_on_any_founder() {
    for founder in 1..=3 {
        run(|machines| async move {
            let nodes = machines.start_three_listed().await;
            machines.assert_waiting(nodes.iter().map(Node::raft), Some(PATH)).await;
            let reason = nodes[0].ready(SECOND).await.unwrap_err().to_string();
            assert!(reason.contains("kontiki data init"), "{reason}");

            machines.create_permit(founder).await;
            try_join_all(nodes.iter().map(|node| node.ready(10 * SECOND))).await.unwrap();
            assert!(!machines.has_permit(founder).await);
        });
    }
}

#[test]
fn servers_without_their_volumes_wait_for_them() {
    run(|machines| async move {
        let _nodes = machines.form_with_permit().await;
        for n in 1..=3 {
            machines.sim.kill(n);
            machines.sim.move_directory(n, "data", "volume");
        }

        // The second start finds the files of the first one.
        for _ in 0..2 {
            let empty = machines.start_three_listed().await;
            machines.assert_waiting(empty.iter().map(Node::raft), Some(PATH)).await;
        }

        for n in 1..=3 {
            machines.sim.kill(n);
            machines.sim.remove_directory(n, "data");
            machines.sim.move_directory(n, "volume", "data");
        }
        let nodes = machines.start_three_listed().await;
        nodes[0].ready(LIMIT).await.unwrap();
        assert_eq!(lines(&nodes[0]).await, ["first"]);
    });
}

#[test]
fn new_server_needs_no_permit_and_deletes_one() {
    run(|machines| async move {
        let _nodes = machines.form_with_permit().await;
        machines.create_permit(5).await;

        for n in [4, 5] {
            let node = start(machines.protected(n).cluster((1..=3).map(host))).await;
            assert_eq!(lines(&node).await, ["first"]);
            assert!(!machines.has_permit(n).await);
        }
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn member_deletes_a_permit_at_its_start_and_while_it_runs() {
    run(|machines| async move {
        let _nodes = machines.form_with_permit().await;
        machines.create_permit(1).await;
        machines.create_permit(2).await;

        let _restarted = machines.start_listed(1).await;
        machines.pause(SECOND).await;
        assert!(!machines.has_permit(1).await);

        machines.pause(60 * SECOND).await;
        assert!(!machines.has_permit(2).await);
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn permits_on_all_servers_form_one_cluster_despite_a_power_failure() {
    for seed in seeds(40) {
        run_with_seed(seed, |machines| async move {
            for n in 1..=3 {
                machines.create_permit(n).await;
            }
            let _first = machines.start_three_listed().await;
            machines.pause(SECOND / 100 * seed as u32).await;
            for n in 1..=3 {
                machines.sim.kill(n);
            }

            let nodes = machines.start_three_listed().await;
            try_join_all(nodes.iter().map(|node| node.ready(LIMIT))).await.unwrap();
            machines.pause(SECOND).await;
            for (n, node) in (1..).zip(&nodes) {
                assert_eq!(node.status().cluster, nodes[0].status().cluster);
                machines.sim.kill(n);
                assert!(!machines.has_permit(n).await, "seed {seed}, server {n}");
            }
        });
    }
}

#[test]
fn permit_that_cannot_be_deleted_forms_no_cluster() {
    run(|machines| async move {
        machines.write_files(1, "settings", vec![(PERMIT.to_owned(), Vec::new())]).await;
        let path = "settings/new-cluster";
        let builder = |n| {
            let builder = machines.protected(n).cluster([1, 2].map(host));
            builder.configure(|config| config.permit_file = Some(path.into()))
        };
        let builders = [1, 2].map(builder);
        let settings = machines.sim.process(1).files("settings");
        settings.set_files_in_use(Some(PERMIT));
        let nodes = try_join_all(builders.map(Builder::start)).await.unwrap();
        machines.assert_waiting(nodes.iter().map(Node::raft), Some(path)).await;

        settings.set_files_in_use(None);
        nodes[0].ready(LIMIT).await.unwrap();
    });
}

#[test]
fn pair_needs_the_permit() {
    run(|machines| async move {
        let witness = MemoryWitness::default();
        let builder = |n| machines.protected(n).cluster([1, 2].map(host)).witness(witness.clone());
        let nodes = try_join_all([1, 2].map(|n| builder(n).start())).await.unwrap();
        machines.assert_waiting(nodes.iter().map(Node::raft), Some(PATH)).await;

        machines.create_permit(2).await;
        nodes[0].ready(LIMIT).await.unwrap();
    });
}

#[test]
fn hosts_need_the_permit_but_their_groups_do_not() {
    run(|machines| async move {
        let hosts = (1..=3).map(|n| {
            let builder = Host::builder(machines.like_real(n)).data_dir("data").store_config(STORE);
            let builder = builder.kind(journals());
            builder.transport(protected_tcp(n)).cluster((1..=3).map(host)).start()
        });
        let hosts = try_join_all(hosts).await.unwrap();
        machines.assert_waiting(hosts.iter().map(Host::raft), Some(PATH)).await;

        machines.create_permit(3).await;
        hosts[0].ready(LIMIT).await.unwrap();
        hosts[0].create(GroupId(1), "journal").await.unwrap();
        assert!(!machines.has_permit(3).await);
    });
}

#[test]
fn application_with_its_own_stores_names_the_permit() {
    run(|machines| async move {
        let start = async |n, permit: Option<&str>| {
            let builder = Node::builder(machines.like_real(n), Journal::default());
            let process = machines.sim.process(n);
            let log = FileLogStore::open(process.files("own/log"), STORE).await.unwrap();
            let snapshots = FileSnapshotStore::open(process.files("own/states")).await.unwrap();
            let builder = builder.log_store(Box::new(log)).snapshot_store(Arc::new(snapshots));
            let builder = builder.configure(|config| config.permit_file = permit.map(Into::into));
            builder.transport(protected_tcp(n)).cluster([1, 2].map(host)).start().await.unwrap()
        };

        machines.create_permit(1).await;
        let nodes = [start(1, None).await, start(2, None).await];
        machines.assert_waiting(nodes.iter().map(Node::raft), None).await;

        start(1, Some(PATH)).await.ready(LIMIT).await.unwrap();
        assert!(!machines.has_permit(1).await);

        let builder =
            machines.protected(3).configure(|config| config.permit_file = Some("".into()));
        assert!(refusal(builder.single_server()).await.contains("must name a file"));
    });
}

#[test]
fn only_servers_that_other_machines_cannot_reach_are_exempt() {
    for (listen, needs_permit) in [("127.0.0.1", false), ("0.0.0.0", true)] {
        run(|machines| async move {
            let address = |n| format!("127.0.0.1:{n}");
            let builder = |n| {
                let tcp = Tcp::listen(format!("{listen}:{n}")).advertise(address(n));
                machines.protected(n).transport(tcp.trust_network()).cluster([1, 2].map(address))
            };
            let nodes = try_join_all([1, 2].map(|n| builder(n).start())).await.unwrap();
            assert_eq!(nodes[0].ready(LIMIT).await.is_err(), needs_permit);
        });
    }
}

#[test]
fn single_server_and_nodes_in_memory_need_no_permit() {
    run(|machines| async move {
        start(machines.protected(3).single_server()).await;

        let builder = |n| machines.protected(n).in_memory().cluster([1, 2].map(host));
        let nodes = try_join_all([1, 2].map(|n| builder(n).start())).await.unwrap();
        nodes[0].ready(LIMIT).await.unwrap();
    });
}

const PATH: &str = "data/new-cluster";
const PERMIT: &str = "new-cluster";
