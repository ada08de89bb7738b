//! A simple model of a log for comparison, and a generator of batches.

use bytes::Bytes;
use kontiki::storage::{Base, Entry, HardState, Identity, Recovered, WriteBatch};
use kontiki::{ClusterId, GroupId, LogId};

use crate::pattern;

/// The expected content of a log.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    identity: Option<Identity>,
    base: Base,
    entries: Vec<Entry>,
    hard_state: HardState,
}

/// The content that a store returns.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Contents {
    pub(super) identity: Option<Identity>,
    pub(super) base: Base,
    pub(super) hard_state: HardState,
    pub(super) last: LogId,
    pub(super) terms: Vec<LogId>,
    pub(super) changes: Vec<Entry>,
    pub(super) entries: Vec<Entry>,
}

impl Model {
    pub(super) fn write(&mut self, batch: &WriteBatch) {
        if batch.identity.is_some() {
            self.identity = batch.identity;
        }
        if let Some(base) = &batch.reset_to {
            self.entries.clear();
            self.base = base.clone();
        }
        if let Some(base) = &batch.compact_to {
            self.entries.retain(|entry| entry.log_id().index > base.log_id.index);
            self.base = base.clone();
        }
        if let Some(first) = batch.entries.first() {
            self.entries.retain(|entry| entry.log_id().index < first.log_id().index);
            self.entries.extend(batch.entries.iter().cloned());
        }
        if let Some(hard_state) = batch.hard_state {
            self.hard_state = hard_state;
        }
    }

    pub(super) fn contents(&self) -> Contents {
        let mut terms: Vec<LogId> = Vec::new();
        for entry in &self.entries {
            if terms.last().is_none_or(|run| run.term != entry.log_id().term) {
                terms.push(entry.log_id());
            }
        }
        Contents {
            identity: self.identity,
            base: self.base.clone(),
            hard_state: self.hard_state,
            last: self.last(),
            terms,
            changes: self.entries.iter().filter(|entry| entry.is_change()).cloned().collect(),
            entries: self.entries.clone(),
        }
    }

    pub(super) fn last(&self) -> LogId {
        self.entries.last().map_or(self.base.log_id, Entry::log_id)
    }
}

impl Contents {
    pub(super) fn new(recovered: Recovered, entries: Vec<Entry>) -> Self {
        let Recovered {
            identity,
            base,
            hard_state,
            last,
            terms,
            changes,
            bytes: _,
            dropped_bytes: _,
        } = recovered;
        Self { identity, base, hard_state, last, terms, changes, entries }
    }

    /// Describes the first difference.
    pub(super) fn difference(&self, wanted: &Self) -> String {
        let pairs = [
            ("identity", format!("{:?}", self.identity), format!("{:?}", wanted.identity)),
            ("base", format!("{:?}", self.base), format!("{:?}", wanted.base)),
            ("hard state", format!("{:?}", self.hard_state), format!("{:?}", wanted.hard_state)),
            ("last entry", format!("{:?}", self.last), format!("{:?}", wanted.last)),
            ("starts of terms", format!("{:?}", self.terms), format!("{:?}", wanted.terms)),
            ("membership changes", places(&self.changes), places(&wanted.changes)),
            ("entries", places(&self.entries), places(&wanted.entries)),
        ];

        match pairs.into_iter().find(|(_, found, wanted)| found != wanted) {
            Some((what, found, wanted)) => format!("{what} {found} instead of {wanted}"),
            None => "an entry with a different payload".to_owned(),
        }
    }
}

fn places(entries: &[Entry]) -> String {
    let places: Vec<String> = entries.iter().map(|entry| entry.log_id().to_string()).collect();
    places.join(" ")
}

/// Generates random valid batches.
pub(super) struct BatchGenerator {
    rng: fastrand::Rng,
    term: u64,
    model: Model,
    always_sync: bool,
}

impl BatchGenerator {
    pub(super) fn new(seed: u64) -> Self {
        let rng = fastrand::Rng::with_seed(seed);
        Self { rng, term: 1, model: Model::default(), always_sync: false }
    }

    /// Creates a generator whose batches all request an fsync.
    pub(super) fn always_syncing(seed: u64) -> Self {
        Self { always_sync: true, ..Self::new(seed) }
    }

