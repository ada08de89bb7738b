//! One run of kontiki, in a process of its own. It prints lines with a name and a value, and writes
//! the latencies to a file, like `go/hashicorp/large_state.go`.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cpu_time::ProcessTime;
use kontiki::BoxError;
use kontiki::runtime::{Net, Runtime, Smol, Tokio};

use super::case::{Case, Load, StateKind, System};
use super::clients::{End, closed_loop, open_loop};
use super::cluster::Cluster;
use super::restart;
use super::states::{Copied, Map, Persistent};
use crate::threads;

/// The arguments of a run.
pub(super) struct Run<'a> {
    pub(super) case: Case,
    /// The commands per second of an open loop.
    pub(super) rate: u32,
    /// The directory for the data of the servers, and for the file `latencies`.
    pub(super) directory: &'a Path,
    /// The arguments of a process that `restart.rs` has started.
    pub(super) step: &'a [String],
}

impl Run<'_> {
    pub(super) fn execute(&self) -> Result<(), BoxError> {
        if self.case.system == System::Smol {
            return self.on(&Arc::new(Smol::new()));
        }
        let threads = threads::runtime();
        self.on(&Arc::new(Tokio::new(threads.handle().clone())))
    }

    fn on<R: Runtime + Net>(&self, runtime: &Arc<R>) -> Result<(), BoxError> {
        match self.case.state {
            StateKind::Copied => smol::block_on(self.measure::<R, Copied>(runtime)),
            StateKind::Persistent => smol::block_on(self.measure::<R, Persistent>(runtime)),
        }
    }

    async fn measure<R: Runtime + Net, S: Map>(&self, runtime: &Arc<R>) -> Result<(), BoxError> {
        let Case { load, keys, .. } = self.case;
        if !self.step.is_empty() {
            return restart::step::<S>(runtime, self.directory, self.step).await;
        }
        let exactly_once = load != Load::ClosedLoopAtMostOnce;
        let cluster = Cluster::<R, S>::start(runtime, self.directory, keys, exactly_once).await?;
        if load == Load::Restart {
            return restart::measure(cluster, self.directory).await;
        }
        let min_time = if load == Load::OpenLoop { MIN_OPEN_LOOP } else { MIN_CLOSED_LOOP };
        let end = End::after(&cluster, self.case.snapshots(), min_time);
        let (term, snapshots) = (cluster.term(), cluster.snapshots().iter().sum::<u64>());
        let (began, cpu) = (runtime.now(), ProcessTime::now());
        let latencies = match load {
            Load::OpenLoop => open_loop(&cluster, self.rate, &end).await?,
            _ => closed_loop(&cluster, || end.is_reached(&cluster)).await?,
        };
        println!("seconds {}", began.elapsed().as_secs_f64());
        println!("cpu_seconds {}", cpu.elapsed().as_secs_f64());
        println!("snapshots {}", cluster.snapshots().iter().sum::<u64>() - snapshots);
        println!("elections {}", cluster.term() - term);
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        if let Some(peak) = status.lines().find_map(|line| line.strip_prefix("VmHWM:")) {
            println!("peak_kib {}", peak.trim().trim_end_matches(" kB"));
        }
        let bytes: Vec<u8> = latencies.iter().flat_map(|it| it.to_le_bytes()).collect();
        Ok(fs::write(self.directory.join("latencies"), bytes)?)
    }
}

/// The minimum durations of runs. Small states would complete their snapshots sooner.
const MIN_OPEN_LOOP: Duration = Duration::from_secs(40);
const MIN_CLOSED_LOOP: Duration = Duration::from_secs(10);
