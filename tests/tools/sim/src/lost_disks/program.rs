//! The program on each machine, as the guide describes it, and its client.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kontiki::host::Kind;
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::SimProcess;
use kontiki::storage::{FileStoreConfig, StorageError};
use kontiki::transport::Bound;
use kontiki::{Chain, Config, GroupId, Host, LogId, Node, Raft, StartError, State, StopReason};
use serde::{Deserialize, Serialize};

use super::network::{Routed, endpoint};
use super::world::{DATA, World, address};
use super::{LossLimit, WAIT_MS, checks};
use crate::checker::Invariant;

/// The numbers of all applied commands. The response is their count.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Numbers(pub(super) BTreeSet<u64>);

impl State for Numbers {
    type Command = u64;
    type Response = usize;

    fn apply(&mut self, _: LogId, number: u64) -> usize {
        self.0.insert(number);
        self.0.len()
    }
}

#[derive(Clone)]
pub(super) enum Handle {
    Host(Host),
    Node(Node<Numbers>),
}

impl Handle {
    pub(super) fn raft(&self) -> &Raft {
        match self {
            Self::Host(host) => host.raft(),
            Self::Node(node) => node.raft(),
        }
    }

    pub(super) fn node(&self, group: u64) -> Option<Node<Numbers>> {
        match self {
            Self::Host(host) => host.node(GroupId(group)).ok(),
            Self::Node(node) => Some(node.clone()),
        }
    }

    async fn shutdown(self) -> Result<(), StopReason> {
        match self {
            Self::Host(host) => host.shutdown().await,
            Self::Node(node) => node.shutdown().await,
        }
    }
}

/// Runs a server. Starts it again when it stops, as a supervisor does, and lets it join again if
/// the leader has removed it.
pub(super) async fn run(world: Arc<World>, n: u64, process: Arc<SimProcess>) {
    let fail = |what: String| world.checker.violated(Invariant::NoPanic, what);
    loop {
        let handle = match start(&world, n, &process).await {
            Ok(handle) => handle,
            Err(error) => return fail(format!("machine {n} cannot start: {}", Chain(&error))),
        };
        let raft = handle.raft().clone();
        let now = world.sim.elapsed();
        world.lock().nodes.entry(raft.id()).or_insert_with(|| (raft.clone(), now)).0 = raft.clone();
        world.with(n, |machine| {
            (machine.handle, machine.id) = (Some(handle.clone()), Some(raft.id()));
            (machine.replaced_at, machine.is_busy) = (None, false);
        });
        process.spawn(Box::pin(checks::watch_events(Arc::clone(&world), n, handle.clone())));
        let removed = raft.wait_until(Duration::MAX, |status| status.removed.is_some()).await;
        let is_replaced = world.with(n, |machine| {
            (machine.handle, machine.is_busy) = (None, true);
            machine.replaced_at.take().is_some()
        });
        match (handle.shutdown().await, removed) {
            (Ok(()), Ok(_)) if !is_replaced => {
                world.with(n, |machine| machine.has_old_data = false);
                world.checker.sometimes("a server with an old disk joined again");
                if let Err(error) = kontiki::recovery::join_again_on(process.clone(), DATA).await {
                    return fail(format!("machine {n} cannot join again: {}", Chain(&error)));
                }
                let has_old_data = world.sim.exists(n, "data/replaced/log");
                world.with(n, |machine| machine.has_old_data = has_old_data);
            }
            (Err(StopReason::Storage(StorageError::Replaced { .. })), _) if is_replaced => {
                world.checker.sometimes("a server noticed that its directory was replaced");
            }
            (stopped, _) => return fail(format!("machine {n} has stopped: {stopped:?}")),
        }
    }
}

async fn start(
    world: &Arc<World>,
    n: u64,
    process: &Arc<SimProcess>,
) -> Result<Handle, StartError> {
    let (name, own) = world.with(n, |machine| (machine.name.clone(), machine.address.clone()));
    let inner = world.network.endpoint(endpoint(n));
    let transport = Arc::new(Routed { inner, machine: n, world: Arc::downgrade(world) });
    let transport = Bound::new(transport, own);
    let options = &world.options;
    let files = FileStoreConfig { segment_bytes: options.segment_bytes };
    let configure = |config: &mut Config| {
        *config = options.config();
        config.kontiki_version = Config::default().kontiki_version;
        config.name = name;
        config.cluster = world.servers().map(address).collect();
        config.replace_lost_after = Duration::from_millis(WAIT_MS);
    };
    if options.groups == 0 {
        let node = Node::builder(Arc::clone(process), Numbers::default()).data_dir(DATA);
        let node = node.transport(transport).store_config(files).configure(configure);
        return Ok(Handle::Node(node.start().await?));
    }
    let kind = |name| Kind::new(name, |_| Numbers::default());
    let host = Host::builder(Arc::clone(process)).data_dir(DATA).transport(transport);
    let host = host.kind(kind(KINDS[0])).kind(kind(KINDS[1]).replicas(2));
    Ok(Handle::Host(host.store_config(files).configure(configure).start().await?))
}

/// Writes numbers to a group, one at a time, through each server in turn.
pub(super) async fn write(world: Arc<World>, group: u64) {
    let (clock, mut count) = (world.sim.process(super::CLIENT), 0);
    for number in 0.. {
        clock.timer(clock.now() + Duration::from_millis(world.options.think_ms)).await;
        let handle = world.handle(1 + number % world.options.voters);
        let handle = handle.filter(|handle| handle.raft().status().leader.is_some());
        let Some(node) = handle.and_then(|handle| handle.node(group)) else { continue };
        let Ok(applied) = node.propose(&number).await else { continue };
        world.checker.count(|counts| counts.operations += 1);
        world.lock().acknowledged.entry(group).or_default().insert(number);
        // If a majority is hidden, the others form another cluster.
        if applied <= count && world.options.lost_disks == Some(LossLimit::Minority) {
            let what =
                format!("group {group} had {count} commands, and has {applied} with {number}");
            world.checker.violated(Invariant::NothingLost, what);
        }
        count = applied;
    }
}

/// The kinds of the first and the second group.
pub(super) const KINDS: [&str; 2] = ["three", "two"];
