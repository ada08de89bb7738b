//! Files that cannot be removed or renamed, because another program uses them.

use std::ops::Range;
use std::sync::Arc;

use futures::io::AsyncWriteExt as _;

use super::crash::{Fault, FaultyFiles};
use super::{SMALL, base, contents, entries, entry, in_sim, open};
use crate::common::id::LogId;
use crate::runtime::sim::{Sim, SimFiles};
use crate::runtime::{FileOp, Files as _, OpenMode};
use crate::storage::file::segment;
use crate::storage::{
    FileLogStore, FileSnapshotStore, LogStore as _, SnapshotMeta, SnapshotStore as _, StorageError,
    WriteBatch,
};

/// Writes the entries of `indexes`, with about eight in a segment.
async fn write(log: &mut FileLogStore, indexes: Range<u64>) {
    for index in indexes {
        log.write(entries(vec![entry(1, index, 400)])).await.unwrap();
    }
}

async fn compact(log: &mut FileLogStore, to: u64) -> Result<(), StorageError> {
    log.write(WriteBatch { compact_to: base(1, to), ..entries(vec![]) }).await
}

async fn segments(files: &SimFiles) -> Vec<u64> {
    files.list().await.unwrap().iter().filter_map(|(name, _)| segment::parse_name(name)).collect()
}

/// Opens the log after a power loss, and checks its entries.
async fn restart(sim: &Sim, indexes: Range<u64>) -> (Arc<SimFiles>, FileLogStore) {
    sim.kill(1);
    let files = sim.process(1).files("log");
    let mut log = open(&files).await.unwrap();
    let expected: Vec<_> = indexes.map(|index| entry(1, index, 400)).collect();
    assert_eq!(contents(&mut log).await.1, expected);
    (files, log)
}

fn run<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Sim) -> F) {
    let sim = Sim::new(1);
    in_sim(&sim, test(sim.clone()));
}

#[test]
fn write_on_a_full_disk_takes_the_space_of_segments_that_were_in_use() {
    run(|sim| async move {
        let (files, mut log) = restart(&sim, 1..1).await;
        write(&mut log, 1..83).await;
        files.set_files_in_use(Some(&segment::name(1)));
        compact(&mut log, 80).await.unwrap();
        sim.set_free_disk_bytes(1, Some(0));
        files.set_files_in_use(None);
        log.write(entries((83..120).map(|index| entry(1, index, 400)).collect())).await.unwrap();
        restart(&sim, 81..120).await;
    });
}

#[test]
fn grown_segment_on_a_full_disk_gives_its_unused_end_to_the_next_one() {
    run(|sim| async move {
        let (files, mut log) = restart(&sim, 1..1).await;
        files.set_files_in_use(Some("2.seg"));
        let mut end = 1;
        while end < 100 || log.writer.free_bytes() < 3_000 {
            write(&mut log, end..end + 1).await;
            end += 1;
        }
        assert_eq!(segments(&files).await, [1]);
        files.set_files_in_use(None);
        let (files, mut log) = restart(&sim, 1..end).await;
        sim.set_free_disk_bytes(1, Some(0));
        compact(&mut log, end - 1).await.unwrap();
        log.write(entries(vec![])).await.unwrap();
        assert_eq!(segments(&files).await, [2]);
    });
}

#[test]
fn grown_segment_that_fills_the_disk_leaves_space_for_a_checkpoint() {
    run(|sim| async move {
        let (files, mut log) = restart(&sim, 1..1).await;
        files.set_files_in_use(Some("2.seg"));
        write(&mut log, 1..30).await;
        for index in 30.. {
            if log.writer.free_bytes() < 200 {
                break;
            }
            log.write(entries(vec![entry(1, index, 10)])).await.unwrap();
        }
        sim.set_free_disk_bytes(1, Some(0));
        log.writer.maintenance.space().free = Some(0);
        files.set_files_in_use(None);
        log.write(entries(vec![])).await.unwrap();
        assert_eq!(segments(&files).await, [1, 2]);
        assert!(files.free_bytes().await > Some(2_000));
    });
}

