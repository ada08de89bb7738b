//! The map of the store.

use kontiki_examples::store::{Hex, Map, Stored};
use serde::{Deserialize, Serialize};

/// A map that shares its data with its clones. Commands wait while the state is cloned for a
/// snapshot, and with this map, that takes no time, however many keys it has.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(transparent)]
pub(crate) struct PersistentMap(imbl::OrdMap<Hex, Stored>);

impl Map for PersistentMap {
    fn get(&self, key: &Hex) -> Option<&Stored> {
        self.0.get(key)
    }

    fn insert(&mut self, key: Hex, value: Stored) {
        self.0.insert(key, value);
    }

    fn remove(&mut self, key: &Hex) -> Option<Stored> {
        self.0.remove(key)
    }

    fn keys_from(&self, first: Hex) -> impl Iterator<Item = &Hex> {
        self.0.range(first..).map(|(key, _)| key)
    }
}
