//! Defective log stores.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use kontiki::runtime::{FileId, FileOp, Files, OpenMode};
use kontiki::storage::{
    Entry, FileLogStore, FileStoreConfig, HardState, Identity, LogReader, LogStore, MemoryLogStore,
    Recovered, StorageError, WriteBatch,
};
use kontiki::{ClusterId, GroupId};
use kontiki_conformance::log_store::CASES;
use kontiki_conformance::{Fixture, LogOnDisk, LogStoreFixture};

use super::{assert_fails, assert_only_fails};

/// A disk that omits operations or errors.
#[derive(Debug)]
pub(super) struct FaultyDisk {
    pub(super) files: Arc<dyn Files>,
    pub(super) fault: DiskFault,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum DiskFault {
    IgnoresErrors,
    SkipsDataSync,
    SkipsDirSync,
}

#[async_trait]
impl Files for FaultyDisk {
    async fn lock(&self) -> io::Result<()> {
        self.files.lock().await
    }

    async fn list(&self) -> io::Result<Vec<(String, u64)>> {
        self.files.list().await
    }

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<FileId> {
        self.files.open(name, mode).await
    }

    async fn run(&self, mut ops: Vec<FileOp>) -> io::Result<()> {
        match self.fault {
            DiskFault::IgnoresErrors => {
                let _ = self.files.run(ops).await;
                return Ok(());
            }
            DiskFault::SkipsDataSync => ops.retain(|op| !matches!(op, FileOp::SyncData { .. })),
            DiskFault::SkipsDirSync => ops.retain(|op| !matches!(op, FileOp::SyncDir)),
        }
        self.files.run(ops).await
    }

    async fn read(&self, file: FileId, at: u64, len: usize) -> io::Result<Bytes> {
        self.files.read(file, at, len).await
    }

    fn close(&self, file: FileId) {
        self.files.close(file);
    }

    fn random(&self) -> u64 {
        self.files.random()
    }
}

/// Returns a fixture for the log in files, with a faulty disk or a wrapper around the store.
fn on_disk(
    fault: Option<DiskFault>,
    change: fn(FileLogStore) -> Box<dyn LogStore>,
) -> Arc<dyn LogStoreFixture> {
    Arc::new(LogOnDisk::new(move |files| {
        Box::pin(async move {
            let files = match fault {
                Some(fault) => Arc::new(FaultyDisk { files, fault }),
                None => files,
            };
            let mut config = FileStoreConfig::default();
            config.segment_bytes = 4_096;
            Ok(change(FileLogStore::open(files, config).await?))
        })
    }))
}

#[test]
fn store_without_data_sync_fails() {
    assert_fails(
        CASES,
        || on_disk(Some(DiskFault::SkipsDataSync), |store| Box::new(store)),
        &[
            ("synced_batches_survive_a_crash", ""),
            ("crash_leaves_whole_batches", ""),
            ("crash_at_any_step_keeps_synced_batches", "acknowledged batches are lost"),
            ("reads_do_not_wait_for_writes", "completed before its sync"),
        ],
    );
}

#[test]
fn store_without_directory_sync_fails() {
    assert_fails(
        CASES,
        || on_disk(Some(DiskFault::SkipsDirSync), |store| Box::new(store)),
        &[("crash_at_any_step_keeps_synced_batches", "")],
    );
}

#[test]
fn store_that_ignores_errors_fails() {
    assert_fails(
        CASES,
        || on_disk(Some(DiskFault::IgnoresErrors), |store| Box::new(store)),
        &[
            ("disk_failure_keeps_acknowledged_batches", ""),
            ("failed_write_is_final", "no write reported"),
        ],
    );
}

/// Changes the behaviour of a store. By default, nothing changes.
trait Defect: Send + 'static {
    fn recovered(recovered: &mut Recovered) {
        let _ = recovered;
    }

    /// Returns the batches to write instead of `batch`.
    fn batches(batch: WriteBatch) -> Vec<WriteBatch> {
        vec![batch]
    }

    fn limit(max_bytes: u64) -> u64 {
        max_bytes
    }

    fn read(read: Result<Vec<Entry>, StorageError>) -> Result<Vec<Entry>, StorageError> {
        read
    }
}

struct DefectiveStore<D, S>(S, std::marker::PhantomData<fn() -> D>);

struct DefectiveReader<D>(Arc<dyn LogReader>, std::marker::PhantomData<fn() -> D>);

#[async_trait]
impl<D: Defect, S: LogStore> LogStore for DefectiveStore<D, S> {
    async fn recover(&mut self) -> Result<Recovered, StorageError> {
        let mut recovered = self.0.recover().await?;
        D::recovered(&mut recovered);
        Ok(recovered)
    }

    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        for batch in D::batches(batch) {
            self.0.write(batch).await?;
        }
        Ok(())
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::new(DefectiveReader::<D>(self.0.reader(), std::marker::PhantomData))
    }
}

#[async_trait]
impl<D: Defect> LogReader for DefectiveReader<D> {
    async fn read(&self, indexes: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        D::read(self.0.read(indexes, D::limit(max_bytes)).await)
    }
}

