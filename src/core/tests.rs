//! Tests of the core alone. Nodes, network and disks are simulated step by step. Comments name
//! pitfalls with their numbers in `tests/pitfalls.md`, such as P2. Tests that need only inputs,
//! messages and state are text files; `src/core/tests/script.rs` explains them.

mod batches;
mod catching_up;
mod cluster;
mod confirmations;
mod conflicts;
mod elections;
mod failover;
mod inspect;
mod invariants;
mod lagging;
mod leases;
mod limits;
mod membership;
mod rules;
mod script;
mod short_reads;
mod snapshots;
