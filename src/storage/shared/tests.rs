use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::FutureExt as _;
use futures::future::join_all;
use futures::io::AsyncWriteExt as _;

use super::{LogKey, SharedLog};
use crate::common::id::{LogId, NodeId};
use crate::runtime::sim::{Sim, SimProcess};
use crate::runtime::{Files, OsFiles, Runtime, Smol};
use crate::storage::file::segment;
use crate::storage::file::tests::crash::{Fault, FaultyFiles};
use crate::storage::file::tests::reads::invalid_batches;
use crate::storage::file::tests::{SMALL, base, contents, entries, entry, in_sim};
use crate::storage::{
    Base, Entry, FileSnapshotStore, HardState, LogStore, Recovered, SnapshotMeta,
    SnapshotStore as _, StorageError, WriteBatch,
};

#[cfg(feature = "slow-tests")]
mod crash;
mod damage;
mod files;
mod fixtures;
mod space;

fn key(number: u64) -> LogKey {
    NodeId::from(number).into()
}

async fn open_files(
    process: &Arc<SimProcess>,
    files: Arc<dyn Files>,
) -> Result<SharedLog, StorageError> {
    SharedLog::open(files, SMALL, Arc::clone(process) as Arc<dyn Runtime>).await
}

async fn open(process: &Arc<SimProcess>) -> SharedLog {
    open_files(process, process.files("log")).await.unwrap()
}

/// Returns the content of one log.
async fn read(log: &SharedLog, number: u64) -> (Recovered, Vec<Entry>) {
    contents(&mut *log.log(key(number))).await
}

async fn append(store: &mut dyn LogStore, index: u64, len: usize) -> Result<(), StorageError> {
    store.write(entries(vec![entry(1, index, len)])).await
}

fn compaction(to: u64) -> WriteBatch {
    WriteBatch { compact_to: base(1, to), ..entries(vec![]) }
}

async fn segments(process: &Arc<SimProcess>) -> Vec<String> {
    let names = process.files("log").list().await.unwrap().into_iter().map(|(name, _)| name);
    names.filter(|name| name.starts_with("log-")).collect()
}

#[test]
fn groups_share_writes_and_syncs() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    let files = FaultyFiles::new(process.files("log"), u64::MAX, Fault::Once);
    in_sim(&sim, async move {
        let log = open_files(&process, Arc::clone(&files) as Arc<dyn Files>).await.unwrap();
        let mut stores: Vec<_> = (1..=25).map(|number| log.log(key(number))).collect();
        let before = files.done.load(Ordering::Relaxed);
        let written = join_all(stores.iter_mut().map(|store| append(&mut **store, 1, 10))).await;
        assert!(written.iter().all(Result::is_ok));
        // Two records, because the first store does not wait for the others. Each record is
        // written and synced, and followed by a watermark.
        let operations = files.done.load(Ordering::Relaxed) - before;
        assert!(operations <= 6, "{operations} operations");
        assert_eq!(log.keys().len(), 25);
    });
}

#[test]
fn failed_write_ends_all_groups() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let (log, files) = (open(&process).await, process.files("log"));
        let mut stores: Vec<_> = (1..=5).map(|number| log.log(key(number))).collect();
        assert!(log.failure().is_none());
        files.fail_next_sync();
        // The first one is being written when the others arrive.
        for result in join_all(stores.iter_mut().map(|store| append(&mut **store, 1, 10))).await {
            assert!(matches!(result, Err(StorageError::Io { .. })), "{result:?}");
        }
        for store in &mut stores {
            let again = append(&mut **store, 1, 10).await;
            assert!(matches!(again, Err(StorageError::Poisoned)), "{again:?}");
        }
        let new = log.log(key(9)).recover().await;
        assert!(matches!(new, Err(StorageError::Io { .. })), "it has the cause: {new:?}");
        assert!(matches!(log.failure(), Some(StorageError::Io { .. })));
        let other = log.clone();
        log.close().await;
        assert!(other.failure().is_none());
    });
}

