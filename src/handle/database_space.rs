//! Lets a state machine with a database reserve disk space for its growth.

use super::Raft;
use crate::common::lock::lock;

/// The disk space of a state machine's database; see [`Raft::set_database_space`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "applications build it by literal")]
pub struct DatabaseSpace {
    /// The available space of the volume that holds the database. The log may be on another one.
    pub available_bytes: u64,
    /// The part of that space that must stay free. It must cover the commands that are in flight
    /// when the disk becomes full, and a later command that deletes data.
    pub reserved_bytes: u64,
}

impl Raft {
    /// Reports the disk space of this server's database, so that commands get
    /// [`StorageFull`](crate::ProposeError::StorageFull) before the database fills its disk. The
    /// operator can then still [delete data](Self::allow_cleanup).
    ///
    /// A follower also rejects a snapshot of the leader that is larger than the available space,
    /// instead of failing to load it. It then stays behind, and reports a full disk.
    ///
    /// `kontiki-sqlite` calls this method. With [your own database](crate::guide::own_database),
    /// call it after each `apply`, and about once per second. If the file keeps its size after a
    /// deletion, deduct its free pages from the reserve, or the disk would stay full.
    pub fn set_database_space(&self, space: DatabaseSpace) {
        let signed = |bytes: u64| bytes.min(MAX_BYTES).cast_signed();
        let spare_bytes = signed(space.available_bytes) - signed(space.reserved_bytes);
        *lock(&self.shared().database_spare_bytes) = Some(spare_bytes);

        self.shared().reception.set_database_volume(space.available_bytes);
    }
}

/// Larger than any volume, and small enough for sums.
const MAX_BYTES: u64 = 1 << 60;
