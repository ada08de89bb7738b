//! The state machine. At the end of a turn, the event loop gives `queue.rs` the next work:
//! committed entries or a snapshot. `applier.rs`, the task that owns the state machine, executes it
//! and responds to callers. The event loop passes the result back to `queue.rs`.
//!
//! The task keeps its state in the types of `access.rs`, `task_state.rs` and `uploads.rs`. Its work
//! is divided as follows:
//!
//! - `entries.rs` applies the log, with `commands.rs` and `internal_entries.rs`.
//! - `callbacks.rs` informs the state machine of deadlines and membership changes.
//! - `snapshots.rs` captures and restores the state. `database.rs` handles a state in a database.
//!   `counted.rs` finds the size of a state that is streamed.
//! - `restore.rs` restores a backup, and `save_check.rs` tests whether the state can be
//!   saved.
//! - `state_comparison.rs` computes fingerprints, and `outvoted_state.rs` keeps a state that
//!   differs from that of a quorum.
//! - `replay.rs` rebuilds the sessions when the node starts.
//! - `disk_failure.rs` classifies the errors of the state machine, `advice.rs` says what helps, and
//!   `call_times.rs` reports slow calls.

pub(super) mod access;
mod advice;
pub(super) mod applier;
mod buffered;
mod call_times;
mod commands;
mod counted;
mod database;
pub(super) mod disk_failure;
mod entries;
pub(super) mod progress;
pub(super) mod queue;
pub(super) mod recent_responses;
mod replay;
mod snapshots;
pub(super) mod task;