#[test]
fn invalid_batch_affects_only_its_group() {
    for (batch, reason) in invalid_batches() {
        let sim = Sim::new(1);
        let process = sim.process(1);
        in_sim(&sim, async move {
            let log = open(&process).await;
            let (mut a, mut b) = (log.log(key(1)), log.log(key(2)));
            a.write(entries((1..=9).map(|index| entry(2, index, 1)).collect())).await.unwrap();
            a.write(WriteBatch { compact_to: base(2, 5), ..entries(vec![]) }).await.unwrap();
            let (rejected, written) =
                futures::future::join(a.write(batch), append(&mut *b, 1, 10)).await;
            assert!(matches!(rejected, Err(StorageError::Io { .. })), "{reason}: {rejected:?}");
            written.unwrap();
            let again = a.write(entries(vec![entry(2, 10, 1)])).await;
            assert!(matches!(again, Err(StorageError::Poisoned)), "{reason}: final");
            append(&mut *b, 2, 10).await.unwrap();
            drop((a, b));
            log.close().await;
            let log = open(&process).await;
            assert_eq!(read(&log, 1).await.0.last.index, 9, "{reason}");
            assert_eq!(read(&log, 2).await.0.last.index, 2, "{reason}");
        });
    }
}

#[test]
fn dropped_store_does_not_affect_others() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let log = open(&process).await;
        let (mut a, mut b) = (log.log(key(1)), log.log(key(2)));
        let mut write = Box::pin(append(&mut *b, 1, 10));
        assert!(write.as_mut().now_or_never().is_none());
        // This one is not even part of a record when its store is dropped.
        assert!(append(&mut *a, 1, 10).now_or_never().is_none());
        drop(a);
        // The next store of the same log sees the complete write.
        let mut a = log.log(key(1));
        assert_eq!(a.recover().await.unwrap().last.index, 1);
        write.await.unwrap();
        append(&mut *a, 2, 10).await.unwrap();
    });
}

/// Its entries are copied, although its node takes no snapshot.
#[test]
fn idle_group_does_not_keep_old_segments() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let log = open(&process).await;
        let (mut idle, mut busy) = (log.log(key(1)), log.log(key(2)));
        let mut most = 0;
        for index in 1..=500 {
            append(&mut *busy, index, 300).await.unwrap();
            if index % 7 == 0 {
                busy.write(compaction(index - 2)).await.unwrap();
            }
            if index % 100 == 0 {
                append(&mut *idle, index / 100, 50).await.unwrap();
            }
            most = most.max(segments(&process).await.len());
        }
        assert!(most <= 6, "{most} segments");
        let expected: Vec<_> = (1..=5).map(|index| entry(1, index, 50)).collect();
        assert_eq!(idle.reader().read(1..6, u64::MAX).await.unwrap(), expected);
        drop((idle, busy));
        log.close().await;
        let log = open(&process).await;
        assert_eq!(read(&log, 1).await.1, expected);
        assert_eq!(read(&log, 2).await.0.last.index, 500);
    });
}

/// A group replaces entries, and the segment with the new ones is removed, while the one with the
/// old ones stays.
#[test]
fn replaced_entries_do_not_return() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let log = open(&process).await;
        let (mut a, mut b) = (log.log(key(1)), log.log(key(2)));
        b.write(entries(vec![entry(1, 1, 2_000)])).await.unwrap();
        a.write(entries((1..=9).map(|index| entry(1, index, 20)).collect())).await.unwrap();
        // Replaces the entries from 5 on in the second segment, and again in the third one.
        for term in 2..=3 {
            let filler = entry(1, term, 3_300);
            b.write(entries(vec![filler])).await.unwrap();
            a.write(entries((5..=6).map(|index| entry(term, index, 20)).collect())).await.unwrap();
        }
        let mut replacement = vec![entry(1, 2, 10)];
        replacement.extend((3..=4).map(|index| entry(2, index, 10)));
        b.write(entries(replacement)).await.unwrap();
        let kept = segments(&process).await;
        assert!(kept.len() == 2 && kept[0].ends_with("1.seg"), "{kept:?}");
        let before = (read(&log, 1).await, read(&log, 2).await);
        drop((a, b));
        log.close().await;
        let log = open(&process).await;
        let after = (read(&log, 1).await, read(&log, 2).await);
        assert_eq!(format!("{before:?}"), format!("{after:?}"));
        let terms: Vec<u64> = before.0.1.iter().map(|entry| entry.log_id().term).collect();
        assert_eq!(terms, [1, 1, 1, 1, 3, 3]);
    });
}

