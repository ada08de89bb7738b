//! One run: starts a cluster, injects the fault, and measures the requests of the clients.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki::BoxError;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::{Cluster, Endpoint, System};
use super::server::{ASLEEP, CREATE, PUT, RANGE};
use super::{Fault, Situation};
use crate::rows::median;

pub(super) struct Run {
    pub(super) figures: Vec<(&'static str, f64)>,
    pub(super) writes: Vec<Write>,
}

/// Times are in milliseconds since the fault.
pub(super) struct Write {
    pub(super) began: f64,
    pub(super) ended: f64,
    pub(super) is_ok: bool,
}

pub(super) async fn run(system: &System, situation: &Situation) -> Result<Run, BoxError> {
    let mut cluster = Cluster::start(system, situation).await?;
    if situation.groups > 0 {
        cluster.endpoints[0].wait_for(CREATE).await?;
    }
    try_join_all(cluster.endpoints.iter().map(|server| server.wait_for(PUT))).await?;
    sleep(Duration::from_secs(situation.age)).await;
    cluster.endpoints.iter().for_each(|server| server.disconnect());
    // The fault must hit at any moment between two heartbeats.
    sleep(Duration::from_millis(fastrand::u64(200..400))).await;
    let victim =
        (cluster.leader().await? + usize::from(!situation.hits_leader)) % situation.servers;
    let (other, mut writes) =
        (Arc::clone(&cluster.endpoints[(victim + 1) % situation.servers]), Vec::new());
    let mut figures = match situation.fault {
        Fault::Distance => vec![(READ, latency(&other, RANGE, 30).await?)],
        Fault::RestartOfAll => {
            cluster.kill_all();
            let began = Instant::now();
            cluster.start_all()?;
            other.wait_for(PUT).await?;
            vec![(GAP, millis(began))]
        }
        fault if situation.groups > 0 => {
            let before = latency(&other, PUT, 3).await?;
            try_join_all(cluster.endpoints.iter().map(|server| server.wait_for(ASLEEP))).await?;
            cluster.disturb(victim, fault)?;
            let after = latency(&other, PUT, 1).await?;
            vec![("ms to write to all groups, before", before), (GAP, after)]
        }
        _ => {
            writes = disturb(&mut cluster, victim, situation).await?;
            figures(&writes)
        }
    };
    figures.push(("CPU seconds of the servers", cluster.seconds()));
    Ok(Run { figures, writes })
}

/// Starts 100 writes per second, from half a second before the fault on. Ends 1.5 s after it, or
/// later if writes do not succeed yet.
async fn disturb(
    cluster: &mut Cluster,
    victim: usize,
    situation: &Situation,
) -> Result<Vec<Write>, BoxError> {
    let mut others = cluster.endpoints.clone();
    others.remove(victim);
    let mut busy = JoinSet::new();
    for server in others.iter().cycle().take(situation.busy_clients).map(Arc::clone) {
        busy.spawn(async move {
            loop {
                let _ = server.call(PUT).await;
            }
        });
    }
    let (start, mut pending, mut writes) = (Instant::now(), JoinSet::new(), Vec::<Write>::new());
    for (n, server) in (0..1_000_u32).zip(others.into_iter().cycle()) {
        sleep_until(start + Duration::from_millis(10) * n).await;
        // The planned time counts, so that a late client hides no latency.
        let began = f64::from(n) * 10.0 - 500.0;
        pending.spawn(async move {
            let is_ok = server.call(PUT).await.is_ok();
            Write { began, ended: millis(start) - 500.0, is_ok }
        });
        if n == 50 {
            cluster.disturb(victim, situation.fault)?;
        }
        writes.extend(std::iter::from_fn(|| pending.try_join_next()).flatten());
        if writes.iter().any(|write| write.is_ok && write.began >= 1_500.0) {
            break;
        }
    }
    drop::<JoinSet<()>>(busy);
    writes.extend(pending.join_all().await);
    Ok(writes)
}

fn figures(writes: &[Write]) -> Vec<(&'static str, f64)> {
    let last = writes.iter().map(|write| write.began).fold(0.0, f64::max);
    let succeeded = writes.iter().filter(|write| write.is_ok);
    let mut ends: Vec<f64> = succeeded.map(|write| write.ended.min(last)).chain([last]).collect();
    ends.sort_by(f64::total_cmp);
    let latency = |write: &Write| write.ended - write.began;
    let late = writes.iter().filter(|write| write.began >= last - 500.0);
    vec![
        (GAP, ends.windows(2).map(|two| two[1] - two[0]).fold(0.0, f64::max)),
        (SLOWEST, writes.iter().map(latency).fold(0.0, f64::max)),
        (FAILED, writes.iter().filter(|write| !write.is_ok).count() as f64),
        ("ms of the median write at the end", median(late.map(latency).collect())),
    ]
}

/// Returns the median duration of requests, one after the other.
async fn latency(server: &Endpoint, path: &str, count: usize) -> Result<f64, BoxError> {
    let mut times = Vec::new();
    for _ in 0..count {
        let began = Instant::now();
        server.call(path).await?;
        times.push(millis(began));
    }
    Ok(median(times))
}

fn millis(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1e3
}

pub(super) const FAILED: &str = "failed writes";
pub(super) const GAP: &str = "ms without writes";
pub(super) const READ: &str = "ms of a read at a follower";
pub(super) const SLOWEST: &str = "ms of the slowest write";
