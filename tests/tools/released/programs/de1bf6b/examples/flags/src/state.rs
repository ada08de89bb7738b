//! The replicated state.

use std::collections::BTreeMap;

use kontiki::LogId;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Flags(BTreeMap<String, bool>);

impl Flags {
    pub(crate) fn value(&self, name: &str) -> Option<bool> {
        self.0.get(name).copied()
    }
}

#[derive(Deserialize, Serialize)]
pub(crate) enum Command {
    Set { name: String, value: bool },
}

impl kontiki::State for Flags {
    type Command = Command;
    /// The previous value.
    type Response = Option<bool>;

    fn apply(&mut self, _at: LogId, command: Command) -> Option<bool> {
        match command {
            Command::Set { name, value } => self.0.insert(name, value),
        }
    }
}
