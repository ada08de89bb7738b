//! The state that most groups replicate: a key-value store with events and TTLs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki::{LogId, LogTime, Node, ProposeError, Publish, State};
use serde::{Deserialize, Serialize};

/// Text, binary values and leases.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Store {
    pub(crate) text: BTreeMap<String, String>,
    blobs: BTreeMap<u64, Vec<u8>>,
    /// The deadline and the id of each lease.
    leases: BTreeSet<(LogTime, u64)>,
}

/// A change to the [`Store`].
#[derive(Deserialize, Serialize)]
pub(crate) enum Command {
    /// Sets a binary value.
    Blob(u64, Vec<u8>),
    /// Creates the keys from the first number up to, but excluding, the second one.
    Fill(u64, u64),
    /// Grants a lease with this id and TTL.
    Lease(u64, Duration),
    /// Sets the text of a key, and publishes its length.
    Set(String, String),
}

impl State for Store {
    type Command = Command;
    type Response = ();

    fn apply(&mut self, _: LogId, command: Command) {
        match command {
            Command::Blob(id, value) => {
                self.blobs.insert(id, value);
            }
            Command::Fill(from, to) => {
                let entries = (from..to).map(|number| (key(number), "v".repeat(VALUE_BYTES)));
                self.text.extend(entries);
            }
            Command::Lease(id, ttl) => {
                self.leases.insert((LogTime::now() + ttl, id));
            }
            Command::Set(key, value) => {
                Self::publish(value.len());
                self.text.insert(key, value);
            }
        }
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.leases.first().map(|(deadline, _)| *deadline)
    }

    fn expire(&mut self, _: LogId, now: LogTime) {
        while self.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.leases.pop_first();
        }
    }
}

impl Publish for Store {
    type Event = usize;
}

/// Creates the keys with the numbers below `keys`.
pub(crate) async fn fill(node: &Node<Store>, keys: u64) -> Result<(), ProposeError> {
    for from in (0..keys).step_by(KEYS_PER_FILL as usize) {
        let to = keys.min(from + KEYS_PER_FILL);
        node.propose(&Command::Fill(from, to)).await?;
    }
    Ok(())
}

/// Returns a command that writes [`VALUE_BYTES`] to one of the [`HOT_KEYS`].
pub(crate) fn small_write(number: u64) -> Command {
    write(number % HOT_KEYS, VALUE_BYTES)
}

/// Returns a command that writes text of this size to the key with this number.
pub(crate) fn write(number: u64, bytes: usize) -> Command {
    Command::Set(key(number), "w".repeat(bytes))
}

/// Returns the key with this number. All keys have 16 bytes.
pub(crate) fn key(number: u64) -> String {
    format!("key-{number:012}")
}

/// Returns binary data in which all byte values occur, so that no encoding has an advantage.
pub(crate) fn binary_data(bytes: u32) -> Vec<u8> {
    (0..bytes).map(|position| ((position * 151) >> 2) as u8).collect()
}

/// The number of keys that the clients overwrite, so that the state stays small.
pub(crate) const HOT_KEYS: u64 = 100;
/// The size of a small value.
pub(crate) const VALUE_BYTES: usize = 100;
const KEYS_PER_FILL: u64 = 10_000;
