//! Secrets and settings.

use kontiki::runtime::sim::Sim;
use kontiki::{Chain, Node};
use kontiki_transport_grpc::Grpc;

use crate::simulated::{MINUTE, in_sim, serve};
use crate::{SECRET, logs};

/// Starts two servers. Returns whether they form a cluster.
async fn form(sim: &Sim, settings: [Grpc; 2]) -> bool {
    let mut nodes = Vec::new();
    for (n, grpc) in (1..).zip(settings) {
        let (process, address) = (sim.process(n), format!("host-{n}:1"));
        serve(&process, &address, grpc.service()).await;
        let builder = Node::builder(process, ()).in_memory().transport(grpc.advertise(address));
        nodes.push(builder.cluster(["host-1:1", "host-2:1"]).start().await.unwrap());
    }
    let is_formed = nodes[0].ready(MINUTE).await.is_ok();
    let stats = nodes.iter().map(|node| node.raft().transport_stats());
    assert_eq!(stats.map(|stats| stats.received.messages).sum::<u64>() > 0, is_formed);
    is_formed
}

#[test]
fn servers_need_the_same_secret_or_none() {
    let (new, other) = (|| Grpc::new(SECRET), Grpc::new("the secret of other servers"));
    for (settings, warning) in [
        ([new(), new()], None),
        ([Grpc::without_secret(), Grpc::without_secret()], None),
        ([new(), other], Some("the two servers have different secrets")),
        ([new(), Grpc::without_secret()], Some("only one of the two servers has a secret")),
    ] {
        in_sim(async move |sim| {
            assert_eq!(form(&sim, settings).await, warning.is_none(), "{warning:?}");
            let warnings = logs::take_warnings();
            assert!(warning.is_none_or(|text| warnings.contains(text)), "{warnings}");
            assert!(!warnings.contains(SECRET));
        });
    }
}

#[test]
fn invalid_settings_prevent_the_start() {
    for (grpc, reason) in [
        (Grpc::new("short").advertise("a:1"), "at least 16 bytes"),
        (Grpc::new(SECRET), "`Grpc::advertise`"),
        (Grpc::new(SECRET).advertise("http://a:1"), "`Grpc::advertise`"),
        (Grpc::new(SECRET).advertise("0.0.0.0:1"), "servers cannot connect to"),
        (Grpc::new(SECRET).advertise("a b:1"), "invalid URI"),
    ] {
        in_sim(async move |sim| {
            let builder = Node::builder(sim.process(1), ()).in_memory().transport(grpc);
            let error = Chain(&builder.single_server().start().await.unwrap_err()).to_string();
            assert!(error.contains(reason), "{error}");
        });
    }
}
