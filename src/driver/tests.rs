//! Tests of the driver on the simulated runtime. Each test decides when messages and calls arrive.
//! Comments name pitfalls with their numbers in `tests/pitfalls.md`, such as P12.

mod atomic_batches;
mod autopilot;
mod changes;
mod commit_index;
mod counters;
mod disk_space;
mod early_appends;
mod fairness;
mod fake_transport;
mod faulty_snapshots;
mod forming;
mod forwarding;
mod gate;
mod initialize;
mod installs;
mod joining;
mod leases;
mod limits;
mod logs;
mod misdirected;
mod removed;
mod requests;
mod responses;
#[cfg(feature = "backup")]
mod restorations;
mod rules;
mod server;
mod sessions;
mod shutdown;
mod sleep;
mod sleeping_groups;
mod slow_calls;
mod snapshot_checks;
mod snapshot_schedule;
mod snapshots;
mod stalls;
mod waits;
