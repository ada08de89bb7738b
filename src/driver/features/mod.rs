//! The features around plain Raft. Each one has a directory.

pub(super) mod comparison;
pub(super) mod disk_space;
pub(super) mod events;
pub(super) mod failover;
pub(super) mod health;
pub(super) mod joining;
pub(super) mod log_time;
pub(super) mod lost_disks;
pub(super) mod skip_ahead;
pub(super) mod sleep;
pub(super) mod witness;
