//! The sessions of commands that are applied exactly once. The task of the state machine asks
//! `table.rs` before it applies such a command. Entries of `../log_time` expire them. The library
//! stores the sessions, so they work with every state machine. Snapshots begin with them, so new
//! members and restored backups know them.
//!
//! Its other parts:
//!
//! - `src/state/sessions.rs` defines the types that the handles and the driver share.
//! - `src/handle/commands/sessions.rs` retries a command whose outcome is unknown.
//! - `src/handle/commands/own_session.rs` and `src/handle/commands/client_session.rs` implement the
//!   node's session for `exactly_once`, and the sessions of clients.
//! - `src/driver/features/log_time` provides the replicated clock by which sessions expire.
//! - `src/driver/apply/replay.rs` rebuilds the sessions of a database at a restart.

mod responses;
pub(super) mod table;
