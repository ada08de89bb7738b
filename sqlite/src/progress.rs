//! An in-memory summary of what this server has applied. The node's event loop responds to peer
//! queries from this summary, because it must not block on the database.

use std::collections::VecDeque;

use rusqlite::{Connection, Result};

use crate::function_set::FunctionSet;
use crate::history::History;
use crate::position::{self, MAX_REJECTIONS};
use crate::schema;

#[derive(Debug, Default)]
pub(crate) struct ApplyProgress {
    /// The log index up to which the database has applied commands.
    pub(crate) applied: u64,
    /// The running hash after each recent envelope, oldest first. Each value is valid until the
    /// index of the next one.
    hashes: VecDeque<IndexedHash>,
    /// The log indexes of the most recent commands that were rejected because a quorum had the same
    /// ambiguous error, in ascending order.
    rejections: VecDeque<u64>,
    /// The command whose ambiguous error blocks this server until its peers report their outcomes.
    pub(crate) blocked_command: Option<BlockedCommand>,
    pub(crate) schema_version: u32,
    pub(crate) has_tables: bool,
    pub(crate) history: History,
    /// The number and the error of a migration of this release that has failed without an entry in
    /// the history: before data version 8, or because it cannot be proposed.
    pub(crate) unrecorded_failure: Option<(u32, String)>,
    /// The functions of this release.
    pub(crate) own_functions: FunctionSet,
}

/// The running hash after the command at a log index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexedHash {
    pub(crate) index: u64,
    pub(crate) hash: u64,
}

/// A command that has failed with an ambiguous error, and waits for the outcomes of the peers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockedCommand {
    pub(crate) index: u64,
    /// The error code, which the servers compare.
    pub(crate) code: i32,
}

/// Whether a command was rejected because a quorum had the same ambiguous error.
#[derive(Clone, Copy, Debug)]
pub(crate) enum QuorumRejection {
    /// The command was accepted, or rejected for a deterministic error.
    Absent,
    /// The command is older than the oldest rejection that this server remembers.
    Forgotten,
    Recorded,
}

impl ApplyProgress {
    /// The connection must have all functions of the release.
    pub(crate) fn load(connection: &Connection) -> Result<Self> {
        let applied = position::get(connection)?.index;
        Ok(Self {
            applied,
            hashes: [IndexedHash { index: applied, hash: position::hash(connection)? }].into(),
            rejections: position::rejections(connection)?.into(),
            blocked_command: None,
            schema_version: schema::user_version(connection)?,
            has_tables: schema::has_tables(connection)?,
            history: History::load(connection)?,
            unrecorded_failure: None,
            own_functions: FunctionSet::of(connection)?,
        })
    }

    /// Records a committed transaction, with the hash after each of its envelopes.
    pub(crate) fn record_commit(&mut self, applied: u64, hashes: &[IndexedHash]) {
        self.applied = applied;
        self.blocked_command.take_if(|blocked| blocked.index <= applied);
        for hash in hashes {
            if self.hashes.len() == MAX_HASHES {
                self.hashes.pop_front();
            }
            self.hashes.push_back(*hash);
        }
    }

    pub(crate) fn add_rejection(&mut self, index: u64) {
        if self.has_max_rejections() {
            self.rejections.pop_front();
        }
        self.rejections.push_back(index);
    }

    /// Returns the current running hash.
    pub(crate) fn hash(&self) -> u64 {
        self.hashes.back().map_or(0, |last| last.hash)
    }

    /// Returns the running hash after a position, if this server still knows it.
    pub(crate) fn hash_at(&self, index: u64) -> Option<u64> {
        let later = self.hashes.partition_point(|entry| entry.index <= index);
        let IndexedHash { hash, .. } = self.hashes.get(later.checked_sub(1)?)?;
        (index <= self.applied).then_some(*hash)
    }

    /// Looks up whether a quorum has rejected the already processed command at `index`.
    pub(crate) fn quorum_rejection(&self, index: u64) -> QuorumRejection {
        // An index before the oldest record may have been evicted. Reporting that command as not
        // rejected would make a lagging peer conclude that its own error is local.
        if self.has_max_rejections() && index < self.rejections[0] {
            return QuorumRejection::Forgotten;
        }
        match self.rejections.binary_search(&index) {
            Ok(_) => QuorumRejection::Recorded,
            Err(_) => QuorumRejection::Absent,
        }
    }

    pub(crate) fn has_max_rejections(&self) -> bool {
        self.rejections.len() >= MAX_REJECTIONS
    }

    pub(crate) fn rejections(&self) -> Vec<u64> {
        self.rejections.iter().copied().collect()
    }

    pub(crate) fn usable_functions(&self) -> &FunctionSet {
        self.history.functions.as_ref().unwrap_or(&self.own_functions)
    }

    /// Returns the functions of this release that commands may not use yet.
    pub(crate) fn hidden_functions(&self) -> FunctionSet {
        self.own_functions.without(self.usable_functions())
    }

    /// Returns the functions that commands may use, but that this release lacks.
    pub(crate) fn missing_functions(&self) -> FunctionSet {
        self.usable_functions().without(&self.own_functions)
    }

    pub(crate) fn restrict_functions(&self, connection: &Connection) -> Result<()> {
        self.own_functions.restrict(connection, self.usable_functions())
    }

    /// Returns whether the file has tables although it has never applied a command. Such content
    /// comes from the user, not from a cluster.
    pub(crate) fn is_imported(&self) -> bool {
        self.applied == 0 && self.has_tables
    }
}

/// The number of running hashes that are kept (1 MiB). A peer that lags by more commands is
/// compared only after it has caught up.
const MAX_HASHES: usize = 1 << 16;
