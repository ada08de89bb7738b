//! How far a new cluster begins after the last known entry of the old one.
//!
//! The old cluster may have continued after a backup, or after the log of a surviving server.
//! Clients may have seen its later positions and terms as versions or fencing tokens, so the new
//! cluster must not use them again. `docs/guide/backups.md` states these numbers.

#[cfg(feature = "backup")]
use std::time::Duration;

#[cfg(feature = "backup")]
use super::id::LogId;

/// The minimum number of skipped positions, which is enough for 244 million log entries.
pub(crate) const POSITIONS: u64 = 1_000_000_000_000;
/// The minimum number of skipped terms.
pub(crate) const TERMS: u64 = 1_000_000;

/// Returns where a cluster begins that is created from a backup with the position `backup`.
///
/// The distance grows with the `age` of the backup, faster than the log of a cluster does. A second
/// restore of one file therefore also begins after the cluster of the first restore.
#[cfg(feature = "backup")]
pub(crate) fn after_backup(backup: LogId, age: Duration) -> LogId {
    let millis = age.min(MAX_AGE).as_millis() as u64;
    LogId {
        term: backup.term.saturating_add(TERMS + millis / MILLIS_PER_TERM),
        index: backup.index.saturating_add(POSITIONS + millis * POSITIONS_PER_MILLI),
    }
}

/// Enough for 10,000 log entries per second. Positions stay exact as numbers in JavaScript until
/// the ages of all restored backups add up to about seven years.
#[cfg(feature = "backup")]
const POSITIONS_PER_MILLI: u64 = 10 * super::position::Positions::PER_ENTRY;
#[cfg(feature = "backup")]
const MILLIS_PER_TERM: u64 = 100;
/// Keeps a wrong clock from using up the range of positions.
#[cfg(feature = "backup")]
const MAX_AGE: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
