//! The replicated map that `kv` and `three_nodes` serve.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki::LogId;
use kontiki::typed::State;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A map from bytes to bytes. Commands and snapshots contain them as base-16 text, because JSON
/// cannot represent bytes compactly.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Store<M = DefaultMap> {
    entries: M,
    /// The log index of the last command, even if it changed nothing.
    #[serde(default)]
    applied: u64,
    /// No key was deleted after this log index. `None` until this server has applied a command. It
    /// is not part of the replicated state, and only blocking queries use it.
    #[serde(skip)]
    deleted: Option<u64>,
    /// Another value after a backup or a snapshot has replaced the store. Used like `deleted`.
    #[serde(skip)]
    pub(crate) identity: Arc<()>,
}

/// A value with its version.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Stored {
    /// The bytes of the value.
    pub value: Hex,
    /// The log index of the command that wrote the value.
    pub index: u64,
}

/// A change of the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Removes a key.
    Delete {
        /// The key, which need not exist.
        key: Hex,
    },
    /// Sets the value of a key.
    Put {
        /// The key, which need not exist.
        key: Hex,
        /// The new value.
        value: Hex,
        /// The condition of a compare-and-swap.
        only_if: Option<Condition>,
    },
}

/// What a compare-and-swap requires.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Condition {
    /// The key was last written at this index. 0 means that the key does not exist.
    Index(u64),
    /// The key has this value.
    Value(Hex),
}

/// The result of a [`Command`].
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum StoreResponse {
    /// The command has succeeded.
    Done {
        /// The log index of this command.
        index: u64,
    },
    /// The comparison failed.
    Conflict {
        /// The log index at which the key was last written, or 0.
        index: u64,
        /// The log index of this command.
        at: u64,
    },
}

impl Store {
    /// Creates an empty store with the default map.
    pub fn new() -> Self {
        Self::default()
    }
}

impl<M: Map> Store<M> {
    /// Returns the value of a key.
    pub fn value(&self, key: &[u8]) -> Option<&Stored> {
        self.entries.get(&Hex(key.to_vec()))
    }

    /// Returns the log index of the last change of a key. A missing key has the index of the last
    /// deletion of any key, or a higher one if this server does not remember it. It is never 0.
    pub fn index(&self, key: &[u8]) -> u64 {
        match self.value(key) {
            Some(stored) => stored.index,
            None => self.deleted.unwrap_or(self.applied).max(1),
        }
    }

    /// Returns the log index of the last applied command.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns the keys that begin with `prefix`, in order.
    pub fn keys<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let keys = self.entries.keys_from(Hex(prefix.to_vec()));
        keys.map(|key| &key.0[..]).take_while(move |key| key.starts_with(prefix))
    }
}

impl<M: Map> State for Store<M> {
    type Command = Command;
    type Response = StoreResponse;

    fn apply(&mut self, at: LogId, command: Command) -> StoreResponse {
        // Every key that is missing now may have been deleted by an earlier command.
        self.deleted.get_or_insert(self.applied);
        self.applied = at.index;

        match command {
            Command::Delete { key } => {
                if self.entries.remove(&key).is_some() {
                    self.deleted = Some(at.index);
                }
            }
            Command::Put { key, value, only_if } => {
                let current = self.entries.get(&key);
                let index = current.map_or(0, |stored| stored.index);
                let holds = match only_if {
                    None => true,
                    Some(Condition::Index(wanted)) => wanted == index,
                    Some(Condition::Value(wanted)) => {
                        current.is_some_and(|stored| stored.value == wanted)
                    }
                };
                if !holds {
                    return StoreResponse::Conflict { index, at: at.index };
                }
                self.entries.insert(key, Stored { value, index: at.index });
            }
        }
        StoreResponse::Done { index: at.index }
    }
}

/// The ordered map in a [`Store`]. All implementations must have the same encoding.
pub trait Map: Clone + Default + DeserializeOwned + Serialize + Send + Sync + 'static {
    /// Returns the value of a key.
    fn get(&self, key: &Hex) -> Option<&Stored>;

    /// Sets the value of a key.
    fn insert(&mut self, key: Hex, value: Stored);

    /// Removes a key, and returns its value.
    fn remove(&mut self, key: &Hex) -> Option<Stored>;

    /// Returns the keys from `first` on, in order.
    fn keys_from(&self, first: Hex) -> impl Iterator<Item = &Hex>;
}

/// The map for small stores. The example `kv` has one that is faster to clone for a snapshot.
pub type DefaultMap = BTreeMap<Hex, Stored>;

impl Map for DefaultMap {
    fn get(&self, key: &Hex) -> Option<&Stored> {
        self.get(key)
    }

    fn insert(&mut self, key: Hex, value: Stored) {
        self.insert(key, value);
    }

    fn remove(&mut self, key: &Hex) -> Option<Stored> {
        self.remove(key)
    }

    fn keys_from(&self, first: Hex) -> impl Iterator<Item = &Hex> {
        self.range(first..).map(|(key, _)| key)
    }
}

/// Bytes that are serialized as base-16 text.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Hex(pub Vec<u8>);

impl Serialize for Hex {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let mut text = String::with_capacity(2 * self.0.len());
        for &byte in &self.0 {
            text.push(DIGITS[usize::from(byte >> 4)].into());
            text.push(DIGITS[usize::from(byte & 15)].into());
        }
        to.serialize_str(&text)
    }
}

impl<'de> Deserialize<'de> for Hex {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let invalid = || serde::de::Error::custom("invalid base-16 text");
        let text = String::deserialize(from)?;
        let (pairs, []) = text.as_bytes().as_chunks() else { return Err(invalid()) };

        let mut bytes = Vec::with_capacity(pairs.len());
        for &[high, low] in pairs {
            let (Some(high), Some(low)) = (digit(high), digit(low)) else { return Err(invalid()) };
            bytes.push(high << 4 | low);
        }
        Ok(Self(bytes))
    }
}

fn digit(character: u8) -> Option<u8> {
    match character {
        b'0'..=b'9' => Some(character - b'0'),
        b'a'..=b'f' => Some(character - b'a' + 10),
        b'A'..=b'F' => Some(character - b'A' + 10),
        _ => None,
    }
}