#[test]
fn removed_log_leaves_nothing() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let log = open(&process).await;
        let (mut a, mut b) = (log.log(key(1)), log.log(LogKey::CATALOG));
        let hard_state = Some(HardState::new(7, None, 0));
        b.write(WriteBatch { hard_state, ..entries(vec![]) }).await.unwrap();
        for index in 1..=50 {
            append(&mut *a, index, 300).await.unwrap();
        }
        log.remove(key(1)).await.unwrap();
        log.remove(key(5)).await.unwrap();
        assert_eq!(log.keys(), [LogKey::CATALOG]);
        assert_eq!(segments(&process).await.len(), 1);
        let late = WriteBatch { hard_state, ..entries(vec![]) };
        assert!(a.write(late).await.is_err(), "a node that has not stopped cannot bring it back");
        drop((a, b));
        log.close().await;
        let log = open(&process).await;
        assert_eq!(log.keys(), [LogKey::CATALOG]);
        assert_eq!(read(&log, 1).await.0.last, LogId::default());
    });
}

/// Writes one entry for each group, in different segments. Another group fills the rest of them,
/// and removes its entries again.
async fn write_idle_groups(log: &SharedLog, numbers: Range<u64>) {
    let mut busy = log.log(key(99));
    for number in numbers {
        let len = 100 * usize::try_from(number).unwrap();
        append(&mut *log.log(key(number)), 1, len).await.unwrap();
        for index in 10 * number - 9..=10 * number {
            append(&mut *busy, index, 500).await.unwrap();
        }
        busy.write(compaction(10 * number)).await.unwrap();
    }
}

#[test]
fn entry_that_is_copied_during_a_read_is_found() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let log = open(&process).await;
        write_idle_groups(&log, 1..2).await;
        let reader = log.log(key(1)).reader();
        // Begins to open the segment.
        let mut read = reader.read(1..2, 0);
        assert!(read.as_mut().now_or_never().is_none());
        write_idle_groups(&log, 2..9).await;
        assert!(!segments(&process).await.contains(&segment::name(1)));
        assert_eq!(read.await.unwrap(), [entry(1, 1, 100)]);
    });
}

/// Interrupts a read while its segment is recycled. Entries of both groups have the same positions
/// and lengths. With some values of `first` and `padding`, they also have the same offset.
async fn read_recycled_segment(process: &Arc<SimProcess>, first: u64, padding: usize) {
    let log = open(process).await;
    let (mut a, mut b, mut c) = (log.log(key(1)), log.log(key(2)), log.log(key(3)));
    let short =
        |group, index| entries(vec![Entry::application(LogId { term: 1, index }, &[group])]);
    for index in 1..=20 {
        a.write(short(1, index)).await.unwrap();
    }
    // Changes the length of the first record of each later segment.
    let system = vec![0; 8 * padding].into();
    let reset_to = Some(Base { log_id: LogId { term: 1, index: 1 }, system });
    c.write(WriteBatch { reset_to, ..entries(vec![]) }).await.unwrap();
    append(&mut *b, 1, 2_000).await.unwrap();
    let reader = a.reader();
    // Opens the first segment.
    reader.read(15..16, 0).await.unwrap();
    let mut read = reader.read(15..16, 0);
    assert!(read.as_mut().now_or_never().is_none());
    // Begins the second segment, so that the first one becomes the third one.
    let second = WriteBatch { compact_to: base(1, 1), ..entries(vec![entry(1, 2, 600)]) };
    b.write(second).await.unwrap();
    a.write(compaction(20)).await.unwrap();
    append(&mut *b, 3, 2_900).await.unwrap();
    b.write(WriteBatch { reset_to: base(1, first - 1), ..entries(vec![]) }).await.unwrap();
    for index in first..=20 {
        b.write(short(2, index)).await.unwrap();
    }
    let names = segments(process).await;
    assert!(names.contains(&segment::name(3)) && !names.contains(&segment::name(1)), "{names:?}");
    let read = read.await;
    assert!(matches!(read, Err(StorageError::Compacted { first: 21 })), "{read:?}");
}

