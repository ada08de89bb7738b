//! Tests for [`SnapshotStore`].

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::AsyncWriteExt as _;
use kontiki::LogId;
use kontiki::runtime::{BoxFuture, Files};
use kontiki::storage::{SnapshotMeta, SnapshotSink, SnapshotStore, StorageError};

use super::{CaseResult, Disk, Fixture, Required as _, Violation, pattern};

mod basics;
mod faults;

/// Opens the snapshot store under test.
///
/// Each fixture represents one storage location, which is empty at first.
#[async_trait]
pub trait SnapshotStoreFixture: Fixture {
    /// Opens the store with its current content. Earlier stores were dropped.
    async fn open(&self) -> Result<Arc<dyn SnapshotStore>, StorageError>;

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
    /// Creates a test for each requirement of [`SnapshotStore`](kontiki::storage::SnapshotStore).
    /// Takes an expression that returns a [`SnapshotStoreFixture`](crate::SnapshotStoreFixture).
    snapshot_store_tests, snapshot_store, SnapshotStoreFixture;

    basics {
        /// A new store is empty.
        new_store_is_empty,
        /// A committed snapshot is listed with its real size, also after a restart and after a
        /// crash.
        committed_snapshot_is_durable,
        /// Snapshots of any length are returned unchanged, however the data was split into writes.
        data_is_preserved_exactly,
        /// A snapshot is not visible before it is committed.
        uncommitted_snapshot_is_invisible,
        /// A snapshot that is dropped before its commit has no effect.
        dropped_snapshot_is_discarded,
        /// A crash discards an unfinished snapshot, and it can be written again.
        crash_discards_unfinished_snapshots,
        /// Snapshots are listed by term and index, newest first.
        newest_snapshot_is_listed_first,
        /// A commit replaces an earlier snapshot with the same log id, which remains available
        /// until then.
        commit_replaces_same_log_id,
        /// Two snapshots can be written at the same time, even with the same log id.
        concurrent_snapshots_are_isolated,
        /// A snapshot can be read from any offset.
        reading_starts_at_any_offset,
        /// If a sink can read back, it returns what was written so far, from any offset. The
        /// snapshot stays invisible, and can be continued and committed.
        reading_back_has_no_effect,
        /// Several readers can read a snapshot at the same time.
        concurrent_readers_are_supported,
        /// A reader continues to work if its snapshot is removed or replaced.
        reader_outlives_its_snapshot,
        /// A removed snapshot does not reappear, and removing it again succeeds.
        removed_snapshot_does_not_reappear,
        /// `remove_older` removes all snapshots older than the given log id.
        older_snapshots_are_removed,
        /// Opening a snapshot that does not exist fails.
        opening_missing_snapshot_fails,
    }
    faults {
        /// After a crash at any disk operation, all committed snapshots exist, and no incomplete
        /// one.
        crash_at_any_step_leaves_whole_snapshots,
        /// If a disk operation fails, committed snapshots remain, and a commit that succeeds is
        /// durable.
        disk_failure_keeps_committed_snapshots,
        /// Reading a damaged snapshot fails and never returns wrong data.
        damage_is_detected,
        /// The data of uncommitted snapshots is deleted from the disk.
        uncommitted_data_is_deleted,
    }
}

async fn execute(
    _: Arc<dyn SnapshotStoreFixture>,
    case: impl Future<Output = CaseResult> + Send,
) -> CaseResult {
    case.await
}

/// Opens a store on [`Files`].
type Open = dyn Fn(Arc<dyn Files>) -> BoxFuture<'static, Opened> + Send + Sync;

type Opened = Result<Arc<dyn SnapshotStore>, StorageError>;

/// A fixture for a snapshot store that uses [`Files`]. It runs the store on a simulated disk.
///
/// ```
/// use std::sync::Arc;
///
/// use kontiki::storage::{FileSnapshotStore, SnapshotStore};
/// use kontiki_conformance::SnapshotsOnDisk;
///
/// fn fixture() -> SnapshotsOnDisk {
///     SnapshotsOnDisk::new(|files| Box::pin(async move {
///         Ok(Arc::new(FileSnapshotStore::open(files).await?) as Arc<dyn SnapshotStore>)
///     }))
/// }
///
/// kontiki_conformance::snapshot_store_tests!(fixture());
/// ```
pub struct SnapshotsOnDisk {
    disk: Disk,
    open: Box<Open>,
}

impl SnapshotsOnDisk {
    /// Creates a fixture with an empty disk. `open` opens the store.
    pub fn new(
        open: impl Fn(
            Arc<dyn Files>,
        ) -> BoxFuture<'static, Result<Arc<dyn SnapshotStore>, StorageError>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self { disk: Disk::new(), open: Box::new(open) }
    }
}

impl std::fmt::Debug for SnapshotsOnDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotsOnDisk").field("disk", &self.disk).finish_non_exhaustive()
    }
}

impl Fixture for SnapshotsOnDisk {}

#[async_trait]
impl SnapshotStoreFixture for SnapshotsOnDisk {
    async fn open(&self) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        (self.open)(self.disk.files()).await
    }

    async fn crash(&self) {
        self.disk.crash();
    }

    fn disk(&self) -> Option<Disk> {
        Some(self.disk.clone())
    }
}

/// Returns the metadata of a new snapshot. Its size is only a hint, and intentionally wrong.
fn meta(term: u64, index: u64) -> SnapshotMeta {
    let system = Bytes::from(format!("membership at {term}, {index}"));
    SnapshotMeta { log_id: LogId { term, index }, system, size_bytes: 17 }
}

async fn begin(
    store: &dyn SnapshotStore,
    meta: SnapshotMeta,
    bytes: &[u8],
) -> Result<Box<dyn SnapshotSink>, Violation> {
    let mut sink = store.create(meta).await.required("creating a snapshot")?;
    sink.write_all(bytes).await.required("writing a snapshot")?;
    Ok(sink)
}

async fn commit(
    store: &dyn SnapshotStore,
    meta: SnapshotMeta,
    bytes: &[u8],
) -> Result<SnapshotMeta, Violation> {
    let sink = begin(store, meta.clone(), bytes).await?;
    let committed = sink.commit().await.required("committing a snapshot")?;
    let wanted = SnapshotMeta { size_bytes: bytes.len() as u64, ..meta };
    ensure!(committed == wanted, "`commit` of {} bytes returned {committed:?}", bytes.len());
    Ok(committed)
}

async fn list(store: &dyn SnapshotStore) -> Result<Vec<SnapshotMeta>, Violation> {
    store.list().await.required("listing snapshots")
}

async fn read(
    store: &dyn SnapshotStore,
    meta: &SnapshotMeta,
    from: u64,
) -> Result<Vec<u8>, Violation> {
    let mut reader = store.open(meta, from).await.required("opening a snapshot")?;
    let mut bytes = Vec::new();
    crate::read_all(&mut reader, &mut bytes).await.required("reading a snapshot")?;
    Ok(bytes)
}
