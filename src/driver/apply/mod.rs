//! The state machine. At the end of a turn, the event loop gives `queue.rs` the next work:
//! committed entries or a snapshot. `applier.rs`, the task that owns the state machine, executes it
//! and responds to callers. The event loop passes the result back to `queue.rs`.
//!
//! - `entries.rs` applies the log, with `commands.rs`.
//! - `snapshots.rs` saves and restores the state, and `database.rs` writes the checkpoint of a
//!   state in a database.
//! - `export.rs` captures the state for a stream. `buffered.rs` and `counted.rs` find its size.
//! - `replay.rs` rebuilds the sessions when the node starts.
//! - `disk_failure.rs` classifies the errors of the state machine, `advice.rs` says what helps, and
//!   `call_times.rs` reports slow calls.
//!
//! Methods of `Applier` that are not in this directory, such as `before_commands`, belong to the
//! features. To read plain Raft, assume that they do nothing, apart from passing membership changes
//! and deadlines to the state machine, and registering sessions.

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
mod export;
mod progress;
pub(super) mod queue;
pub(super) mod recent_responses;
mod replay;
mod snapshots;
pub(super) mod task;
