//! What servers report while they have no file descriptors, and how they continue afterwards.

use kontiki::runtime::sim::Sim;
use kontiki::{Node, ProposeError};
use kontiki_transport_memory::Network;
use kontiki_transport_tcp::Tcp;

use super::{Cluster, Nothing, in_sim};

#[test]
fn lack_of_descriptors_is_named_instead_of_a_lost_quorum() {
    in_sim(|sim| async move {
        let cluster = cut_off_first_server(&sim).await;

        let (message, is_lasting) = failure(&cluster).await;
        assert!(message.contains(CAUSE) && !message.contains("quorum_loss"), "{message}");
        assert!(!is_lasting);
        for path in ["/ready", "/v1/kontiki/status"] {
            let body = cluster.request(1, "GET", path).await.body;
            assert!(body.contains(CAUSE), "{body}");
        }

        // The other server is really lost, but it takes a minute with descriptors to show that.
        sim.set_max_descriptors(1, usize::MAX);
        cluster.pause(10_000).await;
        let (message, is_lasting) = failure(&cluster).await;
        assert!(!message.contains(CAUSE) && !is_lasting, "{message}");

        cluster.pause(50_000).await;
        let (message, is_lasting) = failure(&cluster).await;
        assert!(message.contains("quorum_loss") && is_lasting, "{message}");
    });
}

#[test]
fn server_continues_when_it_has_descriptors_again() {
    in_sim(|sim| async move {
        let cluster = cut_off_first_server(&sim).await;
        let second = start(&sim, 2).await;
        cluster.rafts[0].snapshot().await.unwrap_err();

        sim.set_max_descriptors(1, usize::MAX);
        second.propose(&()).await.unwrap();
        cluster.rafts[0].snapshot().await.unwrap();
    });
}

/// Returns the first of two servers, which has had no peer and no descriptors for over a minute.
async fn cut_off_first_server(sim: &Sim) -> Cluster {
    let first = start(sim, 1).await;
    let second = start(sim, 2).await;
    first.propose(&()).await.unwrap();
    sim.set_max_descriptors(1, 0);
    second.shutdown().await.unwrap();

    let process = sim.process(0);
    let network = Network::new(process.clone());
    let cluster = Cluster { process, network, rafts: vec![first.raft().clone()] };
    cluster.pause(70_000).await;
    cluster
}

async fn start(sim: &Sim, n: u64) -> Node<Nothing> {
    let builder = Node::builder(sim.process(n), Nothing)
        .data_dir("data")
        .transport(Tcp::listen(format!("host-{n}:1")))
        .cluster(["host-1:1", "host-2:1"]);
    builder.start().await.unwrap()
}

/// Returns the message of a command's `NoLeader`, and whether it is lasting.
async fn failure(cluster: &Cluster) -> (String, bool) {
    match cluster.rafts[0].propose("null").await {
        Err(ProposeError::NoLeader(error)) => (error.to_string(), error.is_lasting),
        other => panic!("{other:?}"),
    }
}

const CAUSE: &str = "no file descriptors left";
