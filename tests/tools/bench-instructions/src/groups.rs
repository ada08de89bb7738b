//! Three hosts with files and TCP, and many groups that have few clients each.

use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{join_all, try_join_all};
use kontiki::host::{Host, Kind};
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::Sim;
use kontiki::storage::FileStoreConfig;
use kontiki::{GroupId, Raft};
use kontiki_transport_tcp::Tcp;

use crate::stateless::Stateless;

/// Lets each client send `rounds` commands, one after the other. Returns how many were applied.
pub(crate) async fn run(sim: Sim, rounds: usize, clients: usize) -> usize {
    let hosts = start(&sim).await;
    let created = (1..=GROUPS).map(|n| hosts[0].create(GroupId(n), KIND));
    try_join_all(created).await.expect("the cluster has a leader");
    let runtime = sim.process(0);
    // The preferred replicas lead by then, and all servers have announced their versions.
    runtime.timer(runtime.now() + Duration::from_secs(2)).await;
    let leaders: Vec<Raft> = (1..=GROUPS).map(|n| leader(&hosts, GroupId(n))).collect();
    let clients = leaders.into_iter().cycle().take(clients).map(|leader| {
        let (done, applied) = oneshot::channel();
        runtime.spawn(Box::pin(async move {
            let mut applied = 0;
            for _ in 0..rounds {
                applied += usize::from(leader.propose(Bytes::from(vec![7; 256])).await.is_ok());
            }
            done.send(applied).expect("the run waits for all clients");
        }));
        applied
    });
    join_all(clients).await.into_iter().flatten().sum()
}

async fn start(sim: &Sim) -> Vec<Host> {
    let address = |n| format!("server-{n}:7000");
    let mut hosts = Vec::new();
    for n in 1..=3 {
        let host = Host::builder(sim.process(n)).transport(Tcp::listen(address(n)));
        let kind = Kind::state_machine(KIND, |_, _| Box::new(Stateless));
        // Filling the default segments with zeros would take most of the run.
        let host = host.store_config(FileStoreConfig { segment_bytes: 8 << 20 });
        let host = host.cluster((1..=3).map(address)).data_dir("data").kind(kind).start().await;
        hosts.push(host.expect("a host starts in an empty directory"));
    }
    let ready = hosts.iter().map(|host| host.ready(Duration::from_secs(60)));
    try_join_all(ready).await.expect("the hosts form a cluster");
    hosts
}

fn leader(hosts: &[Host], group: GroupId) -> Raft {
    let mut replicas = hosts.iter().filter_map(|host| host.group(group).ok());
    replicas.find(|replica| replica.status().can_serve).expect("each group has a leader")
}

const GROUPS: u64 = 16;
const KIND: &str = "stateless";
