//! Nodes that a builder starts, each on its own simulated machine.

use std::sync::Arc;

use kontiki::storage::{LogStore as _, MemoryLogStore, MemorySnapshotStore, SnapshotStore as _};
use kontiki::{Builder, Node, Role, StartError, StopReason};

use crate::harness::{Journal, address};
use crate::machines::{Machines, run};

/// Returns the builder of server `n`, without stores.
fn builder(machines: &Machines, n: u64) -> Builder<Node<Journal>> {
    Node::builder(machines.sim.process(n), Journal::default()).transport(machines.transport(n))
}

async fn write(node: &Node<Journal>) -> usize {
    node.propose(&"x".to_owned()).await.unwrap()
}

/// A fixed id usually needs a new token for each cluster.
#[test]
fn single_server_may_have_a_fixed_id() {
    run(|machines| async move {
        let mut clusters = Vec::new();
        for _ in 0..2 {
            let node = builder(&machines, 1).in_memory().single_server();
            let node = node.configure(|config| config.id = Some(1.into())).start().await.unwrap();
            clusters.push(node.raft().status().cluster);
            node.shutdown().await.unwrap();
        }
        assert!(!clusters[0].is_nil() && clusters[0] != clusters[1]);
    });
}

#[test]
fn each_store_can_be_replaced_alone() {
    run(|machines| async move {
        let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
        let server = |n| builder(&machines, n).data_dir("data").single_server();
        for writes in 1..=2 {
            let own_log = server(1).log_store(Box::new(log.clone()));
            let own_snapshots = server(2).snapshot_store(Arc::new(snapshots.clone()));
            for server in [own_log, own_snapshots] {
                let node = server.start().await.unwrap();
                assert_eq!(write(&node).await, writes);
                node.shutdown().await.unwrap();
            }
        }
        assert!(log.clone().recover().await.unwrap().identity.is_some());
        assert!(!snapshots.list().await.unwrap().is_empty());
    });
}

#[test]
fn own_stores_need_no_directory() {
    run(|machines| async move {
        let node = builder(&machines, 1)
            .log_store(Box::new(MemoryLogStore::new()))
            .snapshot_store(Arc::new(MemorySnapshotStore::new()))
            .single_server();
        assert_eq!(write(&node.start().await.unwrap()).await, 1);
    });
}

/// P50.
#[test]
fn contradictory_settings_are_rejected() {
    run(|machines| async move {
        let server = || builder(&machines, 1);
        let single = || server().in_memory().single_server();
        for (invalid, field) in [
            (single().cluster([address(2)]), "cluster"),
            (single().configure(|config| config.role = Role::Learner), "role"),
            (server().log_store(Box::new(MemoryLogStore::new())), "data_dir"),
        ] {
            let Err(StartError::Config(error)) = invalid.start().await else { panic!("{field}") };
            assert_eq!(error.field, field);
        }
    });
}

#[test]
fn node_without_a_state_leads_until_it_stops() {
    run(|machines| async move {
        let node = Node::builder(machines.sim.process(1), ()).transport(machines.transport(1));
        let node = node.in_memory().single_server().start().await.unwrap();
        let (sender, terms) = std::sync::mpsc::channel();
        let leading = node.lead(|leadership| {
            sender.send(leadership.term).unwrap();
            std::future::pending()
        });
        let working = async {
            let applied = node.propose_with_position(&()).await.unwrap();
            assert_eq!(node.read_with_position(|()| ()).await.unwrap().1, applied.position());
            node.clone().shutdown().await.unwrap();
        };
        let (reason, ()) = futures::future::join(leading, working).await;
        assert_eq!([reason, node.stopped().await], [const { StopReason::Shutdown }; 2]);
        assert_eq!(terms.try_iter().collect::<Vec<_>>(), [node.status().term]);
    });
}

/// Web frameworks require this of the state of their handlers.
const _: () = {
    const fn is_handle<T: Clone + std::fmt::Debug + Send + Sync + 'static>() {}
    is_handle::<kontiki::Host>();
    is_handle::<kontiki::Raft>();
    is_handle::<Node<()>>();
};
