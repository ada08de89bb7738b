use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::metadata::Metadata;
use super::segment::{Format, SegmentStart, first_parts};
use super::{FileLogStore, FileStoreConfig, record};
use crate::common::id::{ClusterId, GroupId, LogId};
use crate::runtime::sim::{Sim, SimFiles};
use crate::runtime::{FileOp, Files, OpenMode, OsFiles, Runtime as _};
use crate::storage::{
    Base, Entry, HardState, Identity, LogStore as _, MemoryLogStore, Recovered, StorageError,
    WriteBatch,
};

pub(in crate::storage) mod crash;
pub(in crate::storage) mod damage;
mod descriptors;
pub(in crate::storage) mod fixtures;
mod in_use;
mod lookalikes;
mod new_end;
pub(in crate::storage) mod reads;
mod snapshots;
mod space;

const HOUR: Duration = Duration::from_secs(3600);
pub(in crate::storage) const SMALL: FileStoreConfig = FileStoreConfig { segment_bytes: 4096 };

pub(in crate::storage) fn entry(term: u64, index: u64, len: usize) -> Entry {
    let fill = u8::try_from(index % 251).unwrap();
    Entry::application(LogId { term, index }, &vec![fill; len])
}

pub(in crate::storage) fn entries(all: Vec<Entry>) -> WriteBatch {
    WriteBatch { entries: all, sync: true, ..WriteBatch::default() }
}

pub(in crate::storage) fn base(term: u64, index: u64) -> Option<Base> {
    Some(Base { log_id: LogId { term, index }, system: Bytes::from_static(b"system") })
}

async fn open(files: &Arc<SimFiles>) -> Result<FileLogStore, StorageError> {
    FileLogStore::open(Arc::clone(files) as Arc<dyn Files>, SMALL).await
}

/// Opens a log that begins with the record 1 if it is new, as in releases up to 0.1.3.
async fn open_old(files: &Arc<SimFiles>) -> Result<FileLogStore, StorageError> {
    if files.list().await.unwrap().is_empty() {
        let start = SegmentStart { format: Format::Single, sequence: 1, last_index: 0 };
        let (parts, _) = first_parts(1, start, &record::encode(&Metadata::default().batch()));
        let file = files.open("log-00000000000000000001.seg", OpenMode::Create).await.unwrap();
        let allocate = FileOp::SetLen { file, len: SMALL.segment_bytes };
        let write = FileOp::Write { file, at: 0, parts };
        files.run(vec![allocate, write, FileOp::SyncData { file }]).await.unwrap();
        files.close(file);
    }
    open(files).await
}

/// Recovers a store and reads all its entries.
pub(in crate::storage) async fn contents(
    store: &mut (impl crate::storage::LogStore + ?Sized),
) -> (Recovered, Vec<Entry>) {
    let recovered = store.recover().await.unwrap();
    let first = recovered.base.log_id.index + 1;
    let mut all = Vec::new();
    while first + (all.len() as u64) <= recovered.last.index {
        let next = first + all.len() as u64;
        all.extend(store.reader().read(next..recovered.last.index + 1, 500).await.unwrap());
    }
    (recovered, all)
}

pub(in crate::storage) fn in_sim<T: Send + 'static>(
    sim: &Sim,
    test: impl Future<Output = T> + Send + 'static,
) -> T {
    sim.run_until(HOUR, test).unwrap()
}

/// Returns a random batch that is valid for the log in its current state.
fn random_batch(rng: &mut fastrand::Rng, term: &mut u64, log: &Recovered) -> WriteBatch {
    let (base_index, last) = (log.base.log_id.index, log.last.index);
    let mut batch = WriteBatch { sync: true, ..WriteBatch::default() };
    match rng.u8(..20) {
        0 => batch.reset_to = base(*term, last + rng.u64(..5)),
        1..=3 if last > base_index => {
            let to = rng.u64(base_index + 1..=last);
            let at = log.terms.partition_point(|run| run.index <= to) - 1;
            batch.compact_to = base(log.terms[at].term, to);
        }
        4 => {
            let identity = Identity {
                cluster: ClusterId::from_random(1, 2),
                node: 7.into(),
                group: GroupId(0),
            };
            batch.identity = Some(identity);
        }
        _ => {
            *term += rng.u64(..2);
            let replace = if rng.u8(..4) == 0 { rng.u64(..=(last - base_index).min(4)) } else { 0 };
            let first = last - replace + 1;
            let count = rng.u64(1..6);
            let len = if rng.u8(..30) == 0 { 6_000 } else { rng.usize(..300) };
            batch.entries = (first..first + count).map(|index| entry(*term, index, len)).collect();
        }
    }
    batch.hard_state = rng.bool().then(|| HardState::new(*term, Some(3.into()), last));
    batch
}

