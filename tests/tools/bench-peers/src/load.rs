//! Clients in a closed loop. Each client proposes a command, waits for the response, and repeats.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cpu_time::ProcessTime;

/// The size and the duration of a load.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) clients: usize,
    pub(crate) bytes: usize,
    pub(crate) time: Duration,
}

impl Load {
    /// Returns a command in a separate allocation, like the commands of an application.
    pub(crate) fn command(self) -> Bytes {
        Bytes::from(vec![7; self.bytes])
    }
}

/// The measurements of one run.
pub(crate) struct Run {
    pub(crate) rate: f64,
    /// The processor time of the whole process per command, including the clients.
    pub(crate) cpu_us: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    /// The number of applied entries per write to the leader's log, or NaN if it was not counted.
    pub(crate) commands_per_write: f64,
}

/// The flag that stops the clients.
pub(crate) type Stop = Arc<AtomicBool>;

/// The latency of each command of one client in nanoseconds, or `None` if a command failed.
pub(crate) type Latencies = Option<Vec<u32>>;

/// Starts the clients with `spawn`, measures them after a warm-up, and stops them. Returns `None`
/// if a command was rejected or timed out, because the leader was then lost and the measurement is
/// invalid.
pub(crate) async fn measure<J: Future<Output = Latencies>>(
    load: Load,
    spawn: impl Fn(Stop) -> J,
) -> Option<Run> {
    run(load.clients, load.time / 4, &spawn).await?;
    run(load.clients, load.time, &spawn).await
}

/// Like [`measure`], but without a warm-up.
pub(crate) async fn run<J: Future<Output = Latencies>>(
    clients: usize,
    time: Duration,
    spawn: impl Fn(Stop) -> J,
) -> Option<Run> {
    let stop = Stop::default();
    let stopwatch = Stopwatch::start();
    let tasks: Vec<J> = (0..clients).map(|_| spawn(Arc::clone(&stop))).collect();
    smol::Timer::after(time).await;
    stop.store(true, Ordering::Relaxed);
    let mut latencies = Vec::new();
    for task in tasks {
        let timeout = async {
            smol::Timer::after(RESPONSE_TIMEOUT).await;
            None
        };
        latencies.extend(smol::future::or(task, timeout).await?);
    }
    Some(stopwatch.stop(latencies.len(), latencies))
}

/// Runs one client.
pub(crate) async fn client<F, T, E>(stop: Stop, propose: impl Fn() -> F) -> Latencies
where
    F: Future<Output = Result<T, E>>,
{
    let mut latencies = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let began = now();
        propose().await.ok()?;
        latencies.push(nanoseconds(began.elapsed()));
    }
    Some(latencies)
}

/// Returns a latency in the unit of [`Latencies`].
pub(crate) fn nanoseconds(latency: Duration) -> u32 {
    u32::try_from(latency.as_nanos()).unwrap_or(u32::MAX)
}

/// The wall clock and the processor time at one moment.
pub(crate) struct Stopwatch {
    wall: Instant,
    cpu: ProcessTime,
}

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self { wall: now(), cpu: ProcessTime::now() }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.wall.elapsed()
    }

    pub(crate) fn stop(self, commands: usize, mut latencies: Vec<u32>) -> Run {
        let (wall, cpu) = (self.wall.elapsed(), self.cpu.elapsed());
        latencies.sort_unstable();
        let percentile = |percent: usize| {
            let at = latencies.len().saturating_sub(1) * percent / 100;
            latencies.get(at).map_or(f64::NAN, |&nanoseconds| f64::from(nanoseconds) / 1e3)
        };
        Run {
            rate: commands as f64 / wall.as_secs_f64(),
            cpu_us: cpu.as_secs_f64() * 1e6 / commands as f64,
            p50_us: percentile(50),
            p99_us: percentile(99),
            commands_per_write: f64::NAN,
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
fn now() -> Instant {
    Instant::now()
}

/// The timeout for the last responses of a run.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
