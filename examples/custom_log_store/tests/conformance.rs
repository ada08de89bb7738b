//! Runs the conformance suite for log stores on the log in a redb database, on a simulated disk and
//! on a real one.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use kontiki::runtime::{FileId, FileOp, Files, OpenMode, Smol};
use kontiki::storage::{LogStore, StorageError};
use kontiki_conformance::{self as conformance, Disk, Fixture, LogStoreFixture, block_on};
use redb::{Database, StorageBackend};

#[path = "../redb_log.rs"]
mod redb_log;

use self::redb_log::RedbLog;

struct Redb {
    disk: Disk,
    /// `true` if the tests may inject failures. Tests that delay a sync cannot run, because a
    /// sync of the database blocks the thread of the test.
    faults: bool,
}

fn fixture(faults: bool) -> Redb {
    Redb { disk: Disk::new(), faults }
}

impl Fixture for Redb {}

#[async_trait]
impl LogStoreFixture for Redb {
    async fn open(&self) -> Result<Box<dyn LogStore>, StorageError> {
        let files = self.disk.files();
        files.lock().await.map_err(StorageError::io("locking"))?;
        let names = files.list().await.map_err(StorageError::io("listing"))?;
        if !names.iter().any(|(name, _)| name == "log") {
            // Like `RedbLog::open`, rename a new database when it is complete.
            drop(database(&files, "fresh", OpenMode::Create).await?);
            let rename = FileOp::Rename { from: "fresh".into(), to: "log".into() };
            let done = files.run(vec![rename, FileOp::SyncDir]).await;
            done.map_err(StorageError::io("creating"))?;
        }
        let database = database(&files, "log", OpenMode::Write).await?;
        Ok(Box::new(RedbLog::new(Arc::new(Smol::new()), database).await?))
    }

    async fn crash(&self) {
        self.disk.crash();
    }

    fn disk(&self) -> Option<Disk> {
        self.faults.then(|| self.disk.clone())
    }
}

/// The file of the database on the simulated disk, whose operations complete immediately.
#[derive(Debug)]
struct File {
    files: Arc<dyn Files>,
    name: &'static str,
    file: FileId,
}

async fn database(
    files: &Arc<dyn Files>,
    name: &'static str,
    mode: OpenMode,
) -> Result<Database, StorageError> {
    let file = files.open(name, mode).await.map_err(StorageError::io("opening"))?;
    let backend = File { files: Arc::clone(files), name, file };
    // Like `RedbLog::open`. Also catches the panic of redb when the file is too short.
    redb_log::blocking(&Smol::new(), move || redb_log::database(backend)).await
}

impl File {
    fn run(&self, op: FileOp) -> io::Result<()> {
        block_on(self.files.run(vec![op])).unwrap()
    }
}

impl StorageBackend for File {
    fn len(&self) -> io::Result<u64> {
        let names = block_on(self.files.list()).unwrap()?;
        Ok(names.iter().find(|(name, _)| name == self.name).map_or(0, |(_, len)| *len))
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let bytes = block_on(self.files.read(self.file, offset, len)).unwrap()?;
        if bytes.len() < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(bytes.to_vec())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.run(FileOp::SetLen { file: self.file, len })
    }

    fn sync_data(&self, _: bool) -> io::Result<()> {
        self.run(FileOp::SyncData { file: self.file })
    }

    fn write(&self, at: u64, data: &[u8]) -> io::Result<()> {
        let parts = vec![Bytes::copy_from_slice(data)];
        self.run(FileOp::Write { file: self.file, at, parts })
    }
}

kontiki_conformance::log_store_tests!(fixture(false));

/// The example on a real disk.
mod on_real_disk {
    use super::*;

    struct Directory(tempfile::TempDir);

    impl Fixture for Directory {}

    #[async_trait]
    impl LogStoreFixture for Directory {
        async fn open(&self) -> Result<Box<dyn LogStore>, StorageError> {
            let path = self.0.path().join("log.redb");
            Ok(Box::new(RedbLog::open(Arc::new(Smol::new()), path).await?))
        }

        async fn crash(&self) {}
    }

    kontiki_conformance::log_store_tests!(Directory(tempfile::tempdir().unwrap()));

    #[test]
    fn incomplete_new_database_is_replaced() {
        let directory = Directory(tempfile::tempdir().unwrap());
        std::fs::write(directory.0.path().join("log.fresh"), [7; 5_000]).unwrap();
        for _ in 0..2 {
            block_on(directory.open()).unwrap().unwrap();
        }
    }
}

/// The cases with injected failures, except `crash_during_recovery_is_harmless`: redb 2.6 does
/// not survive every crash during its repair. It then cannot be opened, and no data is lost
/// silently.
mod on_failing_disk {
    use super::*;

    fn run_case(name: &str) {
        let fixture: Arc<dyn LogStoreFixture> = Arc::new(fixture(true));
        conformance::run_case(conformance::log_store::CASES, name, fixture);
    }

    #[test]
    fn crash_at_any_step_keeps_synced_batches() {
        run_case("crash_at_any_step_keeps_synced_batches");
    }

    #[test]
    fn disk_failure_keeps_acknowledged_batches() {
        run_case("disk_failure_keeps_acknowledged_batches");
        run_case("failed_write_is_final");
    }

    #[test]
    fn damage_is_detected() {
        run_case("flipped_bits_are_detected");
    }

    #[test]
    fn truncated_log_returns_only_written_data() {
        run_case("truncated_log_returns_only_written_data");
    }
}
