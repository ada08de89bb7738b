//! A database that syncs. After a power failure, it has any state since its last sync.

use std::sync::Arc;

use kontiki::{LogId, NodeId};
use serde::{Deserialize, Serialize};

use crate::machine::Stored;
use crate::real_database::RealDatabase;

/// What happens to the database of a server while it is down.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum DatabaseFault {
    /// It is deleted.
    Deleted,
    /// The database stays, but the log is lost.
    LogLost,
    /// The newest mark cannot be read at the next start.
    MarkDamaged,
    /// Its disk is not mounted for this many milliseconds.
    NotMounted(u64),
    /// It is replaced by a copy of that of the server with this number.
    OfOtherServer(u64),
    /// It is replaced by an old copy.
    OldCopy,
    /// It is replaced by one that has data, but no position.
    FromBeforeKontiki,
}

/// The disk of a database. Its current state is the last one that was stored.
#[derive(Clone, Debug, Default)]
pub(crate) struct Database {
    synced: Stored,
    unsynced: Vec<Stored>,
    /// The number of these states that the sync in the background includes.
    syncing: usize,
    /// Some earlier synced states, oldest first.
    copies: Vec<Stored>,
    /// Replaces the other fields if the state machine is a user's.
    pub(crate) real: Option<Arc<RealDatabase>>,
}

impl Database {
    pub(crate) fn from_before_kontiki() -> Self {
        let mut database = Self::default();
        database.synced.values.values.insert(UNREPLICATED_KEY, 1);
        database
    }

    pub(crate) fn store(&mut self, state: Stored) {
        if self.unsynced.len() == MAX_STATES {
            // A power failure then has one state fewer to return to.
            self.unsynced.remove(MAX_STATES / 2);
        }
        self.unsynced.push(state);
    }

    /// Returns the position that is durable. A late sync ends only before the next call.
    pub(crate) fn sync(&mut self, is_late: bool) -> LogId {
        let is_late = is_late && self.synced.log_id != LogId::default();
        let count = if is_late { self.syncing } else { self.unsynced.len() };
        self.sync_first(count)
    }

    /// Makes the first `count` unsynced states durable, and returns the durable position.
    fn sync_first(&mut self, count: usize) -> LogId {
        self.syncing = self.unsynced.len() - count;
        if let Some(current) = self.unsynced.drain(..count).next_back() {
            if self.copies.len() == MAX_STATES {
                self.copies.remove(1);
            }
            let previous = std::mem::replace(&mut self.synced, current);
            self.copies.push(previous);
        }
        self.synced.log_id
    }

    pub(crate) fn claim(&mut self, owner: NodeId) -> NodeId {
        if self.current().owner.is_none() {
            self.store(Stored { owner: Some(owner), ..self.current().clone() });
        }
        self.current().owner.unwrap_or(owner)
    }

    /// Returns to one of the states since the last sync. Returns whether commands were lost.
    pub(crate) fn lose_power(&mut self, random: u64) -> bool {
        let before = self.current().log_id;
        let surviving = usize::try_from(random >> 33).unwrap_or(0) % (self.unsynced.len() + 1);
        self.unsynced.truncate(surviving);
        let after = self.sync_first(surviving);
        after < before
    }

    /// Returns an earlier database, which is more often a recent one.
    pub(crate) fn old_copy(&self, random: u64) -> Self {
        // Go back by up to seven copies, and halve that distance up to three times.
        let back = usize::try_from(random >> 61).unwrap_or(0) >> (random % 4);
        let copy = self.copies.iter().rev().nth(back).or_else(|| self.copies.first());
        Self { synced: copy.cloned().unwrap_or_default(), ..Self::default() }
    }

    pub(crate) fn is_from_before_kontiki(&self) -> bool {
        self.current().values.values.contains_key(&UNREPLICATED_KEY)
    }

    pub(crate) fn is_used(&self) -> bool {
        self.current().owner.is_some() || self.real.is_some()
    }

    pub(crate) fn current(&self) -> &Stored {
        self.unsynced.last().unwrap_or(&self.synced)
    }
}

const MAX_STATES: usize = 32;
/// The key that only a database from before kontiki contains.
const UNREPLICATED_KEY: u64 = u64::MAX;
