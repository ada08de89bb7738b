//! Lets a server return that has lost its disk, without a second vote.
//!
//! Such a voter has forgotten its votes and acknowledgements, so it must not return under its old
//! id. When it asks to join, `conflicts.rs` finds the old id at its address, and `replacements.rs`
//! decides when the leader removes that id, at the earliest after `Config::replace_lost_after`. The
//! server then joins with a new one.
//!
//! `directory.rs` stops a node whose data directory is deleted, or hidden by a late mount.
//! `foreign_database.rs` lets a removed server start although its database has a new owner.
//!
//! Its other parts:
//!
//! - `src/membership/lost_disk.rs` defines the rules for the replacement, and explains why it is
//!   safe.
//! - `src/driver/features/joining/fixed_id.rs` keeps a server with a fixed id from forming its
//!   cluster a second time.
//! - `src/host/lost_disks.rs` checks that the groups of a `Host` permit the next step.
//! - `src/driver/features/lost_disks/status.rs` publishes the progress.
//! - `src/recovery` and `src/driver/features/skip_ahead/mod.rs` recover from the loss of a quorum,
//!   and skip the positions that the old cluster may have used.

mod conflicts;
pub(crate) mod directory;
pub(crate) mod foreign_database;
pub(super) mod replacements;
mod status;
