//! A map as a typed state, and the same map written by hand, to compare their costs.

use std::collections::BTreeMap;

use async_trait::async_trait;
use bytes::Bytes;
use kontiki::runtime::ByteReader;
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Command, LogId, Snapshot, State, StateMachine};
use serde::{Deserialize, Serialize};

use crate::stateless::Stateless;

/// The map as a typed state.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct KeyValues(BTreeMap<String, String>);

/// Sets the value of a key.
#[derive(Deserialize, Serialize)]
pub(crate) struct Set {
    key: String,
    value: String,
}

impl State for KeyValues {
    type Command = Set;
    type Response = ();

    fn apply(&mut self, _: LogId, command: Set) {
        self.0.insert(command.key, command.value);
    }
}

impl Set {
    /// Returns a command whose encoding has about `bytes` bytes. The key is always the same, so
    /// that the state itself costs little.
    pub(crate) fn new(bytes: usize) -> Self {
        let mut command = Self { key: "user/1042/biography".to_owned(), value: String::new() };
        let mut encoded = Vec::new();
        KeyValues::encode(&command, &mut encoded).expect("strings can be encoded");
        command.value = "a".repeat(bytes - encoded.len());
        command
    }

    /// Encodes the command without serde: the key, a zero, and the value.
    pub(crate) fn to_bytes(&self) -> Bytes {
        [self.key.as_bytes(), &[0], self.value.as_bytes()].concat().into()
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<Self, BoxError> {
        let (key, value) = str::from_utf8(bytes)?.split_once('\0').ok_or("there is no value")?;
        Ok(Self { key: key.to_owned(), value: value.to_owned() })
    }
}

/// The map without types. It has no readers and only one key, so it needs no lock, and omitting it
/// from snapshots saves no measurable time.
#[derive(Default)]
pub(crate) struct ByHand(BTreeMap<String, String>);

#[async_trait]
impl StateMachine for ByHand {
    fn keeps_commands(&self) -> bool {
        false
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let responses = vec![Bytes::new(); commands.len()];
        self.apply_without_responses(commands).await.map(|()| responses)
    }

    async fn apply_without_responses(&mut self, commands: Vec<Command>) -> Result<(), BoxError> {
        for command in commands {
            let Set { key, value } = Set::from_bytes(&command.data)?;
            self.0.insert(key, value);
        }
        Ok(())
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(Stateless))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}
