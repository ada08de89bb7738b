//! Starts all servers without their volumes. They must form a cluster only with a permit, and only
//! once.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kontiki::runtime::{FileOp, Files as _, OpenMode, Runtime as _};
use kontiki::transport::Bound;
use kontiki::{BoxError, Chain, Raft, StartError};

use super::Run;
use crate::checker::Invariant;
use crate::cluster::Cluster;
use crate::random::{Stream, stream};
use crate::stateless::Stateless;

impl Run {
    pub(super) fn lose_all_volumes(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        if self.is_over() || cluster.options.voters < 2 {
            return;
        }
        for n in cluster.options.servers() {
            cluster.kill(n);
            // An earlier trial may have started nodes of its own, which the cluster does not know.
            cluster.sim.kill(n);
            // The limit of a run with stores in memory has no room for files.
            cluster.sim.set_max_descriptors(n, usize::MAX);
        }

        cluster.checker.sometimes("all servers lost their volumes");
        let within = 100 * cluster.formation_time();
        let (invariant, what) = match cluster.sim.run_until(within, cluster.clone().form_once()) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => (Invariant::LossNoticed, Chain(&*error).to_string()),
            Err(unfinished) => (Invariant::Progress, unfinished.to_string()),
        };
        cluster.checker.violated(invariant, format!("after all volumes were lost: {what}"));
    }
}

impl Cluster {
    async fn form_once(self: Arc<Self>) -> Result<(), BoxError> {
        let mut nodes = self.start_without_cluster().await?;

        // The server with the permit loses its power at any moment of the formation.
        let mut rng = stream(self.options.seed, Stream::Recovery);
        let founder = rng.u64(1..=self.options.voters);
        self.create_permit(founder).await?;
        self.let_pass(self.formation_time().mul_f64(rng.f64() / 2.0)).await;
        self.sim.kill(founder);
        nodes[founder as usize - 1] = self.start_on_new_volume(founder).await?;

        for node in &nodes {
            node.ready(50 * self.formation_time()).await?;
        }
        if nodes.iter().any(|node| node.status().cluster != nodes[0].status().cluster) {
            return Err("one permit has formed two clusters".into());
        }

        // Lose only the stores, so that a permit that is left would still count.
        self.let_pass(self.formation_time()).await;
        for n in 1..=self.options.voters {
            self.sim.kill(n);
            for store in ["log", "snapshots"] {
                self.sim.remove_directory(n, &format!("{VOLUME}/{store}"));
            }
        }
        self.start_without_cluster().await.map(drop)
    }

    /// Starts all founders, and checks that they form no cluster.
    async fn start_without_cluster(self: &Arc<Self>) -> Result<Vec<Raft>, BoxError> {
        let mut nodes = Vec::new();
        for n in 1..=self.options.voters {
            nodes.push(self.start_on_new_volume(n).await?);
        }

        self.let_pass(self.formation_time()).await;
        if nodes.iter().any(|node| !node.status().cluster.is_nil()) {
            return Err("the servers have formed an empty cluster without a new permit".into());
        }
        Ok(nodes)
    }

    async fn start_on_new_volume(self: &Arc<Self>, n: u64) -> Result<Raft, StartError> {
        let process = self.sim.process(n);
        let transport = Bound::new(self.transport(n, &process).await?, self.address(n));
        Raft::builder(process, Box::new(Stateless))
            .configure(|config| *config = self.options.config())
            // Simulated servers need a permit only if its path is set.
            .configure(|config| config.permit_file = Some(Path::new(VOLUME).join(PERMIT)))
            .cluster((1..=self.options.voters).map(|n| self.address(n)))
            .data_dir(VOLUME)
            .store_config(self.store_config())
            .transport(transport)
            .start()
            .await
    }

    async fn create_permit(&self, n: u64) -> Result<(), BoxError> {
        let volume = self.sim.process(n).files(VOLUME);
        volume.close(volume.open(PERMIT, OpenMode::Create).await?);
        Ok(volume.run(vec![FileOp::SyncDir]).await?)
    }

    /// Returns a time in which servers with a permit usually form a cluster.
    fn formation_time(&self) -> Duration {
        Duration::from_secs(2) + 6 * self.options.election_timeout()
    }

    async fn let_pass(&self, time: Duration) {
        let clock = self.sim.process(0);
        clock.timer(clock.now() + time).await;
    }
}

const PERMIT: &str = "new-cluster";
const VOLUME: &str = "new-volume";
