//! A state that is generic over its map and its values.

use std::collections::BTreeMap;
use std::ops::Range;

use kontiki::{LogId, Node, ProposeError, State};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::values::Sample;

/// A replicated map from numbers to values.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Table<M>(M);

/// A change to a [`Table`].
#[derive(Deserialize, Serialize)]
pub(super) enum Command<V> {
    /// Creates a sample value for each of these keys.
    Fill(Range<u64>),
    /// Sets the value of a key.
    Put(u64, V),
}

impl<M: Map> State for Table<M> {
    type Command = Command<M::Value>;
    type Response = ();

    fn apply(&mut self, _: LogId, command: Self::Command) {
        match command {
            Command::Fill(keys) => {
                for key in keys {
                    self.0.put(key, M::Value::sample(key));
                }
            }
            Command::Put(key, value) => self.0.put(key, value),
        }
    }
}

/// Creates the keys below `entries`.
pub(super) async fn fill<M: Map>(node: &Node<Table<M>>, entries: u64) -> Result<(), ProposeError> {
    for from in (0..entries).step_by(ENTRIES_PER_FILL as usize) {
        let to = entries.min(from + ENTRIES_PER_FILL);
        node.propose(&Command::Fill(from..to)).await?;
    }
    Ok(())
}

/// The collection in a [`Table`].
pub(super) trait Map:
    Clone + Default + DeserializeOwned + Send + Serialize + Sync + 'static
{
    type Value: Sample;

    /// Sets the value of a key.
    fn put(&mut self, key: u64, value: Self::Value);
}

impl<V: Sample> Map for BTreeMap<u64, V> {
    type Value = V;

    fn put(&mut self, key: u64, value: V) {
        self.insert(key, value);
    }
}

/// A hash map.
#[expect(clippy::disallowed_types, reason = "applications use it, and no result needs its order")]
pub(super) type Unordered<V> = std::collections::HashMap<u64, V>;

impl<V: Sample> Map for Unordered<V> {
    type Value = V;

    fn put(&mut self, key: u64, value: V) {
        self.insert(key, value);
    }
}

const ENTRIES_PER_FILL: u64 = 10_000;