#[test]
fn idle_log_on_a_full_disk_asks_to_remove_segments_that_were_in_use() {
    for (end, restarts) in (43..51).flat_map(|end| [(end, false), (end, true)]) {
        run(|sim| async move {
            let (mut files, mut log) = restart(&sim, 1..1).await;
            write(&mut log, 1..end).await;
            files.set_files_in_use(Some(&segment::name(1)));
            compact(&mut log, 40).await.unwrap();
            if restarts {
                (files, log) = restart(&sim, 41..end).await;
            }
            files.set_files_in_use(None);
            let maintenance = log.maintenance().unwrap().0;
            assert!(!maintenance.needs_write());
            sim.set_free_disk_bytes(1, Some(0));
            log.writer.maintenance.space().free = Some(0);
            assert!(maintenance.needs_write());
            log.write(entries(vec![])).await.unwrap();
            assert!(segments(&files).await[0] > 4);
            // The current segment may be too long for the space that is left.
            for _ in 0..2 {
                log.write(entries(vec![])).await.unwrap();
            }
            assert!(!maintenance.needs_write());
        });
    }
}

#[test]
fn spare_segment_that_a_start_could_not_remove_is_freed_later() {
    run(|sim| async move {
        let (files, mut log) = restart(&sim, 1..1).await;
        files.set_files_in_use(Some("2.seg"));
        write(&mut log, 1..8).await;
        files.run(vec![FileOp::SyncDir]).await.unwrap();
        let (files, mut log) = restart(&sim, 1..8).await;
        let has_spare =
            async || files.list().await.unwrap().iter().any(|it| it.0.contains("spare"));
        assert!(has_spare().await);
        files.set_max_bytes(Some(0));
        files.set_files_in_use(None);
        log.write(entries(vec![])).await.unwrap();
        log.write(entries(vec![])).await.unwrap();
        assert!(!has_spare().await);
    });
}

#[test]
fn reserve_stays_if_another_program_takes_all_freed_bytes() {
    run(|sim| async move {
        let (files, mut log) = restart(&sim, 1..1).await;
        write(&mut log, 1..4).await;
        files.set_max_bytes(Some(0));
        for _ in 0..3 {
            log.write(entries(vec![])).await.unwrap();
        }
        write(&mut log, 4..6).await;
    });
}

/// The first segment would be recycled, the third one removed.
#[test]
fn segment_in_use_stays_with_all_later_ones() {
    for (used, restarts) in [(1, false), (1, true), (3, false), (3, true)] {
        run(|sim| async move {
            let (mut files, mut log) = restart(&sim, 1..1).await;
            write(&mut log, 1..43).await;
            files.set_files_in_use(Some(&segment::name(used)));
            compact(&mut log, 40).await.unwrap();
            write(&mut log, 43..70).await;
            compact(&mut log, 60).await.unwrap();
            let kept = segments(&files).await;
            assert_eq!(kept, (used..=kept[kept.len() - 1]).collect::<Vec<_>>());
            if restarts {
                (files, log) = restart(&sim, 61..70).await;
            }
            files.set_files_in_use(None);
            compact(&mut log, 68).await.unwrap();
            assert!(segments(&files).await.len() <= 2);
            restart(&sim, 69..70).await;
        });
    }
}

#[test]
fn log_continues_while_no_name_can_change() {
    run(|sim| async move {
        let (files, mut log) = restart(&sim, 1..1).await;
        write(&mut log, 1..30).await;
        let before = segments(&files).await;
        files.set_files_in_use(Some(""));
        compact(&mut log, 20).await.unwrap();
        write(&mut log, 30..60).await;
        // The spare segment cannot be removed at the start either.
        let (files, mut log) = restart(&sim, 21..60).await;
        assert_eq!(segments(&files).await, before);
        files.set_files_in_use(None);
        write(&mut log, 60..3_000).await;
        compact(&mut log, 2_998).await.unwrap();
        assert!(segments(&files).await.len() <= 2);
        restart(&sim, 2_999..3_000).await;
    });
}

#[test]
fn unfinished_segment_in_use_is_replaced_later() {
    run(|sim| async move {
        let (files, mut log) = restart(&sim, 1..1).await;
        write(&mut log, 1..3).await;
        files.open(&segment::name(2), OpenMode::Create).await.unwrap();
        files.run(vec![FileOp::SyncDir]).await.unwrap();
        files.set_files_in_use(Some(&segment::name(2)));
        write(&mut restart(&sim, 1..3).await.1, 3..5).await;
        let (files, mut log) = restart(&sim, 1..5).await;
        files.set_files_in_use(None);
        write(&mut log, 5..30).await;
        restart(&sim, 1..30).await;
    });
}

