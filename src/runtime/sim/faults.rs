//! Fault injection: pauses, slow and faulty links, and crashes during file operations.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::task::Waker;
use std::time::Duration;

use super::trace::TraceEvent;
use super::{Sim, SimState};

#[derive(Default)]
pub(super) struct Faults {
    /// Paused processes with their tasks that are ready to run.
    paused: BTreeMap<u64, BTreeSet<u64>>,
    /// The number of remaining file operations before each process is killed.
    kill_after: BTreeMap<u64, u64>,
}

impl Faults {
    /// Defers `task` if its process is paused. Returns whether it did.
    pub(super) fn defer_if_paused(&mut self, process: u64, task: u64) -> bool {
        let Some(deferred) = self.paused.get_mut(&process) else { return false };
        deferred.insert(task);
        true
    }

    /// Removes the pause and the pending kill of a process that has ended.
    pub(super) fn remove_process(&mut self, process: u64) {
        self.paused.remove(&process);
        self.kill_after.remove(&process);
    }

    /// Counts a file operation. Returns whether it kills the process.
    fn count_operation(&mut self, process: u64) -> bool {
        let Some(remaining) = self.kill_after.get_mut(&process) else { return false };
        *remaining = remaining.saturating_sub(1);
        *remaining == 0
    }
}

/// What happens to a file operation and its process.
pub(super) struct OperationOutcome {
    pub(super) takes_effect: bool,
    pub(super) kills_process: bool,
}

impl SimState {
    /// Counts a file operation. If it kills the process, it takes effect in half of the cases.
    pub(super) fn begin_file_operation(&mut self, process: u64) -> OperationOutcome {
        let kills_process = self.faults.count_operation(process);
        let precedes_kill = self.rng.bool();
        OperationOutcome { takes_effect: !kills_process || precedes_kill, kills_process }
    }
}

/// The latency, bandwidth and faults of the network from one process to another.
///
/// Connections are as reliable as TCP. Lost packets only delay the data, so use a higher latency to
/// simulate packet loss.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "harnesses build it by literal")]
pub struct Link {
    /// The latency of a chunk of data, drawn at random for each one. Chunks stay in order. Defaults
    /// to 200 µs to 1 ms.
    pub latency: Range<Duration>,
    /// The probability that one bit of a chunk is flipped, in millionths. Defaults to 0.
    pub flips_ppm: u32,
    /// The probability that a write resets the connection, in millionths. Defaults to 0.
    pub resets_ppm: u32,
    /// The bandwidth in bytes per second, shared by all connections in this direction. Defaults to
    /// 0, which means unlimited. With a limit, a connection buffers no more than the link carries
    /// in a tenth of a second.
    pub bytes_per_second: u64,
}

impl Link {
    /// Returns the maximum number of unread bytes in a connection.
    pub(super) fn max_buffered_bytes(&self) -> usize {
        match usize::try_from(self.bytes_per_second / 10) {
            Ok(0) | Err(_) => MAX_BUFFERED_BYTES,
            Ok(tenth) => tenth.clamp(PACKET_BYTES, MAX_BUFFERED_BYTES),
        }
    }

    /// Returns how long the link takes to send this many bytes.
    pub(super) fn transmission(&self, bytes: usize) -> Duration {
        let nanos = (bytes as u64).saturating_mul(1_000_000_000);
        Duration::from_nanos(nanos.checked_div(self.bytes_per_second).unwrap_or(0))
    }
}

impl Default for Link {
    fn default() -> Self {
        let latency = Duration::from_micros(200)..Duration::from_millis(1);
        Self { latency, flips_ppm: 0, resets_ppm: 0, bytes_per_second: 0 }
    }
}

impl Sim {
    /// Pauses a process while time continues. Its tasks and timers wait, and data that is sent to
    /// it accumulates.
    pub fn pause(&self, process: u64) {
        let mut state = self.lock();
        state.trace.event(TraceEvent::Pause, &[process]);
        state.faults.paused.entry(process).or_default();
    }

    /// Resumes a paused process.
    pub fn resume(&self, process: u64) {
        let mut state = self.lock();
        state.trace.event(TraceEvent::Resume, &[process]);
        let deferred = state.faults.paused.remove(&process).unwrap_or_default();
        let wakers: Vec<Waker> = deferred
            .iter()
            .filter_map(|id| state.tasks.get(id))
            .map(|task| task.waker.clone())
            .collect();
        drop(state);

        for waker in wakers {
            waker.wake();
        }
    }

    /// Kills a process at its `count`th file operation from now on. This operation may or may not
    /// take effect.
    pub fn kill_at_file_operation(&self, process: u64, count: u64) {
        self.lock().faults.kill_after.insert(process, count.max(1));
    }

    /// Cancels all pending faults that would make a later file operation fail or kill a process.
    pub fn cancel_pending_faults(&self) {
        let mut state = self.lock();
        state.faults.kill_after.clear();
        for disk in state.disks.values_mut() {
            disk.cancel_pending_faults();
            disk.in_use = None;
        }
    }

    /// Returns the number of tasks of a process.
    #[must_use]
    pub fn tasks(&self, process: u64) -> usize {
        self.lock().tasks.values().filter(|task| task.process == process).count()
    }
}

/// The maximum number of unread bytes in a connection.
const MAX_BUFFERED_BYTES: usize = 64 << 10;
/// The minimum size of this limit for a slow link.
const PACKET_BYTES: usize = 1_500;
