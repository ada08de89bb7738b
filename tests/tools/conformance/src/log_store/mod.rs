//! Tests for [`LogStore`]: the log, the hard state and the identity.

use std::sync::Arc;

use async_trait::async_trait;
use kontiki::runtime::{BoxFuture, Files};
use kontiki::storage::{LogStore, StorageError};

use super::{CaseResult, Disk, Fixture, Required as _, Violation};

mod basics;
mod crashes;
mod faults;
mod model;

use self::model::Contents;

/// Opens the log store under test.
///
/// Each fixture represents one storage location, which is empty at first.
#[async_trait]
pub trait LogStoreFixture: Fixture {
    /// Opens the store with its current content. Earlier stores and their readers were dropped,
    /// except in the test that opens two stores at the same time.
    async fn open(&self) -> Result<Box<dyn LogStore>, StorageError>;

    /// Simulates a crash, which may lose any data that was not synced. All stores were dropped.
    async fn crash(&self);

    /// Returns the simulated disk, if the store uses its [`Files`]. The tests then also inject
    /// crashes at every operation, failed operations and damaged data. Defaults to `None`.
    fn disk(&self) -> Option<Disk> {
        None
    }
}

suite! {
    ($)
    /// Creates a test for each requirement of [`LogStore`](kontiki::storage::LogStore). Takes an
    /// expression that returns a [`LogStoreFixture`](crate::LogStoreFixture).
    log_store_tests, log_store, LogStoreFixture;

    basics {
        /// A new store is empty.
        new_store_is_empty,
        /// The identity, the hard state, the base and the entries are recovered when the store is
        /// opened again.
        all_data_is_recovered,
        /// Entries of any length are returned unchanged.
        entries_are_preserved_exactly,
        /// The store recovers the last hard state, even if no entries were written.
        last_hard_state_is_recovered,
        /// The identity is kept across writes and resets.
        identity_is_kept,
        /// New entries replace the entry at their index and all entries after it.
        entries_replace_the_tail,
        /// Compaction removes the entries up to an index, keeps all later ones, and stores the base
        /// with its system state.
        compaction_removes_older_entries,
        /// A reset removes all entries. The log continues after the new base, whatever its index.
        reset_starts_a_new_log,
        /// The fields of a batch take effect in order: reset, compaction, entries.
        batch_fields_apply_in_order,
        /// `recover` returns the entries that change the membership, in order.
        membership_changes_are_reported,
        /// `recover` returns the first entry of each term after the base, in order.
        term_starts_are_reported,
        /// A read returns at least one entry, no more than fit the limit, and none outside the
        /// range.
        read_respects_its_limits,
        /// A reader returns entries written after it was created, and works during writes.
        reader_sees_later_writes,
        /// Reading compacted entries fails with the first index that is available.
        reading_compacted_entries_fails,
        /// A batch can contain 10,000 entries, or 8 MiB.
        large_batches_are_accepted,
        /// A batch that leaves a gap or restores compacted entries is rejected and has no effect.
        invalid_batch_is_rejected,
        /// A log cannot have two writers: the second `open` fails, or the first store can no longer
        /// write.
        only_one_opener_can_write,
    }
    crashes {
        /// A batch written with `sync` survives a crash, and so do all earlier batches.
        synced_batches_survive_a_crash,
        /// After a crash, the log contains the first batches, each of them complete.
        crash_leaves_whole_batches,
        /// A crash at any disk operation loses no synced batch and leaves no partial one.
        crash_at_any_step_keeps_synced_batches,
        /// A crash while the store recovers from another crash loses nothing more.
        crash_during_recovery_is_harmless,
    }
    faults {
        /// If a disk operation fails, the write fails or takes effect, and acknowledged batches
        /// remain.
        disk_failure_keeps_acknowledged_batches,
        /// After the first failed write, all later writes fail.
        failed_write_is_final,
        /// A write whose future is dropped takes effect completely or not at all.
        cancelled_write_is_atomic,
        /// A read does not wait for a write.
        reads_do_not_wait_for_writes,
        /// A flipped bit is detected or harmless. Only the last batch may be treated as incomplete.
        flipped_bits_are_detected,
        /// A log that is truncated or lacks a file is rejected, or returns only data that was
        /// written.
        truncated_log_returns_only_written_data,
    }
}

