//! Clients that overwrite random keys at the leader, until each server has taken its snapshots.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use kontiki::BoxError;
use kontiki::runtime::{Net, Runtime};

use super::case::CLIENTS;
use super::cluster::Cluster;
use super::states::{Map, command};

/// The latency of each command in microseconds.
pub(super) type Latencies = Vec<u32>;

/// Decides when a run ends. It covers whole cycles of snapshots, because their cost would otherwise
/// depend on the moment at which it ends.
pub(super) struct End {
    not_before: Instant,
    /// The number of snapshots that each server must reach.
    snapshots: Vec<u64>,
}

impl End {
    pub(super) fn after<R: Runtime + Net, S: Map>(
        cluster: &Cluster<R, S>,
        snapshots: u64,
        min_time: Duration,
    ) -> Self {
        let snapshots = cluster.snapshots().iter().map(|taken| taken + snapshots).collect();
        Self { not_before: cluster.runtime.now() + min_time, snapshots }
    }

    pub(super) fn is_reached<R: Runtime + Net, S: Map>(&self, cluster: &Cluster<R, S>) -> bool {
        let has_snapshots = || cluster.snapshots().iter().zip(&self.snapshots).all(|(a, b)| a >= b);
        cluster.runtime.now() >= self.not_before && has_snapshots()
    }
}

/// Starts `rate` commands per second, whether or not the earlier ones have completed. The latencies
/// are in the order of the planned starts.
#[expect(clippy::disallowed_methods, reason = "the plan must not depend on the measured runtime")]
pub(super) async fn open_loop<R: Runtime + Net, S: Map>(
    cluster: &Cluster<R, S>,
    rate: u32,
    end: &End,
) -> Result<Latencies, BoxError> {
    let (mut rng, began) = (fastrand::Rng::with_seed(1), Instant::now());
    let (mut latencies, mut pending) = (Latencies::new(), std::collections::VecDeque::new());
    for number in 0.. {
        if number % (rate / 10).max(1) == 0 && end.is_reached(cluster) {
            break;
        }
        let planned = began + Duration::from_secs(number.into()) / rate;
        thread::sleep(planned.saturating_duration_since(Instant::now()));
        let (leader, command) = (cluster.leader.clone(), command(rng.u64(..cluster.keys)));
        pending.push_back(cluster.spawn(async move {
            leader.propose(&command).await.map(|_| microseconds(planned.elapsed()))
        }));
        while let Some(latency) = pending.front_mut().and_then(|it| it.try_recv().transpose()) {
            latencies.push(latency??);
            pending.pop_front();
        }
    }
    for latency in pending {
        latencies.push(latency.await??);
    }
    Ok(latencies)
}

/// Runs clients that each wait for a response before they send the next command.
pub(super) async fn closed_loop<R: Runtime + Net, S: Map>(
    cluster: &Cluster<R, S>,
    mut has_ended: impl FnMut() -> bool,
) -> Result<Latencies, BoxError> {
    let stop = Arc::new(AtomicBool::new(false));
    let client = |number: usize| {
        let (leader, runtime) = (cluster.leader.clone(), Arc::clone(&cluster.runtime));
        let (stop, keys) = (Arc::clone(&stop), cluster.keys);
        let mut rng = fastrand::Rng::with_seed(number as u64);
        cluster.spawn(async move {
            let mut latencies = Latencies::new();
            while !stop.load(Ordering::Relaxed) {
                let began = runtime.now();
                let result = leader.propose(&command(rng.u64(..keys))).await;
                stop.fetch_or(result.is_err(), Ordering::Relaxed);
                latencies.push(result.map(|_| microseconds(began.elapsed()))?);
            }
            Ok::<_, BoxError>(latencies)
        })
    };
    let clients: Vec<_> = (0..CLIENTS).map(client).collect();
    while !has_ended() && !stop.load(Ordering::Relaxed) {
        smol::Timer::after(Duration::from_millis(100)).await;
    }
    stop.store(true, Ordering::Relaxed);
    let latencies: Result<Vec<_>, _> = try_join_all(clients).await?.into_iter().collect();
    Ok(latencies?.concat())
}

fn microseconds(latency: Duration) -> u32 {
    u32::try_from(latency.as_micros()).unwrap_or(u32::MAX)
}