fn with_defect<D: Defect>(store: FileLogStore) -> Box<dyn LogStore> {
    Box::new(DefectiveStore::<D, _>(store, std::marker::PhantomData))
}

#[test]
fn store_that_splits_batches_fails() {
    struct SplitsBatches;
    impl Defect for SplitsBatches {
        fn batches(batch: WriteBatch) -> Vec<WriteBatch> {
            let hard_state = WriteBatch {
                hard_state: batch.hard_state,
                sync: batch.sync,
                ..WriteBatch::default()
            };
            vec![WriteBatch { hard_state: None, ..batch }, hard_state]
        }
    }
    assert_only_fails(
        CASES,
        || on_disk(None, with_defect::<SplitsBatches>),
        &[
            "crash_at_any_step_keeps_synced_batches",
            "crash_during_recovery_is_harmless",
            "disk_failure_keeps_acknowledged_batches",
        ],
    );
}

#[test]
fn store_that_forgets_changes_fails() {
    struct ForgetsChanges;
    impl Defect for ForgetsChanges {
        fn recovered(recovered: &mut Recovered) {
            recovered.changes.truncate(1);
        }
    }
    assert_fails(
        CASES,
        || on_disk(None, with_defect::<ForgetsChanges>),
        &[("membership_changes_are_reported", "membership changes")],
    );
}

#[test]
fn store_that_reports_terms_late_fails() {
    struct ReportsTermsLate;
    impl Defect for ReportsTermsLate {
        fn recovered(recovered: &mut Recovered) {
            recovered.terms.iter_mut().for_each(|run| run.index += 1);
        }
    }
    assert_fails(
        CASES,
        || on_disk(None, with_defect::<ReportsTermsLate>),
        &[("term_starts_are_reported", "starts of terms")],
    );
}

#[test]
fn store_that_forgets_the_vote_fails() {
    struct ForgetsVote;
    impl Defect for ForgetsVote {
        fn recovered(recovered: &mut Recovered) {
            let (term, commit) = (recovered.hard_state.term(), recovered.hard_state.commit());
            recovered.hard_state = HardState::new(term, None, commit);
        }
    }
    assert_fails(
        CASES,
        || on_disk(None, with_defect::<ForgetsVote>),
        &[("last_hard_state_is_recovered", "hard state")],
    );
}

#[test]
fn store_that_invents_an_identity_fails() {
    struct InventsIdentity;
    impl Defect for InventsIdentity {
        fn recovered(recovered: &mut Recovered) {
            let ours = Identity { cluster: ClusterId::NIL, node: 1.into(), group: GroupId(0) };
            recovered.identity.get_or_insert(ours);
        }
    }
    assert_fails(
        CASES,
        || on_disk(None, with_defect::<InventsIdentity>),
        &[("new_store_is_empty", "identity")],
    );
}

#[test]
fn store_that_compacts_before_reset_fails() {
    struct CompactsBeforeReset;
    impl Defect for CompactsBeforeReset {
        fn batches(batch: WriteBatch) -> Vec<WriteBatch> {
            // The reset discards an earlier compaction.
            let compact_to = batch.compact_to.clone().filter(|_| batch.reset_to.is_none());
            vec![WriteBatch { compact_to, ..batch }]
        }
    }
    assert_only_fails(
        CASES,
        || on_disk(None, with_defect::<CompactsBeforeReset>),
        &["batch_fields_apply_in_order"],
    );
}

#[test]
fn store_that_skips_compaction_fails() {
    struct SkipsCompaction;
    impl Defect for SkipsCompaction {
        fn batches(batch: WriteBatch) -> Vec<WriteBatch> {
            // Skips the compaction of a batch that also has entries.
            let compact_to = batch.compact_to.clone().filter(|_| batch.entries.is_empty());
            vec![WriteBatch { compact_to, ..batch }]
        }
    }
    assert_fails(
        CASES,
        || on_disk(None, with_defect::<SkipsCompaction>),
        &[("batch_fields_apply_in_order", "base")],
    );
}

#[test]
fn reader_that_ignores_limits_fails() {
    struct IgnoresLimits;
    impl Defect for IgnoresLimits {
        fn limit(_: u64) -> u64 {
            u64::MAX
        }

        fn read(read: Result<Vec<Entry>, StorageError>) -> Result<Vec<Entry>, StorageError> {
            Ok(read.unwrap_or_default())
        }
    }
    assert_only_fails(
        CASES,
        || on_disk(None, with_defect::<IgnoresLimits>),
        &["read_respects_its_limits", "reading_compacted_entries_fails"],
    );
}

#[test]
fn store_with_two_writers_fails() {
    #[derive(Default)]
    struct SharedStore(MemoryLogStore);
    impl Fixture for SharedStore {}
    #[async_trait]
    impl LogStoreFixture for SharedStore {
        async fn open(&self) -> Result<Box<dyn LogStore>, StorageError> {
            Ok(Box::new(self.0.clone()))
        }

        async fn crash(&self) {}
    }
    let fixture = || Arc::new(SharedStore::default()) as Arc<dyn LogStoreFixture>;
    assert_fails(CASES, fixture, &[("only_one_opener_can_write", "the first can still write")]);
}