/// P51.
#[test]
fn recovered_log_matches_model_after_random_crashes() {
    for seed in 0..150 {
        let sim = Sim::new(seed);
        let mut rng = fastrand::Rng::with_seed(seed);
        let (model, mut term) = (MemoryLogStore::new(), 1);
        for _ in 0..6 {
            let files = sim.process(1).files("log");
            let (mut store, found, all) = in_sim(&sim, async move {
                let mut store = open(&files).await.unwrap();
                let (found, all) = contents(&mut store).await;
                (store, found, all)
            });
            let mut copy = model.clone();
            let (expected, expected_all) = in_sim(&sim, async move { contents(&mut copy).await });
            let found = Recovered { dropped_bytes: 0, ..found };
            assert_eq!(format!("{found:?}"), format!("{expected:?}"), "seed {seed}");
            assert_eq!(all, expected_all, "seed {seed}");
            for _ in 0..rng.usize(1..40) {
                let mut copy = model.clone();
                let now = in_sim(&sim, async move { copy.recover().await.unwrap() });
                let batch = random_batch(&mut rng, &mut term, &now);
                let same = batch.clone();
                store = in_sim(&sim, async move {
                    store.write(batch).await.unwrap();
                    store
                });
                let mut copy = model.clone();
                in_sim(&sim, async move { copy.write(same).await.unwrap() });
            }
            // The crash interrupts one more batch at a random moment. It survives completely or not
            // at all.
            let mut copy = model.clone();
            let now = in_sim(&sim, async move { copy.recover().await.unwrap() });
            let batch = random_batch(&mut rng, &mut term, &now);
            let same = batch.clone();
            sim.process(1).spawn(Box::pin(async move {
                let _ = store.write(batch).await;
            }));
            sim.run_for(Duration::from_micros(rng.u64(..6_000)));
            sim.kill(1);
            let files = sim.process(1).files("log");
            let after = in_sim(&sim, async move {
                let (found, all) = contents(&mut open(&files).await.unwrap()).await;
                format!("{:?}", (Recovered { dropped_bytes: 0, ..found }, all))
            });
            let mut copy = model.clone();
            let without = in_sim(&sim, async move { format!("{:?}", contents(&mut copy).await) });
            if after != without {
                let mut copy = model.clone();
                in_sim(&sim, async move { copy.write(same).await.unwrap() });
            }
        }
    }
}

/// P26.
#[test]
fn watermark_detects_lost_synced_records() {
    let sim = Sim::new(3);
    let process = sim.process(1);
    let files = process.files("log");
    let outcome = in_sim(&sim, async move {
        let config = FileStoreConfig { segment_bytes: 1 << 20 };
        let mut store = FileLogStore::open(files.clone() as Arc<dyn Files>, config).await.unwrap();
        for index in 1..=70 {
            store.write(entries(vec![entry(1, index, 40)])).await.unwrap();
        }
        drop(store);
        let file = files.open("log-00000000000000000001.seg", OpenMode::Write).await.unwrap();
        let zeros = Bytes::from(vec![0; 6_000]);
        files.run(vec![FileOp::Write { file, at: 3_000, parts: vec![zeros] }]).await.unwrap();
        drop(files);
        let files = process.files("log");
        FileLogStore::open(files, config).await.map(|_| ())
    });
    assert!(matches!(outcome, Err(StorageError::Corrupt { .. })), "{outcome:?}");
}

/// The process ends directly after the result, so only the watermark is lost.
#[test]
fn durable_batch_is_reported_before_the_watermark() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("log");
    let store = in_sim(&sim, async move {
        let mut store = open(&files).await.unwrap();
        store.write(entries(vec![entry(1, 1, 10)])).await.unwrap();
        store
    });
    sim.exit(1);
    drop(store);
    let files = sim.process(1).files("log");
    in_sim(&sim, async move {
        assert_eq!(watermark_bytes(&files).await, 0);
        let mut store = open(&files).await.unwrap();
        assert_eq!(contents(&mut store).await.1, [entry(1, 1, 10)]);
        store.write(entries(vec![entry(1, 2, 10)])).await.unwrap();
        // Follows the last write.
        files.run(vec![]).await.unwrap();
        assert!(watermark_bytes(&files).await > 0);
    });
}

async fn watermark_bytes(files: &SimFiles) -> u64 {
    let listed = files.list().await.unwrap();
    listed.iter().find(|(name, _)| name == "watermark").map_or(0, |(_, len)| *len)
}

