//! The log keeps its space while snapshots fill the disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::io::AsyncWriteExt as _;

use super::crash::{Fault, FaultyFiles};
use super::{SMALL, base, contents, entries, entry, in_sim, open};
use crate::common::id::LogId;
use crate::runtime::sim::{Sim, SimProcess};
use crate::runtime::{Files as _, OsFiles};
use crate::storage::file::segment;
use crate::storage::{
    Entry, FileLogStore, FileSnapshotStore, FileStoreConfig, LogStore as _, SnapshotMeta,
    SnapshotStore as _, StorageError, WriteBatch,
};

async fn stores(process: &Arc<SimProcess>) -> (FileLogStore, FileSnapshotStore) {
    let snapshots = FileSnapshotStore::open(process.files("snapshots")).await.unwrap();
    (open(&process.files("log")).await.unwrap().with_snapshots(&snapshots), snapshots)
}

fn meta(index: u64) -> SnapshotMeta {
    SnapshotMeta { log_id: LogId { term: 1, index }, ..SnapshotMeta::default() }
}

/// Writes the entries of `indexes`, with about eight in a segment.
async fn write(log: &mut FileLogStore, indexes: std::ops::Range<u64>) -> Result<(), StorageError> {
    for index in indexes {
        log.write(entries(vec![entry(1, index, 400)])).await?;
    }
    Ok(())
}

#[test]
fn log_takes_the_space_of_an_unfinished_snapshot() {
    let sim = Sim::new(1);
    let (process, disk) = (sim.process(1), sim.clone());
    in_sim(&sim, async move {
        let (mut log, snapshots) = stores(&process).await;
        disk.set_free_disk_bytes(1, Some(200_000));
        // For example, a snapshot that is being received.
        let mut sink = snapshots.create(meta(9)).await.unwrap();
        sink.write_all(&[1; 3 << 16]).await.unwrap();
        sink.flush().await.unwrap();
        write(&mut log, 1..200).await.unwrap();
        assert!(!log.is_full());
        let error = sink.write_all(&[1; 2 << 16]).await.unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
        sink.commit().await.unwrap_err();
        assert_eq!(snapshots.list().await.unwrap(), []);
    });
}

#[test]
fn power_failure_does_not_take_back_the_unused_ends_of_segments() {
    let sim = Sim::new(1);
    sim.set_free_disk_bytes(1, Some(45_000));
    let process = sim.process(1);
    let shortened = in_sim(&sim, async move {
        let (mut log, _snapshots) = stores(&process).await;
        for index in 1..12 {
            log.write(entries(vec![entry(1, index, 2_100)])).await.unwrap();
        }
        let mut files = log.writer.files.list().await.unwrap();
        files.retain(|(name, len)| name.starts_with("log-") && *len < 3_000);
        files
    });
    assert!(shortened.len() >= 5, "{shortened:?}");

    sim.kill(1);

    let files = sim.process(1).files("log");
    let after = in_sim(&sim, async move { files.list().await.unwrap() });
    assert!(shortened.iter().all(|file| after.contains(file)), "{after:?}");
}

/// Writes entries that need a segment each, and compacts the log up to the last but one.
async fn free_segments(log: &mut FileLogStore, indexes: std::ops::Range<u64>) {
    for index in indexes.clone() {
        log.write(entries(vec![entry(1, index, 3_000)])).await.unwrap();
    }
    log.write(WriteBatch { compact_to: base(1, indexes.end - 2), ..entries(vec![]) })
        .await
        .unwrap();
}

async fn count_files(log: &FileLogStore, prefix: &str) -> usize {
    let names = log.writer.files.list().await.unwrap();
    names.iter().filter(|(name, _)| name.starts_with(prefix)).count()
}

#[test]
fn large_batches_reuse_freed_segments() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    let large = |index| entry(1, index, 3_000);
    in_sim(&sim, async move {
        let (mut log, _snapshots) = stores(&process).await;
        free_segments(&mut log, 1..8).await;
        let before = count_files(&log, "").await;
        assert_eq!(count_files(&log, "spare-log").await, 6);
        for index in 8..12 {
            log.write(entries(vec![large(index)])).await.unwrap();
        }
        assert_eq!(
            (count_files(&log, "").await, count_files(&log, "spare-log").await),
            (before, 3)
        );
    });
    sim.kill(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        // The old records in the reused files are not part of the log.
        let (mut log, _snapshots) = stores(&process).await;
        assert_eq!(contents(&mut log).await.1, (7..12).map(large).collect::<Vec<_>>());
        assert_eq!(count_files(&log, "spare").await, 0);
        write(&mut log, 12..100).await.unwrap();
        log.write(WriteBatch { compact_to: base(1, 99), ..entries(vec![]) }).await.unwrap();
        assert_eq!(count_files(&log, "spare-log").await, 0, "short segments are quick to delete");
        free_segments(&mut log, 100..130).await;
        assert_eq!(count_files(&log, "spare-log").await, 16, "the reserve has a limit");
    });
}

