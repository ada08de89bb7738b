//! Three servers return to disk images of different times, and the newest one starts last. The
//! others have lost commands by then. Servers that continue to run must have the same state.
//!
//! This violates the invariants of the checker, so it uses a new cluster that reports nothing.

use std::sync::Arc;

use fastrand::Rng;
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::SimProcess;
use kontiki::{BoxError, Config, GroupId, Member, NodeId, Parts, Raft, StopReason};
use kontiki_transport_memory::Network;

use super::Run;
use crate::checker::Invariant;
use crate::cluster::MemoryStores;
use crate::machine::{Registers, Write};
use crate::random::{Stream, stream};

impl Run {
    pub(super) fn restore_old_images(&self) {
        let cluster = &self.cluster;
        let process = cluster.sim.process(0);
        let rng = stream(cluster.options.seed, Stream::Images);
        let config = cluster.options.config();
        let within = 2_000 * config.election_timeout;
        let servers = Servers { network: Network::new(process.clone()), process, config, rng };

        let what = match cluster.sim.run_until(within, servers.run()) {
            Ok(Ok(false)) => return,
            Ok(Ok(true)) => return cluster.checker.sometimes("old disk images stopped a server"),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        let what = format!("after old disk images were restored: {what}");
        cluster.checker.violated(Invariant::LossNoticed, what);
    }
}

struct Servers {
    process: Arc<SimProcess>,
    network: Network,
    config: Config,
    rng: Rng,
}

impl Servers {
    /// Returns whether a server has stopped because of the loss.
    async fn run(mut self) -> Result<bool, BoxError> {
        let Some(images) = self.take_images().await? else { return Ok(false) };
        let mut servers = Vec::new();
        for (n, image) in (1..).zip(&images) {
            servers.push(self.start(n, image).await?);
            if n > 1 {
                let (oldest, _) = &servers[0];
                oldest.ready(100 * self.config.election_timeout).await?;
                self.write(oldest).await;
            }
        }

        let agreed = self.wait_for_agreement(&servers).await;
        let mut has_stopped = false;
        for (raft, _) in servers {
            match raft.shutdown().await {
                Err(StopReason::DataLoss(_)) => has_stopped = true,
                other => other?,
            }
        }
        agreed.map(|()| has_stopped)
    }

    /// Forms a cluster of three servers, and returns an image of each disk. Commands are written
    /// between the copies, so the images have different ages.
    ///
    /// Returns `None` if a new term has begun meanwhile, because servers that start from the older
    /// images would use that term a second time.
    async fn take_images(&mut self) -> Result<Option<Vec<MemoryStores>>, BoxError> {
        let disks = <[MemoryStores; 3]>::default();
        let mut servers = Vec::new();
        for (n, disk) in (1..).zip(&disks) {
            let (raft, _) = self.start(n, disk).await?;
            servers.push(raft);
        }
        for raft in &servers {
            raft.bootstrap((1..=3).map(member).collect(), "images").await?;
        }
        for raft in &servers {
            raft.ready(100 * self.config.election_timeout).await?;
        }

        let term = servers[0].status().term;
        let mut images = Vec::new();
        for (raft, disk) in servers.iter().zip(&disks) {
            self.write(raft).await;
            images.push(disk.image().await?);
        }

        let is_same_term = servers.iter().all(|raft| raft.status().term == term);
        for raft in servers {
            raft.shutdown().await?;
        }
        Ok(is_same_term.then_some(images))
    }

    async fn start(&self, n: u64, disk: &MemoryStores) -> Result<(Raft, Registers), BoxError> {
        let Member { id, address, .. } = member(n);
        let registers = Registers::default();
        let parts = Parts {
            transport: self.network.endpoint(&address),
            config: Config { id: Some(id), address, ..self.config.clone() },
            group: GroupId::default(),
            runtime: self.process.clone(),
            log: Box::new(disk.log.clone()),
            snapshots: Arc::new(disk.snapshots.clone()),
            state_machine: Box::new(registers.clone()),
        };
        Ok((Raft::start(parts).await?, registers))
    }

    /// Writes some keys that no other command writes.
    async fn write(&mut self, raft: &Raft) {
        for _ in 0..self.rng.u8(..MAX_COMMANDS) {
            let write = Write::Put { key: self.rng.u64(..), value: 0 };
            // A majority may have stopped.
            if raft.propose(write.encode()).await.is_err() {
                return;
            }
        }
    }

    async fn wait_for_agreement(&self, servers: &[(Raft, Registers)]) -> Result<(), BoxError> {
        for _ in 0..100 {
            self.process.timer(self.process.now() + self.config.election_timeout).await;
            let running = servers.iter().filter(|(raft, _)| raft.status().stop_reason.is_none());
            let states: Vec<&Registers> = running.map(|(_, registers)| registers).collect();
            if states.windows(2).all(|pair| pair[0].is_equal(pair[1])) {
                return Ok(());
            }
        }
        Err("servers have different states, and none of them stops".into())
    }
}

fn member(n: u64) -> Member {
    Member::voter(NodeId::from(n), format!("image-{n}"))
}

/// The maximum number of commands between two steps.
const MAX_COMMANDS: u8 = 30;
