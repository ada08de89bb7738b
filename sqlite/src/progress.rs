//! What this server has applied. The event loop reads it for the queries of other servers, so it is
//! in memory.

use std::collections::VecDeque;

use rusqlite::{Connection, Result};

use crate::position::{self, MAX_REJECTIONS};
use crate::schema;

#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The position of the database.
    pub(crate) applied: u64,
    /// The running hash from each of the last positions on, oldest first.
    hashes: VecDeque<(u64, u64)>,
    /// The last commands that the servers have agreed to reject.
    rejections: VecDeque<u64>,
    /// The command at which this server waits for the others, and the code of its error.
    pub(crate) doubt: Option<(u64, i32)>,
    pub(crate) schema_version: u32,
    pub(crate) has_tables: bool,
}

impl Progress {
    pub(crate) fn load(connection: &Connection) -> Result<Self> {
        let applied = position::get(connection)?.index;
        Ok(Self {
            applied,
            hashes: [(applied, position::hash(connection)?)].into(),
            rejections: position::rejections(connection)?.into(),
            doubt: None,
            schema_version: schema::user_version(connection)?,
            has_tables: schema::has_tables(connection)?,
        })
    }

    /// Records a committed transaction, with the hash after each of its envelopes.
    pub(crate) fn committed(&mut self, applied: u64, hashes: &[(u64, u64)]) {
        self.applied = applied;
        self.doubt.take_if(|(index, _)| *index <= applied);
        for hash in hashes {
            if self.hashes.len() == MAX_HASHES {
                self.hashes.pop_front();
            }
            self.hashes.push_back(*hash);
        }
    }

    pub(crate) fn add_rejection(&mut self, index: u64) {
        if self.rejections.len() >= MAX_REJECTIONS {
            self.rejections.pop_front();
        }
        self.rejections.push_back(index);
    }

    /// Returns the current running hash.
    pub(crate) fn hash(&self) -> u64 {
        self.hashes.back().map_or(0, |(_, hash)| *hash)
    }

    /// Returns the running hash after a position, if this server still knows it.
    pub(crate) fn hash_at(&self, index: u64) -> Option<u64> {
        let later = self.hashes.partition_point(|(at, _)| *at <= index);
        let (_, hash) = self.hashes.get(later.checked_sub(1)?)?;
        (index <= self.applied).then_some(*hash)
    }

    /// Returns whether the servers have agreed to reject an applied command, or `None` if this
    /// server has forgotten that.
    pub(crate) fn was_rejected(&self, index: u64) -> Option<bool> {
        let is_forgotten = self.rejections.len() >= MAX_REJECTIONS && index < self.rejections[0];
        (!is_forgotten).then(|| self.rejections.binary_search(&index).is_ok())
    }

    pub(crate) fn rejections(&self) -> Vec<u64> {
        self.rejections.iter().copied().collect()
    }

    /// Returns whether the tables did not come from a cluster.
    pub(crate) fn is_imported(&self) -> bool {
        self.applied == 0 && self.has_tables
    }
}

/// A server that is more commands behind the others is compared after it has caught up. These
/// hashes need 1 MiB.
const MAX_HASHES: usize = 1 << 16;