/// Commands would wait for the deletion of all segments, whose number grows with the state.
#[test]
fn small_batches_reuse_long_segments() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    let (config, small) = (FileStoreConfig { segment_bytes: 1 << 20 }, |at| entry(1, at, 50_000));
    in_sim(&sim, async move {
        let snapshots = FileSnapshotStore::open(process.files("snapshots")).await.unwrap();
        let log = FileLogStore::open(process.files("log"), config).await.unwrap();
        let mut log = log.with_snapshots(&snapshots);
        for index in 1..=100 {
            log.write(entries(vec![small(index)])).await.unwrap();
        }
        let before = count_files(&log, "").await;
        log.write(WriteBatch { compact_to: base(1, 100), ..entries(vec![]) }).await.unwrap();
        assert_eq!((count_files(&log, "").await, count_files(&log, "log").await), (before, 1));
        for index in 101..=150 {
            log.write(entries(vec![small(index)])).await.unwrap();
        }
        assert_eq!(count_files(&log, "").await, before);
        drop(log);
        let mut log = FileLogStore::open(process.files("log"), config).await.unwrap();
        assert!(contents(&mut log).await.1.into_iter().eq((101..=150).map(small)));
    });
}

/// Commands would wait for the fsync of a whole segment.
#[test]
fn next_segment_is_fsynced_in_steps() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("log");
    in_sim(&sim, async move {
        files.lock().await.unwrap();
        let (len, part) = (4 << 20, 300 << 10);
        let mut spare = segment::new_spare(&*files, 1, len).await.unwrap();
        files.fail_next_sync();
        segment::fill(&*files, &mut spare, part, segment::FillMode::Zeros).await.unwrap();
        let filled = segment::fill(&*files, &mut spare, part, segment::FillMode::Zeros).await;
        filled.expect_err("nothing is fsynced before the segment is full");
    });
}

#[test]
fn snapshots_and_long_batches_take_the_space_of_freed_segments() {
    let sim = Sim::new(1);
    let (process, disk) = (sim.process(1), sim.clone());
    in_sim(&sim, async move {
        let (mut log, snapshots) = stores(&process).await;
        free_segments(&mut log, 1..20).await;
        disk.set_free_disk_bytes(1, Some(0));
        let mut sink = snapshots.create(meta(19)).await.unwrap();
        sink.write_all(&[1; 50_000]).await.unwrap();
        sink.commit().await.unwrap();

        disk.set_free_disk_bytes(1, None);
        free_segments(&mut log, 20..40).await;
        disk.set_free_disk_bytes(1, Some(0));
        log.write(entries(vec![entry(1, 40, 50_000)])).await.unwrap();
    });
}

#[test]
fn complete_snapshot_keeps_its_space() {
    let sim = Sim::new(1);
    let (process, disk) = (sim.process(1), sim.clone());
    in_sim(&sim, async move {
        let (mut log, snapshots) = stores(&process).await;
        disk.set_free_disk_bytes(1, Some(100_000));
        let mut sink = snapshots.create(meta(9)).await.unwrap();
        sink.write_all(&[1; 90_000]).await.unwrap();
        sink.commit().await.unwrap();
        write(&mut log, 1..1_000).await.unwrap_err();
        assert_eq!(snapshots.list().await.unwrap().len(), 1);
    });
}

#[test]
fn failed_snapshot_frees_its_space_at_once() {
    let sim = Sim::new(1);
    let (process, disk) = (sim.process(1), sim.clone());
    in_sim(&sim, async move {
        let (_log, snapshots) = stores(&process).await;
        disk.set_free_disk_bytes(1, Some(200_000));
        let files = process.files("snapshots");
        for index in 1..5 {
            let mut sink = snapshots.create(meta(index)).await.unwrap();
            sink.write_all(&[1; 300_000]).await.unwrap_err();
            // The state machine may need a while to notice the error.
            let listed = files.list().await.unwrap();
            assert!(listed.len() == 1 && listed[0].1 == 0, "{listed:?}");
        }
    });
}

