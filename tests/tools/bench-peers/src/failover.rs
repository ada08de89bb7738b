//! How long no command succeeds when the leader fails or is replaced.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{Runtime, Smol};
use kontiki::{Config, ProposeError, Raft};

use crate::durable;
use crate::goals::{Goal, Limit};
use crate::in_memory;
use crate::links::Link;
use crate::memory_cluster::wait_for_leader;
use crate::requests::stateless;
use crate::rows::median;

/// Measures the failure of a leader in simulated time, because its duration depends only on
/// timeouts. The result is in election timeouts.
pub(crate) fn of_failed_leader() -> Goal {
    let gaps = (1..=50).map(|seed| {
        let sim = Sim::new(seed);
        let runtime: Arc<dyn Runtime> = sim.process(1);
        let done = sim.run_until(Duration::from_secs(600), async move {
            let (nodes, network) = in_memory::cluster(&runtime, stateless).await;
            let (leader, others): (Vec<Raft>, Vec<Raft>) =
                nodes.into_iter().partition(|node| node.status().can_serve);
            let load = Clients::start(&others, &runtime);
            pause(&runtime, Duration::from_secs(1)).await;
            load.reset();
            network.isolate(leader[0].address());
            pause(&runtime, Duration::from_secs(4)).await;
            load.longest_gap()
        });
        done.expect("the cluster elects a leader")
    });
    let timeout = Config::default().election_timeout;
    let measured = median(gaps.map(|gap| gap.div_duration_f64(timeout)).collect());
    let name = "isolated leader, in simulated time: election timeouts without writes";
    Goal::on_smol(name, measured, Limit::AtMost(1.5))
}

/// Measures transfers of the leadership of a durable cluster.
pub(crate) fn of_transfer(count: usize) -> Goal {
    let smol = Arc::new(Smol::new());
    let runtime: Arc<dyn Runtime> = smol.clone();
    let gaps = smol::block_on(async {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        let cluster = durable::cluster(
            &smol,
            directory.path(),
            Link::Tcp,
            3,
            kontiki::Config::default(),
            stateless,
        );
        let (nodes, _servers) = cluster.await;
        let load = Clients::start(&nodes, &runtime);
        let mut gaps = Vec::new();
        for _ in 0..count {
            wait_for_leader(&nodes, &*runtime).await;
            pause(&runtime, Duration::from_millis(500)).await;
            load.reset();
            let leads = |node: &&Raft| node.status().can_serve;
            let leader = nodes.iter().find(leads).expect("the cluster has a leader");
            let target = nodes.iter().find(|node| !leads(node)).expect("the cluster has followers");
            let moved = leader.transfer_leadership(target.id()).await;
            moved.expect("the follower can lead");
            pause(&runtime, Duration::from_millis(200)).await;
            gaps.push(load.longest_gap().as_secs_f64() * 1e3);
        }
        for node in nodes {
            node.shutdown().await.expect("the node shuts down without an error");
        }
        gaps
    });
    let name = "transferred leadership, durable: ms without writes";
    Goal::on_smol(name, median(gaps), Limit::AtMost(20.0))
}

/// Clients that propose commands until their nodes stop.
struct Clients {
    gaps: Arc<Mutex<Gaps>>,
    runtime: Arc<dyn Runtime>,
}

struct Gaps {
    /// When the last command succeeded.
    last: Instant,
    longest: Duration,
}

impl Clients {
    fn start(nodes: &[Raft], runtime: &Arc<dyn Runtime>) -> Self {
        let gaps = Gaps { last: runtime.now(), longest: Duration::ZERO };
        let clients = Self { gaps: Arc::new(Mutex::new(gaps)), runtime: Arc::clone(runtime) };
        for node in nodes.iter().cycle().take(CLIENTS) {
            let (node, gaps, clock) = (node.clone(), clients.gaps.clone(), Arc::clone(runtime));
            runtime.spawn(Box::pin(async move {
                let command = Bytes::from_static(&[7; 256]);
                loop {
                    match node.propose(command.clone()).await {
                        Ok(_) => lock(&gaps).succeeded(clock.now()),
                        Err(ProposeError::Stopped(_)) => return,
                        Err(_) => {}
                    }
                    // Without a pause, the simulated time would never advance.
                    pause(&clock, Duration::from_millis(10)).await;
                }
            }));
        }
        clients
    }

    fn reset(&self) {
        *lock(&self.gaps) = Gaps { last: self.runtime.now(), longest: Duration::ZERO };
    }

    /// Returns the longest time since the last reset in which no command succeeded.
    fn longest_gap(&self) -> Duration {
        let mut gaps = lock(&self.gaps);
        gaps.succeeded(self.runtime.now());
        gaps.longest
    }
}

impl Gaps {
    fn succeeded(&mut self, now: Instant) {
        self.longest = self.longest.max(now - self.last);
        self.last = now;
    }
}

fn lock(gaps: &Mutex<Gaps>) -> std::sync::MutexGuard<'_, Gaps> {
    gaps.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn pause(runtime: &Arc<dyn Runtime>, duration: Duration) {
    runtime.timer(runtime.now() + duration).await;
}

const CLIENTS: usize = 16;
