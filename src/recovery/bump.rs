//! Lets a new cluster skip the positions and terms that the old one may have used.
//!
//! No new format is needed. A restore begins its log at a later position. A recovery must keep the
//! positions of its stored commands, so it appends empty entries, which take the skipped ones.

use super::{RecoveryError, StoppedServer};
use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::storage::{Entry, EntryKind};

/// The number of positions and terms that a restore or a recovery skips. The default skips none.
///
/// A new cluster continues after the last entry that it has, so it uses the positions and terms of
/// lost commands again. An external system that has seen them as fencing tokens or versions would
/// reject the new ones. [The guide](crate::guide::tasks::restore#fencing-tokens) explains how to
/// choose the numbers.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[doc(alias("bump-revision", "fencing"))]
pub struct Bump {
    pub(super) positions: u64,
    pub(super) terms: u64,
}

impl Bump {
    /// Skips at least so many positions and terms.
    ///
    /// # Errors
    ///
    /// Returns [`RecoveryError::BumpTooLarge`] for more than 2⁴⁸ positions.
    pub fn new(positions: u64, terms: u32) -> Result<Self, RecoveryError> {
        if positions > MAX_POSITIONS {
            return Err(RecoveryError::BumpTooLarge { max_positions: MAX_POSITIONS });
        }
        Ok(Self { positions, terms: terms.into() })
    }
}

impl StoppedServer {
    /// Lets [`recover`](Self::recover) skip positions and terms after the last stored entry. The
    /// stored commands keep theirs. The log grows by about 20 bytes for every 4,096 positions.
    ///
    /// # Errors
    ///
    /// Returns [`RecoveryError::BumpTooLarge`] for more than 2³² positions, or for more than 2²⁰ if
    /// the cluster still uses version 1 of kontiki's data.
    pub fn bump(&mut self, bump: Bump) -> Result<(), RecoveryError> {
        let end = self.positions().of(EntryIndex(self.recovered.last.index + MAX_EMPTY_ENTRIES));
        let max_positions = end - self.last().index;
        if bump.positions > max_positions {
            return Err(RecoveryError::BumpTooLarge { max_positions });
        }
        self.bump = bump;
        Ok(())
    }

    /// Returns the entries that take the skipped positions.
    pub(super) fn empty_entries(&self, term: u64) -> Vec<Entry> {
        if self.bump.positions == 0 {
            return Vec::new();
        }

        let last = self.positions().entry(self.last().index + self.bump.positions);
        let empty = |index| Entry {
            kind: EntryKind::Empty,
            ..Entry::application(LogId { term, index }, &[])
        };
        (self.recovered.last.index + 1..=last.0 + MARKER_ENTRIES).map(empty).collect()
    }
}

/// With this limit, positions stay exact as numbers in JavaScript, even after 30 restores.
const MAX_POSITIONS: u64 = 1 << 48;
/// The empty entries are written at once, so that an interrupted recovery changes nothing.
const MAX_EMPTY_ENTRIES: u64 = 1 << 20;
/// Nodes recognize a skip by two empty entries of one term, and then end older subscriptions. These
/// entries follow the skipped positions, so that a node also sees them after a snapshot in between.
const MARKER_ENTRIES: u64 = 2;
