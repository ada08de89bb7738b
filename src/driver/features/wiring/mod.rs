//! The methods of [`Features`](super::Features), by the place from which the event loop calls them.
//! They also combine the decisions of the features: `commands.rs` has the reasons to reject a
//! command, and `applying.rs` the reasons to postpone a snapshot. `applier.rs`, `callbacks.rs` and
//! `internal_entries.rs` run in the task of the state machine.

mod applier;
mod applying;
mod callbacks;
mod commands;
mod idle;
mod internal_entries;
mod joining;
mod messages;
mod results;
mod tick;
mod turn;
