//! The sessions of commands that are applied exactly once. The task of the state machine asks
//! `table.rs` before it applies such a command. Entries of `../log_time` expire them. The library
//! stores the sessions, so they work with every state machine. Snapshots begin with them, so new
//! members and restored backups know them.

mod responses;
pub(super) mod table;