#[test]
fn recycled_segment_does_not_return_entries_of_another_group() {
    for first in 1..10 {
        for padding in 0..8 {
            let sim = Sim::new(1);
            let process = sim.process(1);
            in_sim(&sim, async move { read_recycled_segment(&process, first, padding).await });
        }
    }
}

#[test]
fn thousand_groups_open_with_few_operations() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let log = open(&process).await;
        let mut stores: Vec<_> = (1..=1_000).map(|number| log.log(key(number))).collect();
        for store in &mut stores {
            let all = (1..=3).map(|index| entry(1, index, 10)).collect();
            store.write(entries(all)).await.unwrap();
        }
        join_all(stores.iter_mut().map(|store| store.write(compaction(3)))).await;
        drop(stores);
        log.close().await;
        let files = FaultyFiles::new(process.files("log"), u64::MAX, Fault::Once);
        let log = open_files(&process, Arc::clone(&files) as Arc<dyn Files>).await.unwrap();
        assert_eq!(log.keys().len(), 1_000);
        for number in 1..=1_000 {
            assert_eq!(log.log(key(number)).recover().await.unwrap().last.index, 3);
        }
        let operations = files.done.load(Ordering::Relaxed);
        assert!(operations < 40, "{operations} operations");
    });
}

#[test]
fn log_uses_the_space_of_unfinished_snapshots_and_reports_a_full_disk() {
    let sim = Sim::new(1);
    let (process, disk) = (sim.process(1), sim.clone());
    in_sim(&sim, async move {
        let log = open(&process).await;
        let snapshots = FileSnapshotStore::open(process.files("snapshots")).await.unwrap();
        log.add_snapshots(&snapshots);
        disk.set_free_disk_bytes(1, Some(200_000));
        let log_id = LogId { term: 1, index: 9 };
        let meta = SnapshotMeta { log_id, ..SnapshotMeta::default() };
        let mut sink = snapshots.create(meta).await.unwrap();
        sink.write_all(&[1; 3 << 16]).await.unwrap();
        sink.flush().await.unwrap();
        let (mut a, mut b) = (log.log(key(1)), log.log(key(2)));
        let mut next = 1;
        // The snapshot leaves no margin, so the disk is also full until the log takes its space.
        while next < 50 || !a.is_full() {
            append(&mut *a, next, 400).await.unwrap();
            next += 1;
        }
        assert!(next > 200, "{next} entries");
        sink.commit().await.unwrap_err();
        // Small writes still succeed.
        append(&mut *b, 1, 10).await.unwrap();
        assert!(b.is_full());
        disk.set_free_disk_bytes(1, Some(20_000));
        b.write(WriteBatch::default()).await.unwrap();
        assert!(!a.is_full() && !b.is_full());
    });
}

#[test]
fn closed_log_unlocks_its_directory() {
    futures::executor::block_on(async {
        let directory = tempfile::tempdir().unwrap();
        let files = || Arc::new(OsFiles::new(directory.path().join("log")).unwrap());
        let open = || SharedLog::open(files(), SMALL, Arc::new(Smol::new()));
        let mut closed = Vec::new();
        for index in 1..=20 {
            let log = open().await.unwrap();
            let busy = open().await.err().unwrap();
            assert!(matches!(busy, StorageError::Busy { .. }), "{busy}");
            let mut store = log.log(key(1));
            assert_eq!(store.recover().await.unwrap().last.index, index - 1);
            append(&mut *store, index, 1_000).await.unwrap();
            drop(store);
            let other = log.clone();
            log.close().await;
            assert!(other.log(key(1)).recover().await.is_err());
            assert!(other.remove(key(1)).await.is_err());
            closed.push(other);
        }
    });
}

impl SharedLog {
    /// Asserts that only this number of idle nodes use the log.
    pub(crate) fn assert_idle_nodes(&self, nodes: usize) {
        self.client().unwrap().logs.maintenance.assert_idle_nodes(nodes);
    }
}
