//! Clients that write to the groups of three hosts. As in `durable.rs`, all of them run in this
//! process, and each client uses the leader of its group.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::try_join_all;
use kontiki::host::Host;
use kontiki::runtime::{Net, Runtime, Tokio};
use kontiki::transport::Bind as _;
use kontiki::{GroupId, Raft};
use kontiki_transport_tcp::Tcp;

use super::syncs::Counting;
use super::{KIND, kind};
use crate::load::{self, Load, Run};
use crate::{requests, threads};

pub(super) fn run_on_smol(load: Load, groups: u64) -> Option<Run> {
    let runtime = Arc::new(Counting::new());
    run(&runtime, load, groups, || runtime.syncs() as f64)
}

pub(super) fn run_on_tokio(load: Load, groups: u64) -> Option<Run> {
    let threads = threads::runtime();
    run(&Arc::new(Tokio::new(threads.handle().clone())), load, groups, || f64::NAN)
}

/// Returns `None` if a leader was lost. `syncs` returns the number of syncs so far.
fn run<R: Runtime + Net>(
    runtime: &Arc<R>,
    load: Load,
    groups: u64,
    syncs: impl Fn() -> f64,
) -> Option<Run> {
    let directory = tempfile::tempdir().expect("a temporary directory can be created");
    smol::block_on(async {
        let hosts = start(runtime, directory.path()).await;
        let created = try_join_all((1..=groups).map(|n| hosts[0].create(GroupId(n), KIND))).await;
        created.expect("the cluster has a leader");
        let leaders = leaders(&hosts).await;
        for leader in &leaders {
            requests::wait_for_versions(leader).await;
        }
        let applied = || leaders.iter().map(|raft| raft.status().counters.entries_applied).sum();
        let (applied_before, syncs_before): (u64, _) = (applied(), syncs());
        let mut run = measure(load, &**runtime, &leaders).await?;
        let applied = applied() - applied_before;
        // The average of the servers, which all write each command.
        let syncs = (syncs() - syncs_before) / SERVERS as f64;
        run.commands_per_write = applied as f64 / syncs;
        for host in hosts {
            host.shutdown().await.expect("the host shuts down without an error");
        }
        Some(run)
    })
}

async fn start<R: Runtime + Net>(runtime: &Arc<R>, directory: &Path) -> Vec<Host> {
    let mut ports = Vec::new();
    for _ in 0..SERVERS {
        let port = Box::new(Tcp::listen("127.0.0.1:0")).bind(runtime.clone(), runtime.clone());
        ports.push(port.await.expect("a port is free"));
    }
    let addresses: Vec<String> = ports.iter().map(|port| port.address.clone()).collect();
    let mut hosts = Vec::new();
    for (number, port) in ports.into_iter().enumerate() {
        let host = Host::builder(Arc::clone(runtime)).transport(port).cluster(&addresses);
        let host = host.data_dir(directory.join(number.to_string())).kind(kind()).start().await;
        hosts.push(host.expect("a host starts in an empty directory"));
    }
    let ready = try_join_all(hosts.iter().map(|host| host.ready(Duration::from_secs(60)))).await;
    ready.expect("the hosts form a cluster");
    hosts
}

/// Returns the leader of each group, after the preferred ones lead.
async fn leaders(hosts: &[Host]) -> Vec<Raft> {
    loop {
        let groups = hosts[0].groups();
        let leaders = groups.iter().map(|group| {
            let leader = group.leader.filter(|leader| Some(*leader) == group.preferred_leader)?;
            let host = hosts.iter().find(|host| host.raft().id() == leader)?;
            host.group(group.id).ok().filter(|raft| raft.status().can_serve)
        });
        if let Some(leaders) = leaders.collect() {
            return leaders;
        }
        smol::Timer::after(Duration::from_millis(50)).await;
    }
}

async fn measure(load: Load, runtime: &dyn Runtime, leaders: &[Raft]) -> Option<Run> {
    let clients = Cell::new(0);
    let spawn = |stop| {
        let leader = leaders[clients.replace(clients.get() + 1) % leaders.len()].clone();
        let (done, measured) = oneshot::channel();
        runtime.spawn(Box::pin(async move {
            let latencies = load::client(stop, || leader.propose(load.command())).await;
            // The receiver is dropped if the request of another client failed and ended the run.
            let _ = done.send(latencies);
        }));
        async { measured.await.expect("a client does not panic") }
    };
    load::measure(load, spawn).await
}

const SERVERS: usize = 3;
