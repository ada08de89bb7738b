//! The methods of [`Features`](super::Features), by the place from which the event loop calls them.

mod applying;
mod commands;
mod idle;
mod joining;
mod messages;
mod results;
mod tick;
mod turn;
