//! The clients of one run of kontiki, like `go/hashicorp/overload.go`. The process prints the lines
//! that `tally.rs` reads, until it is killed.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use cpu_time::ProcessTime;
use futures::channel::oneshot;
use futures::future::try_join_all;
use kontiki::{BoxError, ProposeError};

use super::case::{CAPACITY_LOOPS, CAPACITY_TIME, Case, NORMAL_LOAD, SPIKE};
use super::cluster::Cluster;
use crate::threads;

pub(super) fn execute(case: Case, directory: &Path) -> Result<(), BoxError> {
    let runtime = threads::runtime();
    let cluster = Arc::new(runtime.block_on(Cluster::start(case, directory))?);

    let mut capacity = 0.0_f64;
    for _ in 0..CAPACITY_LOOPS {
        let throughput = runtime.block_on(measure_capacity(&cluster, case.clients()))?;
        capacity = capacity.max(throughput);
    }
    println!("capacity {capacity}");

    // The open loop has its own thread, so that a busy runtime does not reduce the offered load.
    let _entered = runtime.enter();
    let term = cluster.term();
    let cpu = ProcessTime::now();
    let began = Instant::now();
    let (reporter, seconds) = mpsc::channel();
    thread::spawn(move || report(seconds, began));

    for elapsed in (0..).map(Duration::from_secs) {
        if elapsed == SPIKE {
            println!("cpu_seconds {}", cpu.elapsed().as_secs_f64());
        }
        println!("elections {}", cluster.term() - term);

        let load = if elapsed < SPIKE { case.load } else { NORMAL_LOAD };
        let count = (load * capacity).round() as u32;
        reporter.send(offer(&cluster, began + elapsed, count))?;
    }
    Ok(())
}

/// Returns the commands per second of a closed loop.
async fn measure_capacity(cluster: &Arc<Cluster>, clients: usize) -> Result<f64, BoxError> {
    // The first commands open connections and sessions.
    try_join_all((0..3).map(|client| cluster.propose(client))).await?;

    let began = Instant::now();
    let start_client = |client| {
        let cluster = Arc::clone(cluster);
        tokio::spawn(async move {
            let mut count = 0_u32;
            while began.elapsed() < CAPACITY_TIME {
                cluster.propose(client).await?;
                count += 1;
            }
            Ok::<_, ProposeError>(count)
        })
    };
    let mut total = 0;
    for count in try_join_all((0..clients).map(start_client)).await? {
        total += count?;
    }

    // If the servers compete for the CPU, the leader can be ahead at the expense of the others.
    cluster.catch_up().await?;
    Ok(f64::from(total) / began.elapsed().as_secs_f64())
}

/// A completed command.
struct Call {
    planned: Instant,
    latency: Duration,
    outcome: &'static str,
}

/// The commands of one second, in the order of their starts.
type Calls = Vec<oneshot::Receiver<Call>>;

/// Starts `count` commands at even intervals in one second, without waiting for responses.
fn offer(cluster: &Arc<Cluster>, second: Instant, count: u32) -> Calls {
    let mut calls = Vec::new();
    for number in 0..count {
        // Whole milliseconds limit the number of sleeps.
        let planned = second + Duration::from_millis((number * 1_000 / count).into());
        thread::sleep(planned.saturating_duration_since(Instant::now()));

        let cluster = Arc::clone(cluster);
        let (sender, call) = oneshot::channel();
        tokio::spawn(async move {
            let outcome = match cluster.propose(number as usize).await {
                Ok(()) => "successful",
                Err(error) if error.is_not_applied() => "refused",
                Err(_) => "unknown",
            };
            let _ = sender.send(Call { planned, latency: planned.elapsed(), outcome });
        });
        calls.push(call);
    }
    calls
}

fn report(seconds: mpsc::Receiver<Calls>, began: Instant) {
    for calls in seconds {
        let mut lines = String::new();
        for call in calls {
            let call = smol::future::block_on(call).expect("no client panics");
            let start = (call.planned - began).as_micros();
            let latency = call.latency.as_micros();
            writeln!(lines, "{} {start} {latency}", call.outcome).expect("a string can grow");
        }
        print!("{lines}");
    }
}