async fn execute(
    _: Arc<dyn LogStoreFixture>,
    case: impl Future<Output = CaseResult> + Send,
) -> CaseResult {
    case.await
}

/// Opens a store on [`Files`].
type Open = dyn Fn(Arc<dyn Files>) -> BoxFuture<'static, Opened> + Send + Sync;

type Opened = Result<Box<dyn LogStore>, StorageError>;

/// A fixture for a log store that uses [`Files`]. It runs the store on a simulated disk.
///
/// ```
/// use kontiki::storage::{FileLogStore, FileStoreConfig, LogStore};
/// use kontiki_conformance::LogOnDisk;
///
/// fn fixture() -> LogOnDisk {
///     LogOnDisk::new(|files| Box::pin(async move {
///         let mut config = FileStoreConfig::default();
///         config.segment_bytes = 4096;
///         let store = FileLogStore::open(files, config).await?;
///         Ok(Box::new(store) as Box<dyn LogStore>)
///     }))
/// }
///
/// kontiki_conformance::log_store_tests!(fixture());
/// ```
pub struct LogOnDisk {
    disk: Disk,
    open: Box<Open>,
}

impl LogOnDisk {
    /// Creates a fixture with an empty disk. `open` opens the store.
    pub fn new(
        open: impl Fn(Arc<dyn Files>) -> BoxFuture<'static, Result<Box<dyn LogStore>, StorageError>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self { disk: Disk::new(), open: Box::new(open) }
    }
}

impl std::fmt::Debug for LogOnDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogOnDisk").field("disk", &self.disk).finish_non_exhaustive()
    }
}

impl Fixture for LogOnDisk {}

#[async_trait]
impl LogStoreFixture for LogOnDisk {
    async fn open(&self) -> Result<Box<dyn LogStore>, StorageError> {
        (self.open)(self.disk.files()).await
    }

    async fn crash(&self) {
        self.disk.crash();
    }

    fn disk(&self) -> Option<Disk> {
        Some(self.disk.clone())
    }
}

/// Opens the store and reads all its content.
async fn open_and_read(
    fixture: &dyn LogStoreFixture,
) -> Result<(Box<dyn LogStore>, Contents), Violation> {
    let opened = try_open_and_read(fixture).await;
    opened.required("opening and reading the store")
}

async fn try_open_and_read(
    fixture: &dyn LogStoreFixture,
) -> Result<(Box<dyn LogStore>, Contents), StorageError> {
    let mut store = fixture.open().await?;
    let recovered = store.recover().await?;

    let reader = store.reader();
    let mut entries = Vec::new();
    let mut next = recovered.base.log_id.index.saturating_add(1);
    let end = recovered.last.index.saturating_add(1);
    while next < end {
        let read = reader.read(next..end, 2_000).await?;
        let is_contiguous = read.first().is_some_and(|first| first.log_id().index == next);
        next += read.len() as u64;
        entries.extend(read);
        if !is_contiguous {
            // The comparison will report the gap. Continuing might never end.
            break;
        }
    }
    Ok((store, Contents::new(recovered, entries)))
}

/// Opens the store and compares its content with the model.
async fn open_and_verify(
    fixture: &dyn LogStoreFixture,
    wanted: &model::Model,
    when: &str,
) -> Result<Box<dyn LogStore>, Violation> {
    let (store, found) = open_and_read(fixture).await?;
    let wanted = wanted.contents();
    ensure!(found == wanted, "{when}, the store has {}", found.difference(&wanted));
    Ok(store)
}
