//! Gives callers the responses that JSON has changed, such as `Some(None)`.
//!
//! Before data version 11, a response must be JSON, because the sessions of all servers store the
//! same bytes. But the proposer applies the command itself, so it can keep the original in memory.
//! Nothing here is replicated.

use std::collections::BTreeMap;
use std::sync::Mutex;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::format;
use super::json::{self, Preserve};
use crate::hash::chain;
use crate::lock::lock;

/// The recent responses whose JSON may stand for several values.
#[derive(Default)]
pub(super) struct Originals(Mutex<Recent>);

/// A command and the JSON of its response.
#[derive(Clone, Copy)]
pub(super) struct Exchange<'a> {
    pub(super) position: u64,
    pub(super) command: &'a [u8],
    pub(super) json: &'a [u8],
}

/// What `apply` has returned.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Original {
    /// The value in the default format. Its JSON decodes as another value.
    Kept(Vec<u8>),
    /// The JSON may decode as another value, and the original is not available.
    Lost,
    SameAsJson,
}

#[derive(Default)]
struct Recent {
    by_position: BTreeMap<u64, Entry>,
    bytes: usize,
}

struct Entry {
    /// The hash of the command and the JSON, which a repeated command has, too.
    hash: u64,
    original: Original,
}

impl Originals {
    /// Records the `response` that `apply` has returned in `exchange`.
    pub(super) fn record<T: Serialize + DeserializeOwned>(
        &self,
        exchange: Exchange<'_>,
        response: &T,
    ) {
        if !exchange.has_null() {
            return;
        }

        let original = match json::check(response, exchange.json, Preserve::FloatsAndOptions) {
            Ok(()) => Original::SameAsJson,
            Err(_) => match format::encode(response) {
                Ok(bytes) if bytes.len() <= MAX_RESPONSE_BYTES => Original::Kept(bytes),
                _ => Original::Lost,
            },
        };

        // An unchanged response needs an entry only so that `find` does not take it for the
        // repetition of a changed one.
        let mut recent = lock(&self.0);
        if original != Original::SameAsJson || !recent.by_position.is_empty() {
            recent.insert(exchange.position, Entry { hash: exchange.hash(), original });
        }
    }

    /// Returns what `apply` has returned in `exchange`.
    pub(super) fn find(&self, exchange: Exchange<'_>) -> Original {
        if !exchange.has_null() {
            return Original::SameAsJson;
        }

        let recent = lock(&self.0);
        if let Some(entry) = recent.by_position.get(&exchange.position) {
            return entry.original.clone();
        }

        // A repeated command has its own position, and gets the stored JSON of its first
        // execution. Nothing tells which of the equal commands before it that was.
        let hash = exchange.hash();
        let mut earlier = recent.by_position.range(..exchange.position).map(|(_, entry)| entry);
        if earlier.any(|entry| entry.hash == hash && entry.original != Original::SameAsJson) {
            Original::Lost
        } else {
            Original::SameAsJson
        }
    }
}

impl Exchange<'_> {
    /// Returns whether the response may have changed. JSON writes each changed value as `null`.
    fn has_null(&self) -> bool {
        !format::is_default(self.json) && self.json.windows(4).any(|bytes| bytes == b"null")
    }

    fn hash(&self) -> u64 {
        chain(chain(0, self.command), self.json)
    }
}

impl Recent {
    /// Adds an entry, and drops the oldest ones beyond the limit. A command may run several times,
    /// and its last run counts.
    fn insert(&mut self, position: u64, entry: Entry) {
        self.bytes += entry.bytes();
        if let Some(replaced) = self.by_position.insert(position, entry) {
            self.bytes -= replaced.bytes();
        }

        while self.bytes > MAX_BYTES
            && let Some((_, oldest)) = self.by_position.pop_first()
        {
            self.bytes -= oldest.bytes();
        }
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        match &self.original {
            Original::Kept(bytes) => ENTRY_BYTES + bytes.len(),
            Original::Lost | Original::SameAsJson => ENTRY_BYTES,
        }
    }
}

/// The memory for all entries.
const MAX_BYTES: usize = 16 << 20;
/// A larger original would soon push out those whose callers have not fetched them yet.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// The approximate memory of an entry without its response.
const ENTRY_BYTES: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    fn record<T: Serialize + DeserializeOwned>(
        originals: &Originals,
        position: u64,
        response: &T,
    ) -> Original {
        let json = serde_json::to_vec(response).unwrap();
        let exchange = Exchange { position, command: b"command", json: &json };
        originals.record(exchange, response);
        originals.find(exchange)
    }

    #[test]
    fn large_original_is_reported_as_lost() {
        let response = (Some(()), "x".repeat(MAX_RESPONSE_BYTES));
        assert_eq!(record(&Originals::default(), 1, &response), Original::Lost);
    }

    #[test]
    fn oldest_originals_are_dropped_at_the_limit() {
        let originals = Originals::default();
        let response = (Some(()), "x".repeat(MAX_RESPONSE_BYTES - 100));
        for position in 1..=300 {
            assert!(matches!(record(&originals, position, &response), Original::Kept(_)));
        }

        let recent = lock(&originals.0);
        assert!(recent.bytes <= MAX_BYTES && !recent.by_position.contains_key(&1));
    }
}