    /// Continues from the content of a log.
    pub(super) fn continue_from(&mut self, model: Model) {
        self.model = model;
    }

    pub(super) fn number(&mut self, below: usize) -> usize {
        self.rng.usize(..below)
    }

    /// Returns a random batch that is valid after the earlier ones, and applies it to the model.
    pub(super) fn batch(&mut self) -> WriteBatch {
        let base = self.model.base.log_id;
        let last = self.model.last();
        // Unless all batches must be fsynced, two out of three are.
        let sync = self.always_sync || self.rng.u8(..3) > 0;
        let mut batch = WriteBatch { sync, ..WriteBatch::default() };
        if self.model.identity.is_none() {
            batch.identity = Some(identity());
        }

        // Most batches append entries. A few reset the log, compact it, or leave it unchanged.
        match self.rng.u8(..20) {
            0 => {
                let index = last.index + self.rng.u64(..5);
                batch.reset_to = Some(base_at(self.term, index));
            }
            1..=3 if last.index > base.index => {
                let index = self.rng.u64(base.index + 1..=last.index);
                let new_base =
                    self.model.entries.iter().find(|entry| entry.log_id().index == index);
                batch.compact_to = new_base.map(|entry| base_at(entry.log_id().term, index));
            }
            // Write no entries.
            4 => {}
            // This includes 1 to 3 if there is nothing to compact.
            _ => self.append(&mut batch),
        }

        // Add a hard state to each batch without entries, and to half of the others.
        if self.rng.bool() || batch.entries.is_empty() {
            let candidate_id = 3;
            let vote = Some(candidate_id.into());
            let commit_index = last.index;
            batch.hard_state = Some(HardState::new(self.term, vote, commit_index));
        }
        self.model.write(&batch);
        batch
    }

    /// Adds one to five random entries to a batch.
    fn append(&mut self, batch: &mut WriteBatch) {
        let base = self.model.base.log_id;
        let last = self.model.last();
        self.term += self.rng.u64(..2);

        // Sometimes replace the last few entries.
        let max_replaced = (last.index - base.index).min(4);
        let replaced = if self.rng.u8(..4) == 0 { self.rng.u64(..=max_replaced) } else { 0 };
        let first = last.index - replaced + 1;

        // Most entries are small commands. A few are large, or change the membership.
        let count = self.rng.u64(1..6);
        for index in first..first + count {
            let len = if self.rng.u8(..40) == 0 { 6_000 } else { self.rng.usize(..300) };
            let log_id = LogId { term: self.term, index };
            batch.entries.push(match self.rng.u8(..6) {
                0 => change(log_id, len),
                _ => entry(log_id, len),
            });
        }
    }
}

/// Returns a base whose system state contains its position.
fn base_at(term: u64, index: u64) -> Base {
    base(LogId { term, index }, &format!("system state at {term}, {index}"))
}

pub(super) fn identity() -> Identity {
    Identity { cluster: ClusterId::from_random(1, 2), node: 7.into(), group: GroupId(3) }
}

pub(super) fn base(log_id: LogId, system: &str) -> Base {
    Base { log_id, system: Bytes::copy_from_slice(system.as_bytes()) }
}

pub(super) fn entry(log_id: LogId, len: usize) -> Entry {
    Entry::application(log_id, &payload(log_id, len))
}

/// Returns an entry that changes the membership. Its payload is opaque to a store.
pub(super) fn change(log_id: LogId, len: usize) -> Entry {
    Entry::change(log_id, &payload(log_id, len))
}

/// Returns a payload that is unique to the position.
fn payload(log_id: LogId, len: usize) -> Vec<u8> {
    pattern(log_id.term << 32 | log_id.index, len)
}

pub(super) fn at(term: u64, index: u64) -> LogId {
    LogId { term, index }
}

/// Returns a synced batch with entries of one term.
pub(super) fn entries(term: u64, indexes: std::ops::RangeInclusive<u64>) -> WriteBatch {
    let entries = indexes.map(|index| entry(at(term, index), PAYLOAD_LEN)).collect();
    WriteBatch { entries, sync: true, ..WriteBatch::default() }
}

/// The length of each payload that [`entries`] creates.
pub(super) const PAYLOAD_LEN: usize = 20;
