//! Evaluates the output of a run, with the same rules for all systems.
//!
//! A line has either a name and a value, or the outcome, the planned start and the latency of a
//! command, in microseconds. Commands are in the order of their starts, and the spike begins at 0.

use std::io::BufRead;
use std::time::Duration;

use kontiki::BoxError;

use super::case::{DEADLINE, MAX_RECOVERY, SPIKE};
use super::results::Measured;
use crate::rows::median;

/// Reads until latency is normal after the spike, or until the time for that has passed.
pub(super) fn read(output: impl BufRead) -> Result<Measured, BoxError> {
    let mut tally = Tally::default();
    for line in output.lines() {
        let line = line?;
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["capacity", value] => tally.measured.capacity = value.parse()?,
            ["cpu_seconds", value] => tally.measured.cpu_seconds = value.parse()?,
            ["elections", value] => tally.measured.elections = value.parse()?,
            [outcome @ ("refused" | "successful" | "unknown"), start, latency] => {
                let start = Duration::from_micros(start.parse()?);
                let latency = Duration::from_micros(latency.parse()?);
                tally.add(outcome, start, latency);
                if tally.is_complete(start) {
                    return Ok(tally.finish());
                }
            }
            _ => return Err(format!("unexpected output: {line}").into()),
        }
    }
    Err("the process has exited".into())
}

#[derive(Default)]
struct Tally {
    measured: Measured,
    /// The time from the end of the spike to the start of the last slow or failed command.
    recovery: Duration,
    /// The latency of each successful response during the spike.
    latencies_ms: Vec<f64>,
}

impl Tally {
    fn add(&mut self, outcome: &str, start: Duration, latency: Duration) {
        let is_successful = outcome == "successful" && latency <= DEADLINE;
        if outcome == "refused" {
            self.measured.refused += 1;
        } else if !is_successful {
            self.measured.unknown += 1;
        } else if start + latency <= SPIKE {
            // Counting later responses would reward a long queue.
            self.latencies_ms.push(latency.as_secs_f64() * 1e3);
        }

        let Some(since_spike) = start.checked_sub(SPIKE) else { return };
        if !is_successful {
            self.measured.failed_after_spike += 1;
        }
        if !is_successful || latency > MAX_NORMAL_LATENCY {
            self.recovery = since_spike;
        }
    }

    fn is_complete(&self, last_start: Duration) -> bool {
        self.recovery >= MAX_RECOVERY || last_start >= SPIKE + self.recovery + MIN_NORMAL_TIME
    }

    fn finish(self) -> Measured {
        let successful = self.latencies_ms.len();
        Measured {
            goodput: successful as f64 / SPIKE.as_secs_f64() / self.measured.capacity,
            median_ms: (successful > 0).then(|| median(self.latencies_ms)),
            recovery_seconds: (self.recovery < MAX_RECOVERY).then_some(self.recovery.as_secs_f64()),
            ..self.measured
        }
    }
}

/// Leaves room for a slow fsync, which is no sign of a backlog.
const MAX_NORMAL_LATENCY: Duration = Duration::from_millis(200);
/// The time for which all commands must succeed with normal latency.
const MIN_NORMAL_TIME: Duration = Duration::from_secs(3);
