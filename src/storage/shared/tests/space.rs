//! Old segments are removed although idle groups have entries there.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{append, compaction, in_sim, key, open, read, segments, write_idle_groups};
use crate::runtime::sim::Sim;
use crate::runtime::{Files, Runtime};
use crate::storage::file::segment;
use crate::storage::file::tests::crash::{Fault, FaultyFiles};
use crate::storage::shared::SharedLog;
use crate::storage::{FileStoreConfig, StorageError, WriteBatch};

/// Returns the number of file operations during a write.
async fn operations(
    files: &FaultyFiles,
    write: impl Future<Output = Result<(), StorageError>>,
) -> u64 {
    let before = files.done.load(Ordering::Relaxed);
    write.await.unwrap();
    files.done.load(Ordering::Relaxed) - before
}

#[test]
fn writes_do_not_wait_until_entries_are_copied() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let files = FaultyFiles::new(process.files("log"), u64::MAX, Fault::Once);
        let shared = Arc::clone(&files) as Arc<dyn Files>;
        let config = FileStoreConfig { segment_bytes: 1 << 16 };
        let runtime = Arc::clone(&process) as Arc<dyn Runtime>;
        let log = SharedLog::open(shared, config, runtime).await.unwrap();
        let mut busy = log.log(key(999));
        let (mut index, mut most) = (0, 0);
        while index < 300 || segments(&process).await.contains(&segment::name(1)) {
            // Entries of 100 groups in each of the first segments.
            if index < 300 && index % 60 == 0 {
                for number in 1..=100 {
                    let mut idle = log.log(key(number));
                    let write = append(&mut *idle, 1 + index / 60, 10);
                    most = most.max(operations(&files, write).await);
                }
            }
            index += 1;
            most = most.max(operations(&files, append(&mut *busy, index, 1_000)).await);
            most = most.max(operations(&files, busy.write(compaction(index))).await);
            assert!(index < 3_000, "the first segment is not removed");
        }
        assert!(most < 40, "{most} operations");
        for number in 1..=100 {
            assert_eq!(read(&log, number).await.1.len(), 5);
        }
    });
}

#[test]
fn full_disk_is_freed_by_copying_few_entries() {
    let sim = Sim::new(1);
    let (process, disk) = (sim.process(1), sim.clone());
    in_sim(&sim, async move {
        let log = open(&process).await;
        let (mut busy, mut idle) = (log.log(key(99)), log.log(key(1)));
        for number in 1..=8 {
            append(&mut *log.log(key(number)), 1, 20).await.unwrap();
            append(&mut *busy, number, 2_500).await.unwrap();
        }
        disk.set_free_disk_bytes(1, Some(0));
        let mut last = 8;
        while !busy.is_full() {
            last += 1;
            append(&mut *busy, last, 300).await.unwrap();
            // Each segment has an entry of an idle group.
            append(&mut *idle, last - 7, 20).await.unwrap();
        }
        let before = segments(&process).await.len();
        busy.write(compaction(last)).await.unwrap();
        // A node does this every second while the disk is full.
        for _ in 0..10 {
            busy.write(WriteBatch::default()).await.unwrap();
        }
        assert!(!busy.is_full());
        let after = segments(&process).await.len();
        assert!(before >= 8 && after <= 4, "{before} segments, then {after}");
    });
}

#[test]
fn entries_are_copied_after_a_lack_of_file_descriptors() {
    let sim = Sim::new(1);
    let (process, limits) = (sim.process(1), sim.clone());
    in_sim(&sim, async move {
        let log = open(&process).await;
        for number in 1..20 {
            let max = if number % 2 == 0 { limits.descriptors(1) } else { 100 };
            limits.set_max_descriptors(1, max);
            write_idle_groups(&log, number..number + 1).await;
        }
        let names = segments(&process).await;
        assert!(names[0] > segment::name(20), "{names:?}");
    });
}

#[test]
fn segments_in_use_stay_until_the_next_compaction() {
    for (used, restarts) in [("01.seg", false), ("03.seg", true), ("", false), ("", true)] {
        let sim = Sim::new(1);
        let power = sim.clone();
        in_sim(&sim, async move {
            let mut process = power.process(1);
            let mut log = open(&process).await;
            for index in 1..=60 {
                if index == 50 {
                    process.files("log").set_files_in_use(Some(used));
                }
                append(&mut *log.log(key(1)), index, 400).await.unwrap();
            }
            log.log(key(1)).write(compaction(58)).await.unwrap();
            append(&mut *log.log(key(2)), 1, 10).await.unwrap();
            assert!(segments(&process).await.len() >= 4);
            if restarts {
                power.kill(1);
                process = power.process(1);
                log = open(&process).await;
            }
            process.files("log").set_files_in_use(None);
            log.log(key(1)).write(compaction(59)).await.unwrap();
            assert!(segments(&process).await.len() <= 2);
            power.kill(1);
            let log = open(&power.process(1)).await;
            assert_eq!((read(&log, 1).await.1.len(), read(&log, 2).await.1.len()), (1, 1));
        });
    }
}
