//! Checks at the end of a run that no acknowledged command is lost.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kontiki::recovery::StoppedServer;
use kontiki::runtime::sim::SimProcess;
use kontiki::storage::{FileLogStore, FileSnapshotStore, FileStoreConfig};
use kontiki::transport::Bound;
use kontiki::{ClusterId, Node};
use kontiki_transport_memory::Network;

use super::program::Numbers;
use super::world::{DATA, World};
use super::{CLIENT, Run};
use crate::checker::Invariant;

impl Run {
    /// Checks that all replicas of each group have the same state, with all commands.
    pub(super) fn check_states(&mut self) {
        self.world.sim.kill(CLIENT);
        let acknowledged = self.world.lock().acknowledged.clone();
        for (group, numbers) in acknowledged {
            let agree = |world: &World| {
                let nodes = world.servers().filter_map(|n| world.handle(n)?.node(group));
                let states: BTreeSet<_> =
                    nodes.map(|node| node.read_stale(|all| all.0.clone())).collect();
                states.len() == 1 && states.iter().all(|state| state.is_superset(&numbers))
            };
            if !self.until(Duration::from_secs(30), agree) {
                let what = format!("the replicas of group {group} differ, or lack commands");
                self.violated(Invariant::NothingLost, &what);
            }
        }
    }

    /// Checks that a recovery finds each command in some directory of some machine.
    pub(super) fn check_all_directories(&mut self) {
        let world = Arc::clone(&self.world);
        world.sim.kill(CLIENT);
        world.servers().for_each(|n| world.kill(n));
        let mut missing = world.lock().acknowledged.remove(&0).unwrap_or_default();
        let visible = world.servers().map(|n| (n, DATA.to_owned()));
        for (n, directory) in visible.chain(self.hidden.clone()) {
            for (log, snapshots) in STORES {
                let paths =
                    [format!("{directory}/{log}log"), format!("{directory}/{snapshots}snapshots")];
                if missing.is_empty() || !paths.iter().all(|path| world.sim.exists(n, path)) {
                    continue;
                }
                let read =
                    world.sim.run_until(Duration::from_secs(60), read(world.sim.process(n), paths));
                let numbers = read.ok().and_then(Result::ok).unwrap_or_default();
                missing.retain(|number| !numbers.contains(number));
                world.sim.exit(n);
            }
        }
        if !missing.is_empty() {
            self.violated(Invariant::NothingLost, &format!("no directory has {missing:?}"));
        }
    }
}

/// Recovers a cluster from two stores, and returns its state.
async fn read(
    process: Arc<SimProcess>,
    paths: [String; 2],
) -> Result<BTreeSet<u64>, kontiki::Error> {
    let config = FileStoreConfig { segment_bytes: 4 << 10 };
    let open = async || {
        let log = FileLogStore::open(process.files(&paths[0]), config).await?;
        let snapshots = FileSnapshotStore::open(process.files(&paths[1])).await?;
        Ok::<_, kontiki::Error>((Box::new(log), Arc::new(snapshots)))
    };
    let (log, snapshots) = open().await?;
    StoppedServer::new(log, snapshots).await?.recover(ClusterId::from_random(1, 2)).await?;
    let (log, snapshots) = open().await?;
    let transport = Network::new(Arc::clone(&process)).endpoint("alone");
    let transport = Bound::new(transport, "alone");
    let node = Node::builder(Arc::clone(&process), Numbers::default()).transport(transport);
    let node = node.log_store(log).snapshot_store(snapshots).start().await?;
    let numbers = node.read(|all| all.0.clone()).await?;
    node.shutdown().await?;
    Ok(numbers)
}

/// The folders in a data directory that may contain a log and its snapshots.
const STORES: [(&str, &str); 5] = [
    ("", ""),
    ("replaced/", "replaced/"),
    ("", "replaced.moving/"),
    ("replaced.moving/", "replaced.moving/"),
    ("old-1/", "old-1/"),
];
