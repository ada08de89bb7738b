//! Reads during writes, and batches that the store must reject.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;

use super::super::directory::OpenFile;
use super::super::segment;
use super::crash::script;
use super::{SMALL, base, entries, entry, in_sim, open};
use crate::common::id::LogId;
use crate::runtime::sim::{Sim, SimProcess};
use crate::runtime::{Files as _, OpenMode, Runtime as _};
use crate::storage::{Entry, LogReader, LogStore, MemoryLogStore, Pace, StorageError, WriteBatch};

/// Reads random ranges until the writer is done, and checks each entry. Returns the number of
/// entries that were read and the number of reads that returned `Compacted`.
async fn read_concurrently(
    process: Arc<SimProcess>,
    reader: Arc<dyn LogReader>,
    written: Arc<BTreeMap<LogId, Entry>>,
    done: Arc<AtomicBool>,
    mut rng: fastrand::Rng,
) -> (usize, usize) {
    let (mut read, mut compacted, mut from) = (0, 0, 1);
    while !done.load(Ordering::Relaxed) {
        let end = from + rng.u64(1..30);
        match reader.read(from..end, rng.u64(..3_000)).await {
            Ok(entries) => {
                for (index, entry) in (from..).zip(&entries) {
                    assert_eq!(entry.log_id().index, index);
                    assert_eq!(Some(entry), written.get(&entry.log_id()));
                }
                read += entries.len();
                // At the end of the log, the reader steps back, because the log may grow or become
                // shorter.
                from = if entries.is_empty() { from.saturating_sub(3).max(1) } else { from };
                from += rng.u64(..=entries.len() as u64 / 2);
            }
            Err(StorageError::Compacted { first }) => (compacted, from) = (compacted + 1, first),
            Err(error) => panic!("{error}"),
        }
        process.timer(process.now() + Duration::from_micros(rng.u64(1..500))).await;
    }
    (read, compacted)
}

/// P41.
#[cfg(feature = "slow-tests")]
#[test]
fn concurrent_read_returns_old_new_or_compacted() {
    let script = Arc::new(script(100));
    let all = script.batches.iter().flat_map(|batch| batch.entries.clone());
    let written: Arc<BTreeMap<_, _>> = Arc::new(all.map(|entry| (entry.log_id(), entry)).collect());
    let (mut read, mut compacted) = (0, 0);
    for seed in 0..60 {
        let sim = Sim::new(seed);
        let process = sim.process(1);
        let (script, written) = (Arc::clone(&script), Arc::clone(&written));
        let counts = in_sim(&sim, async move {
            let mut store = open(&process.files("log")).await.unwrap();
            let done = Arc::new(AtomicBool::new(false));
            let readers = (0..4).map(|number| {
                let rng = fastrand::Rng::with_seed(seed * 100 + number);
                let (written, done) = (Arc::clone(&written), Arc::clone(&done));
                read_concurrently(Arc::clone(&process), store.reader(), written, done, rng)
            });
            let readers = futures::future::join_all(readers);
            let writer = async move {
                for batch in &script.batches {
                    store.write(batch.clone()).await.unwrap();
                }
                done.store(true, Ordering::Relaxed);
            };
            futures::future::join(readers, writer).await.0
        });
        read += counts.iter().map(|(read, _)| read).sum::<usize>();
        compacted += counts.iter().map(|(_, compacted)| compacted).sum::<usize>();
    }
    assert!(read > 1_000 && compacted > 100, "{read} read, {compacted} times compacted");
}

/// P53.
#[test]
fn every_range_matches_memory_store() {
    let script = script(60);
    let sim = Sim::new(1);
    let files = sim.process(1).files("log");
    let compared = in_sim(&sim, async move {
        let (mut store, mut model) = (open(&files).await.unwrap(), MemoryLogStore::new());
        let mut compared = 0;
        for (number, batch) in script.batches.into_iter().enumerate() {
            store.write(batch.clone()).await.unwrap();
            model.write(batch).await.unwrap();
            let start = store.reader.lock().start;
            let last = store.reader.lock().last();
            if number % 6 != 5 {
                continue;
            }
            for from in start.saturating_sub(3)..last + 3 {
                for end in [from.saturating_sub(1), from, from + 1, last, last + 1, u64::MAX] {
                    for max_bytes in [0, 100, 700, u64::MAX] {
                        let found = store.reader().read(from..end, max_bytes).await;
                        let expected = model.reader().read(from..end, max_bytes).await;
                        assert_eq!(format!("{found:?}"), format!("{expected:?}"), "{from}..{end}");
                        compared += 1;
                    }
                }
            }
        }
        compared
    });
    assert!(compared > 1_000, "{compared}");
}

#[test]
fn reset_releases_all_earlier_segments() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("log");
    in_sim(&sim, async move {
        let segments = || async {
            let listed = files.list().await.unwrap();
            listed.iter().filter(|(name, _)| name.starts_with("log-")).count()
        };
        let mut store = open(&files).await.unwrap();
        for index in 1..=50 {
            store.write(entries(vec![entry(1, index, 500)])).await.unwrap();
        }
        // The snapshot conflicts with all entries of this log.
        let reset = WriteBatch { reset_to: base(2, 10), ..entries(vec![]) };
        store.write(reset).await.unwrap();
        assert_eq!(segments().await, 1);
        // The earlier entries in the current segment must not delay its removal either.
        while store.segments.older.is_empty() {
            let next = store.reader.lock().last() + 1;
            store.write(entries(vec![entry(2, next, 500)])).await.unwrap();
        }
        let last = store.reader.lock().last() - 1;
        store.write(WriteBatch { compact_to: base(2, last), ..entries(vec![]) }).await.unwrap();
        assert_eq!(segments().await, 1);
    });
}

