//! What a node and its log in files do for each other, apart from writes and reads. The log knows
//! the disk, but has neither a clock nor a state from which it could replace entries.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::StorageError;
use crate::runtime::{BoxFuture, Runtime};

/// The background work of a log in files: fsyncs of its watermark, management of its disk space,
/// and scrubbing. The node gets it from [`LogStore::maintenance`](super::LogStore::maintenance),
/// and runs it. The directory stays locked as long as this value exists.
pub struct Maintenance(pub(crate) Arc<dyn Maintain>);

impl fmt::Debug for Maintenance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Maintenance").finish_non_exhaustive()
    }
}

type Task = BoxFuture<'static, Result<(), StorageError>>;

/// The access of one node. If groups share a log, only their catalog runs and scrubs it.
#[async_trait]
pub(crate) trait Maintain: Send + Sync {
    /// Returns the task that fsyncs the watermark and measures the disk, until `stop` is called.
    /// Meanwhile, a write that does not fit waits for space instead of failing.
    fn run(&self, runtime: Arc<dyn Runtime>) -> Task;

    /// Lets all later writes of all groups wait for the fsync of the watermark.
    fn await_watermark(&self);

    fn stop(&self);

    /// Sets the function that wakes this node when it should compact its log.
    fn on_pressure(&self, wake: Arc<dyn Fn() + Send + Sync>);

    /// Replaces the claim of this node. Returns what all claims leave, if the free space is known.
    fn claim(&self, claim: Claim) -> Option<Room>;

    /// Returns the space for the catalog of a `Host`, which includes half of the log's reserve.
    fn catalog_bytes(&self) -> u64;

    /// Returns what the log has allocated in advance, without its reserve.
    fn allocated_bytes(&self) -> u64;

    /// Returns the last measurement of the disk.
    fn free_bytes(&self) -> Option<u64>;

    /// Returns whether the log has work that it does only during a write, which may be empty.
    fn needs_write(&self) -> bool;

    /// Verifies all segments that a start would read.
    async fn scrub(&self, pace: &Pace);

    /// Records the bad segment that a read has found. Returns `false` after other errors.
    fn note_corruption(&self, error: &StorageError) -> bool;

    /// Returns the corruption that was found since the last call.
    fn take_findings(&self) -> Vec<StorageError>;

    /// Returns whether a corrupt segment still exists.
    fn is_corrupt(&self) -> bool;

    /// Returns whether entries of this node prevent the removal of a corrupt segment.
    fn blocks_healing(&self) -> bool;
}

/// The disk space that a node will need.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Claim {
    /// The part of the next snapshot that is not written yet.
    pub(crate) snapshot_bytes: u64,
    /// Entries that are not written yet.
    pub(crate) pending_bytes: u64,
    /// The entries after the newest snapshot, by which the state may grow. Before a segment is
    /// free, all its entries must be in snapshots, or copied.
    pub(crate) unsaved_bytes: u64,
    /// On a leader: the entries that are not committed.
    pub(crate) uncommitted_bytes: u64,
    /// What the node's database can spare on its own volume. Negative if its reserve does not fit.
    pub(crate) database_spare_bytes: Option<i64>,
}

/// The disk space of a log, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Room {
    /// What commands may use, so that the next snapshot, the margin and the reserve of the log
    /// still fit. It is negative if they do not.
    pub(crate) for_commands: i64,
    /// What fits beside the reserve alone.
    pub(crate) total: u64,
    /// The space that stays free for commands in flight, and for the errors of all estimates.
    pub(crate) margin: u64,
    /// What the compaction of all entries would free.
    pub(crate) log_bytes: u64,
    /// Whether the current segment must end before a compaction can free enough.
    pub(crate) needs_new_segment: bool,
    /// The sums of the claims of all groups.
    pub(crate) unsaved_bytes: u64,
    pub(crate) uncommitted_bytes: u64,
    /// The space for the log below which the operator should enlarge the disk.
    pub(crate) recommended: u64,
    /// The number of nodes that share the log.
    pub(crate) nodes: u64,
}

/// Limits the rate of reads in the background.
pub(crate) struct Pace {
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) bytes_per_second: u64,
    pub(crate) is_cancelled: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Pace {
    /// The length of each read.
    pub(crate) const STEP_BYTES: usize = 256 << 10;

    /// Pauses after a read of `bytes`. Returns `false` if the reader must end.
    pub(crate) async fn continues_after(&self, bytes: usize) -> bool {
        let pause = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        self.runtime.timer(self.runtime.now() + pause).await;
        !(self.is_cancelled)()
    }
}
