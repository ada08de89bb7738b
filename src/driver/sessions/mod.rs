//! The sessions of commands that are applied exactly once. The task of the state machine asks
//! `table.rs` before it applies such a command. In each tick, the leader asks `clock.rs` whether to
//! advance the log time, which expires sessions. For this, it also wakes a group that sleeps. The
//! library stores the sessions, so they work with every state machine. Snapshots begin with them,
//! so new members and restored backups know them.

pub(super) mod clock;
pub(super) mod table;