/// P52.
#[test]
fn failed_sync_is_final_and_second_open_is_rejected() {
    let sim = Sim::new(4);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let files = process.files("log");
        let mut store = open(&files).await.unwrap();
        let second = open(&process.files("log")).await;
        assert!(matches!(second, Err(StorageError::Busy { .. })));
        files.fail_next_sync();
        let failed = store.write(entries(vec![entry(1, 1, 10)])).await;
        assert!(matches!(failed, Err(StorageError::Io { .. })));
        let again = store.write(entries(vec![entry(1, 1, 10)])).await;
        assert!(matches!(again, Err(StorageError::Poisoned)));
        files.run(vec![]).await.unwrap();
        assert_eq!(watermark_bytes(&files).await, 0, "the batch is not durable");
    });
}

#[test]
fn full_disk_returns_error_without_corruption() {
    let sim = Sim::new(5);
    let files = sim.process(1).files("log");
    let kept = Arc::clone(&files);
    let last = in_sim(&sim, async move {
        let mut store = open(&kept).await.unwrap();
        kept.set_max_bytes(Some(20_000));
        let mut index = 1;
        while store.write(entries(vec![entry(1, index, 300)])).await.is_ok() {
            index += 1;
        }
        index - 1
    });
    sim.kill(1);
    let files = sim.process(1).files("log");
    files.set_max_bytes(None);
    let found =
        in_sim(
            &sim,
            async move { open(&files).await.unwrap().recover().await.unwrap().last.index },
        );
    assert!(last > 10 && (last..=last + 1).contains(&found), "{last} {found}");
}

#[test]
fn compacted_segments_are_recycled() {
    let sim = Sim::new(7);
    let files = sim.process(1).files("log");
    let names = in_sim(&sim, async move {
        let mut store = open(&files).await.unwrap();
        for index in 1..=200 {
            store.write(entries(vec![entry(1, index, 100)])).await.unwrap();
            if index % 20 == 0 {
                let compact = WriteBatch { compact_to: base(1, index - 5), ..entries(vec![]) };
                store.write(compact).await.unwrap();
            }
        }
        files.list().await.unwrap()
    });
    assert!(names.len() <= 5, "{names:?}");
}

#[test]
fn oversized_segment_is_not_recycled() {
    let sim = Sim::new(7);
    let files = sim.process(1).files("log");
    let names = in_sim(&sim, async move {
        let mut store = open(&files).await.unwrap();
        let compact = |to| WriteBatch { compact_to: base(1, to), ..entries(vec![]) };
        store.write(entries(vec![entry(1, 1, 100)])).await.unwrap();
        store.write(entries(vec![entry(1, 2, 100_000)])).await.unwrap();
        // The first segment becomes the spare, and the spare becomes the current one. No spare is
        // left when the oversized segment is removed.
        store.write(compact(1)).await.unwrap();
        store.write(entries(vec![entry(1, 3, 3_000)])).await.unwrap();
        store.write(entries(vec![entry(1, 4, 1_000)])).await.unwrap();
        assert_eq!(
            store.segments.older.iter().map(|older| older.len > 4096).collect::<Vec<_>>(),
            [true, false]
        );
        assert!(store.writer.spare.is_none());
        store.write(compact(2)).await.unwrap();
        files.list().await.unwrap()
    });
    assert!(names.iter().all(|(_, len)| *len <= SMALL.segment_bytes), "{names:?}");
}

#[test]
fn real_directory_keeps_log_and_rejects_second_open() {
    futures::executor::block_on(async {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let open = || FileLogStore::open(Arc::new(OsFiles::new(&path).unwrap()), SMALL);
        let mut store = open().await.unwrap();
        for index in 1..=100 {
            store.write(entries(vec![entry(1, index, 100)])).await.unwrap();
        }
        let rejected = open().await.unwrap_err();
        assert!(matches!(rejected, StorageError::Busy { .. }));
        let expected = format!("{} is in use by another process", path.display());
        assert_eq!(rejected.to_string(), expected);
        drop(store);
        let mut store = open().await.unwrap();
        let (recovered, all) = contents(&mut store).await;
        assert_eq!((recovered.last.index, all.len()), (100, 100));
        let files = OsFiles::new(directory.path()).unwrap();
        let outside = files.open("../elsewhere", OpenMode::Create).await;
        assert_eq!(outside.unwrap_err().kind(), std::io::ErrorKind::InvalidInput);
    });
}

#[test]
fn directory_is_unlocked_when_last_handle_is_dropped() {
    futures::executor::block_on(async {
        let directory = tempfile::tempdir().unwrap();
        for round in 0..300 {
            let files = OsFiles::new(directory.path()).unwrap();
            assert!(files.lock().await.is_ok(), "round {round}");
            files.list().await.unwrap();
        }
    });
}