#[test]
fn files_that_another_program_deleted_are_skipped() {
    run(|sim| async move {
        let (files, mut log) = restart(&sim, 1..1).await;
        write(&mut log, 1..43).await;
        files.run(vec![FileOp::Remove { name: segment::name(2) }]).await.unwrap();
        compact(&mut log, 40).await.unwrap();
        let left = segments(&files).await;
        assert!(left.len() <= 2, "{left:?}");
        let spare = segment::spare_name(left[left.len() - 1] + 1);
        files.run(vec![FileOp::Remove { name: spare }]).await.unwrap();
        write(&mut log, 43..70).await;
        restart(&sim, 41..70).await;
    });
}

#[test]
fn full_disk_is_freed_without_another_compaction() {
    run(|sim| async move {
        let (files, mut log) = restart(&sim, 1..1).await;
        write(&mut log, 1..43).await;
        sim.set_free_disk_bytes(1, Some(0));
        let mut next = 43;
        while !log.is_full() {
            write(&mut log, next..next + 1).await;
            next += 1;
        }
        files.set_files_in_use(Some(""));
        compact(&mut log, 40).await.unwrap();
        assert!(log.is_full());
        files.set_files_in_use(None);
        log.write(WriteBatch::default()).await.unwrap();
        assert!(!log.is_full());
    });
}

/// Without the sync, it is unknown which segments exist after a crash.
#[test]
fn failed_sync_after_a_removal_is_final() {
    let attempt = |at| {
        let sim = Sim::new(1);
        let files = FaultyFiles::new(sim.process(1).files("log"), at, Fault::Once);
        in_sim(&sim, async move {
            let mut log = FileLogStore::open(Arc::clone(&files) as _, SMALL).await.unwrap();
            write(&mut log, 1..27).await;
            let done = || files.done.load(std::sync::atomic::Ordering::Relaxed);
            let (first, result) = (done(), compact(&mut log, 25).await);
            (first..done(), result.err().map(|error| error.to_string()))
        })
    };
    let (operations, _) = attempt(u64::MAX);
    let errors: Vec<String> = operations.filter_map(|at| attempt(at).1).collect();
    let count = |text| errors.iter().filter(|error| *error == text).count();
    assert!(count("releasing segments failed") >= 2, "{errors:?}");
    assert_eq!(count("releasing segments failed") + count("writing the log failed"), errors.len());
}

#[test]
fn unfinished_snapshots_in_use_block_nothing() {
    run(|sim| async move {
        let meta = |index| SnapshotMeta { log_id: LogId { term: 1, index }, ..Default::default() };
        let files = sim.process(1).files("snapshots");
        let store = FileSnapshotStore::open(Arc::clone(&files) as _).await.unwrap();
        files.set_files_in_use(Some("tmp-0-"));
        let mut sink = store.create(meta(1)).await.unwrap();
        sink.write_all(&[1; 1_000]).await.unwrap();
        sink.commit().await.unwrap_err();
        store.create(meta(2)).await.unwrap().commit().await.unwrap();
        sim.kill(1);

        let files = sim.process(1).files("snapshots");
        let store = FileSnapshotStore::open(Arc::clone(&files) as _).await.unwrap();
        store.create(meta(1)).await.unwrap().commit().await.unwrap();
        let listed = files.list().await.unwrap();
        assert!(matches!(&listed[..], [_, _, (_, 0)]), "its space is free: {listed:?}");
        // Their number is limited.
        files.set_files_in_use(Some("tmp-"));
        for _ in 0..4 {
            store.create(meta(3)).await.unwrap();
        }
        assert!(store.create(meta(3)).await.is_err());
        assert_eq!(store.list().await.unwrap().len(), 2);
        files.set_files_in_use(None);
        store.create(meta(3)).await.unwrap().commit().await.unwrap();
        assert_eq!(files.list().await.unwrap().len(), 3);
    });
}
