//! The state of the README's program, with a map of strings.

use std::collections::BTreeMap;

use kontiki::{LogId, State};
use serde::{Deserialize, Serialize};

/// A state that sets a key to a value, and responds whether it has replaced one.
pub(super) trait Map: State<Command = (String, String), Response = bool> + Default {}

impl<S: State<Command = (String, String), Response = bool> + Default> Map for S {}

/// `Clone` copies every key and every value.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Copied(BTreeMap<String, String>);

impl State for Copied {
    type Command = (String, String);
    type Response = bool;

    fn apply(&mut self, _: LogId, (key, value): (String, String)) -> bool {
        self.0.insert(key, value).is_some()
    }
}

/// `Clone` shares all data.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Persistent(imbl::OrdMap<String, String>);

impl State for Persistent {
    type Command = (String, String);
    type Response = bool;

    fn apply(&mut self, _: LogId, (key, value): (String, String)) -> bool {
        self.0.insert(key, value).is_some()
    }
}

/// Returns the command for the key with this number. Keys have 16 bytes, and values 100.
pub(super) fn command(key: u64) -> (String, String) {
    (format!("key-{key:012}"), "v".repeat(100))
}