#[test]
fn full_log_reports_it_early_and_recovers() {
    let sim = Sim::new(1);
    let (process, disk) = (sim.process(1), sim.clone());
    in_sim(&sim, async move {
        let (mut log, _) = stores(&process).await;
        disk.set_free_disk_bytes(1, Some(60_000));
        let mut next = 1;
        while !log.is_full() {
            write(&mut log, next..next + 1).await.unwrap();
            next += 1;
        }
        // Small writes still succeed, and an empty one needs no space.
        for _ in 0..1_000 {
            log.write(WriteBatch::default()).await.unwrap();
        }
        write(&mut log, next..next + 2).await.unwrap();
        assert!(log.is_full());
        disk.set_free_disk_bytes(1, Some(20_000));
        log.write(WriteBatch::default()).await.unwrap();
        assert!(!log.is_full());
        disk.set_free_disk_bytes(1, Some(0));
        next += 2;
        while !log.is_full() {
            write(&mut log, next..next + 1).await.unwrap();
            next += 1;
        }
        // The compaction frees more than the margin.
        log.write(WriteBatch { compact_to: base(1, next - 1), ..entries(vec![]) }).await.unwrap();
        assert!(!log.is_full());
    });
}

/// Otherwise, the log could not be compacted.
#[test]
fn snapshot_is_completed_while_the_disk_is_full() {
    let sim = Sim::new(1);
    let (process, disk) = (sim.process(1), sim.clone());
    in_sim(&sim, async move {
        let (mut log, snapshots) = stores(&process).await;
        disk.set_free_disk_bytes(1, Some(0));
        let mut next = 1;
        while !log.is_full() {
            write(&mut log, next..next + 1).await.unwrap();
            next += 1;
        }
        // Less than a segment needs.
        disk.set_free_disk_bytes(1, Some(3_000));
        let mut sink = snapshots.create(meta(9)).await.unwrap();
        sink.write_all(&[1; 2_000]).await.unwrap();
        log.write(WriteBatch::default()).await.unwrap();
        write(&mut log, next..next + 1).await.unwrap();
        assert!(log.is_full());
        sink.commit().await.unwrap();
    });
}

/// The batch is durable already, so the log continues.
#[test]
fn failure_to_prepare_a_segment_is_not_final() {
    let mut continued = 0;
    for at in 0.. {
        let sim = Sim::new(1);
        let files = FaultyFiles::new(sim.process(1).files("log"), at, Fault::Once);
        let faulty = Arc::clone(&files);
        let written = in_sim(&sim, async move {
            let mut log = FileLogStore::open(faulty, SMALL).await.ok()?;
            Some(write(&mut log, 1..20).await)
        });
        if let Some(Err(error)) = &written {
            let text = error.to_string();
            assert!(["writing the log failed", "starting a segment failed"].contains(&&*text));
        }
        if files.done.load(Ordering::Relaxed) <= at {
            break;
        }
        continued += u32::from(written.is_some_and(|written| written.is_ok()));
    }
    assert!(continued > 5, "{continued}");
}

/// The entries share one allocation, so that the test needs no memory.
#[test]
fn batch_of_more_than_4_gib_is_an_error() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let mut log = open(&process.files("log")).await.unwrap();
        let long = Bytes::from(vec![0; 1 << 30]);
        let entry = |index| Entry { data: long.clone(), ..entry(1, index, 0) };
        let batch = entries((1..=4).map(entry).collect());
        let error = log.write(batch).await.unwrap_err();
        assert!(matches!(error, StorageError::Io { action: "checking a batch", .. }), "{error}");
    });
}

/// A program that cleans up temporary files may delete the directories of a running server.
#[test]
fn deleted_directories_are_noticed() {
    futures::executor::block_on(async {
        let directory = tempfile::tempdir().unwrap();
        let files = |name| Arc::new(OsFiles::new(directory.path().join(name)).unwrap());
        let snapshots = FileSnapshotStore::open(files("snapshots")).await.unwrap();
        let config = FileStoreConfig { segment_bytes: 4096 };
        let mut log = FileLogStore::open(files("log"), config).await.unwrap();
        for index in 1..4 {
            let old = snapshots.create(meta(index)).await.unwrap().commit().await.unwrap();
            std::fs::remove_dir_all(directory.path().join("snapshots")).unwrap();
            if index == 2 {
                assert_eq!(snapshots.list().await.unwrap(), []);
            }
            assert!(snapshots.open(&old, 0).await.is_err());
        }
        std::fs::remove_dir_all(directory.path().join("snapshots")).unwrap();
        snapshots.create(meta(4)).await.unwrap().commit().await.unwrap();
        assert_eq!(snapshots.list().await.unwrap().len(), 1);
        let other = FileSnapshotStore::open(files("snapshots")).await;
        assert!(matches!(other, Err(StorageError::Busy { .. })), "the lock was released");

        // The log cannot be created again, because its entries are lost.
        std::fs::remove_dir_all(directory.path().join("log")).unwrap();
        write(&mut log, 1..20).await.unwrap_err();
    });
}