/// Otherwise, the disk space of the segment would stay in use.
#[test]
fn removed_segment_does_not_stay_open() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("log");
    in_sim(&sim, async move {
        let mut store = open(&files).await.unwrap();
        for index in 1..=50 {
            store.write(entries(vec![entry(1, index, 500)])).await.unwrap();
        }
        let number = store.segments.older[0].number;
        let id = files.open(&segment::name(number), OpenMode::Read).await.unwrap();
        let released = store.reader.segments.released();
        store.write(WriteBatch { compact_to: base(1, 45), ..entries(vec![]) }).await.unwrap();
        let opened = OpenFile { files: files.clone(), id };
        store.reader.segments.keep(number, Arc::new(opened), released);
        let closed = files.read(id, 0, 1).await.unwrap_err().kind();
        assert_eq!(closed, std::io::ErrorKind::InvalidInput);
    });
}

/// P41.
#[test]
fn read_during_reset_returns_compacted() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("log");
    let read = in_sim(&sim, async move {
        let mut store = open(&files).await.unwrap();
        for index in 1..=50 {
            store.write(entries(vec![entry(1, index, 500)])).await.unwrap();
        }
        let reader = store.reader();
        let mut read = reader.read(30..31, 0);
        assert!(read.as_mut().now_or_never().is_none());
        // The new log contains the requested index again.
        let all = (11..45).map(|index| entry(2, index, 500)).collect();
        store.write(WriteBatch { reset_to: base(2, 10), ..entries(all) }).await.unwrap();
        read.await
    });
    assert!(matches!(read, Err(StorageError::Compacted { first: 11 })), "{read:?}");
}

/// Returns invalid batches for a log with the entries 6 to 9 of term 2, and the reason for each.
pub(in crate::storage) fn invalid_batches() -> Vec<(WriteBatch, &'static str)> {
    let hole = vec![entry(2, 10, 1), entry(2, 12, 1)];
    let backwards = vec![entry(2, 10, 1), entry(2, 10, 1)];
    let no_end = vec![entry(2, u64::MAX, 1)];
    let reset = |index, all| WriteBatch { reset_to: base(3, index), ..entries(all) };
    vec![
        (entries(vec![entry(2, 11, 1)]), "a gap before its entries"),
        (entries(hole), "a gap between its entries"),
        (entries(backwards), "the same index twice"),
        (entries(vec![entry(2, 5, 1)]), "a compacted entry"),
        (reset(20, vec![entry(3, 20, 1)]), "an entry that the snapshot includes"),
        (reset(20, vec![entry(3, 10, 1)]), "an entry before the snapshot"),
        (reset(u64::MAX, vec![]), "no index after the snapshot"),
        (reset(u64::MAX - 1, no_end), "no index after its entries"),
        (WriteBatch { compact_to: base(2, 4), ..entries(vec![]) }, "a base before the current one"),
    ]
}

async fn rejects_batch(mut store: impl LogStore, batch: WriteBatch, reason: &str) {
    store.write(entries((1..=9).map(|index| entry(2, index, 1)).collect())).await.unwrap();
    store.write(WriteBatch { compact_to: base(2, 5), ..entries(vec![]) }).await.unwrap();
    let rejected = store.write(batch).await;
    assert!(matches!(rejected, Err(StorageError::Io { .. })), "{reason}: {rejected:?}");
    let again = store.write(entries(vec![entry(2, 10, 1)])).await;
    assert!(matches!(again, Err(StorageError::Poisoned)), "{reason}: final");
}

#[test]
fn batch_that_does_not_follow_the_log_is_rejected() {
    for (batch, reason) in invalid_batches() {
        let sim = Sim::new(1);
        let process = sim.process(1);
        in_sim(&sim, async move {
            let store = open(&process.files("log")).await.unwrap();
            rejects_batch(store, batch.clone(), reason).await;
            rejects_batch(MemoryLogStore::new(), batch, reason).await;
            let found = open(&process.files("log")).await.unwrap().recover().await.unwrap();
            assert_eq!((found.base.log_id.index, found.last.index), (5, 9), "{reason}");
        });
    }
}

#[test]
fn recovered_membership_does_not_retain_segment() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let mut store = open(&process.files("log")).await.unwrap();
        store.write(WriteBatch { reset_to: base(1, 5), ..entries(vec![]) }).await.unwrap();
        drop(store);
        let mut store = open(&process.files("log")).await.unwrap();
        let system = store.recover().await.unwrap().base.system;
        drop(store);
        // This is the only remaining handle. Its bytes can be made mutable if they have their own
        // memory.
        assert!(system.try_into_mut().is_ok_and(|bytes| bytes.capacity() < 100));
    });
}

/// A bad sector after the last record would also prevent a start.
#[test]
fn scrubbing_reads_the_unused_end_of_a_segment() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let mut log = open(&process.files("log")).await.unwrap();
        log.write(entries(vec![entry(1, 1, 10)])).await.unwrap();
        let (began, runtime) = (process.now(), Arc::clone(&process) as _);
        let pace = Pace { runtime, bytes_per_second: 8, is_cancelled: Box::new(|| false) };
        log.maintenance().unwrap().0.scrub(&pace).await;
        assert_eq!((process.now() - began).as_secs(), SMALL.segment_bytes / 8);
    });
}
