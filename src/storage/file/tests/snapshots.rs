//! Tests that snapshots are complete or absent after any failure, and that corruption is detected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::crash::{Fault, FaultyFiles};
use super::in_sim;
use crate::common::id::LogId;
use crate::runtime::sim::{Sim, SimFiles};
use crate::runtime::{FileOp, Files, OpenMode, Runtime as _};
use crate::storage::{
    FileSnapshotStore, SnapshotMeta, SnapshotSink, SnapshotStore as _, StorageError,
};

const NAME: &str = "snapshot-00000000000000000001-00000000000000000009";

fn meta(index: u64) -> SnapshotMeta {
    let log_id = LogId { term: 1, index };
    SnapshotMeta { log_id, system: Bytes::from_static(b"system"), size_bytes: 0 }
}

/// Returns bytes that differ between chunks.
fn bytes(seed: u8, len: usize) -> Vec<u8> {
    (0..len).map(|at| u8::try_from(at % 253).unwrap() ^ seed).collect()
}

async fn store(files: &Arc<SimFiles>) -> FileSnapshotStore {
    FileSnapshotStore::open(Arc::clone(files) as Arc<dyn Files>).await.unwrap()
}

async fn write(
    store: &FileSnapshotStore,
    index: u64,
    bytes: &[u8],
) -> Result<Box<dyn SnapshotSink>, StorageError> {
    let mut sink = store.create(meta(index)).await?;
    sink.write_all(bytes).await.map_err(StorageError::io("writing a snapshot"))?;
    Ok(sink)
}

async fn snapshot(
    store: &FileSnapshotStore,
    index: u64,
    bytes: &[u8],
) -> Result<SnapshotMeta, StorageError> {
    write(store, index, bytes).await?.commit().await
}

/// The log may be on the same disk, and its fsync would wait for the whole state.
#[test]
fn large_snapshot_is_fsynced_in_steps() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("snapshots");
    in_sim(&sim, async move {
        let store = store(&files).await;
        let mut sink = write(&store, 9, &vec![0; 1 << 20]).await.unwrap();
        sink.flush().await.unwrap();
        files.fail_next_sync();
        let written = sink.write_all(&vec![0; 2 << 20]).await;
        written.expect_err("nothing is fsynced before the commit");
    });
}

async fn read(
    store: &FileSnapshotStore,
    meta: &SnapshotMeta,
    from: u64,
) -> std::io::Result<Vec<u8>> {
    let mut read = Vec::new();
    let mut reader = store.open(meta, from).await.map_err(std::io::Error::other)?;
    reader.read_to_end(&mut read).await?;
    Ok(read)
}

/// The contents of all snapshots by index.
type All = BTreeMap<u64, Vec<u8>>;

async fn all(store: &FileSnapshotStore) -> All {
    let mut all = All::new();
    for meta in store.list().await.unwrap() {
        assert_eq!(&meta.system[..], b"system");
        all.insert(meta.log_id.index, read(store, &meta, 0).await.unwrap());
    }
    all
}

#[test]
fn reads_from_any_offset_and_lists_newest_first() {
    let sim = Sim::new(8);
    let files = sim.process(1).files("snapshots");
    in_sim(&sim, async move {
        let store = store(&files).await;
        let bytes = bytes(0, 200_000);
        let meta = snapshot(&store, 9, &bytes).await.unwrap();
        assert_eq!(meta.size_bytes, 200_000);
        snapshot(&store, 5, b"old").await.unwrap();
        snapshot(&store, 7, b"").await.unwrap();
        let listed = store.list().await.unwrap();
        assert_eq!(listed.iter().map(|m| m.log_id.index).collect::<Vec<_>>(), [9, 7, 5]);
        for from in [0, 1, 65_535, 65_536, 100_000, 199_999, 200_000, 900_000] {
            let remaining = bytes.get(usize::try_from(from).unwrap()..).unwrap_or_default();
            assert_eq!(read(&store, &meta, from).await.unwrap(), remaining);
        }
        assert_eq!(read(&store, &listed[1], 0).await.unwrap(), b"");
        let mut reader = store.open(&meta, 0).await.unwrap();
        store.remove(&meta).await.unwrap();
        store.remove(&meta).await.unwrap();
        assert_eq!(store.list().await.unwrap().len(), 2);
        let mut remaining = Vec::new();
        reader.read_to_end(&mut remaining).await.unwrap();
        assert_eq!(remaining, bytes, "an open reader stays usable");
        let missing = store.open(&meta, 0).await.map(|_| ());
        assert!(matches!(missing, Err(StorageError::Io { .. })), "{missing:?}");
    });
}

#[test]
fn dropped_snapshot_leaves_no_files() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("snapshots");
    in_sim(&sim, async move {
        let store = store(&files).await;
        for index in 1..=5 {
            drop(write(&store, index, &bytes(1, 100_000)).await.unwrap());
            let listed = files.list().await.unwrap();
            assert!(listed.len() <= 1, "{listed:?}");
        }
        assert_eq!(store.list().await.unwrap(), []);
        assert_eq!(files.list().await.unwrap(), []);
    });
}

/// P41.
#[test]
fn concurrent_snapshots_of_same_entry_do_not_mix() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("snapshots");
    in_sim(&sim, async move {
        let store = store(&files).await;
        // Only whole chunks, so that both files have chunks of the same length at the same offsets.
        let (old_bytes, new_bytes) = (bytes(1, 2 << 16), bytes(2, 140_000));
        let mut first = write(&store, 9, &old_bytes[..100_000]).await.unwrap();
        let mut second = write(&store, 9, &new_bytes[..70_000]).await.unwrap();
        first.write_all(&old_bytes[100_000..]).await.unwrap();
        let old = first.commit().await.unwrap();
        assert_eq!(read(&store, &old, 0).await.unwrap(), old_bytes);
        let mut reader = store.open(&old, 0).await.unwrap();
        second.write_all(&new_bytes[70_000..]).await.unwrap();
        let new = second.commit().await.unwrap();
        assert_eq!(all(&store).await, All::from([(9, new_bytes.clone())]));
        assert_eq!(read(&store, &new, 0).await.unwrap(), new_bytes);
        let mut remaining = Vec::new();
        reader.read_to_end(&mut remaining).await.unwrap();
        assert_eq!(remaining, old_bytes, "an open reader stays usable");
        // The metadata of the replaced snapshot does not match the new one.
        read(&store, &old, 0).await.unwrap_err();
    });
}

#[test]
fn snapshot_with_failed_write_is_not_committed() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("snapshots");
    in_sim(&sim, async move {
        // The first operations succeed: list, sync, create, write one chunk. The second chunk
        // fails.
        let faulty = FaultyFiles::new(files, 4, Fault::Once);
        let store = FileSnapshotStore::open(faulty).await.unwrap();
        let mut sink = store.create(meta(9)).await.unwrap();
        let mut failed = 0;
        // The writer ignores the errors.
        for chunk in bytes(1, 200_000).chunks(1_000) {
            failed += u32::from(sink.write_all(chunk).await.is_err());
        }
        assert!(failed > 0);
        let rejected = sink.commit().await;
        assert!(matches!(rejected, Err(StorageError::Io { .. })), "{rejected:?}");
        assert_eq!(all(&store).await, All::new());
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn list_succeeds_during_writes_and_removals() {
    for seed in 0..50 {
        let sim = Sim::new(seed);
        let process = sim.process(1);
        in_sim(&sim, async move {
            let store = store(&process.files("snapshots")).await;
            let done = AtomicBool::new(false);
            let pause = || process.timer(process.now() + Duration::from_micros(5));
            let change = async {
                for index in 1..10_u64 {
                    let len = 100 * usize::try_from(index).unwrap();
                    let meta = snapshot(&store, index, &bytes(1, len)).await.unwrap();
                    // Snapshot 1 is replaced by larger ones. The others are created and removed.
                    snapshot(&store, 1, &bytes(1, len + 50)).await.unwrap();
                    store.remove(&meta).await.unwrap();
                }
                done.store(true, Ordering::Relaxed);
            };
            let list = async {
                while !done.load(Ordering::Relaxed) {
                    store.list().await.unwrap();
                    pause().await;
                }
            };
            futures::future::join(change, list).await;
        });
    }
}

/// Changes the file of a snapshot and reads the snapshot again.
fn after(change: impl FnOnce(&mut Vec<u8>)) -> Result<Vec<u8>, String> {
    let sim = Sim::new(1);
    let files = sim.process(1).files("snapshots");
    let mut file = in_sim(&sim, async move {
        snapshot(&store(&files).await, 9, &bytes(3, 150_000)).await.unwrap();
        let file = files.open(NAME, OpenMode::Read).await.unwrap();
        files.read(file, 0, 1_000_000).await.unwrap().to_vec()
    });
    change(&mut file);
    let files = sim.process(1).files("snapshots");
    in_sim(&sim, async move {
        let id = files.open(NAME, OpenMode::Create).await.unwrap();
        files.run(vec![FileOp::Write { file: id, at: 0, parts: vec![file.into()] }]).await.unwrap();
        let store = store(&files).await;
        let listed = match store.list().await {
            Err(error @ StorageError::Corrupt { .. }) => return Err(error.to_string()),
            listed => listed.unwrap(),
        };
        assert_eq!(listed.len(), 1);
        assert_eq!(&listed[0].system[..], b"system");
        read(&store, &listed[0], 0).await.map_err(|error| error.to_string())
    })
}

#[cfg(feature = "slow-tests")]
#[test]
fn damaged_snapshot_returns_error_never_wrong_bytes() {
    let len = 150_000 + 3 * 4 + 1 + 3 * 8 + 6 + 16;
    assert_eq!(after(|file| assert_eq!(file.len(), len)), Ok(bytes(3, 150_000)));
    let mut rng = fastrand::Rng::with_seed(1);
    let locations = (0..len).filter(|at| *at > 150_000 || at % 1_009 == 0 || at % 65_540 < 8);
    for at in locations {
        after(|file| file[at] ^= 1 << rng.u8(..8)).expect_err("a flipped bit");
    }
    for at in (0..len).filter(|at| *at > 149_900 || at % 5_003 == 0) {
        after(|file| file.truncate(at)).expect_err("truncated");
        after(|file| file[at..].fill(0)).expect_err("zeros at the end");
    }
    let swapped = after(|file| {
        let (first, second) = file.split_at_mut(65_540);
        first.swap_with_slice(&mut second[..65_540]);
    });
    swapped.expect_err("two swapped chunks");
    let missing = after(|file| drop(file.drain(..65_540))).unwrap_err();
    let before = after(|file| file.splice(0..0, [0; 8]).for_each(drop)).unwrap_err();
    assert!(missing.contains(NAME) && before.contains(NAME), "{missing}, {before}: listed");
    let later = after(|file| *file.last_mut().unwrap() = 2).unwrap_err();
    assert!(later.contains("version 2"), "{later}");
    let endless = after(|file| file[len - 16..len - 12].fill(0xff)).unwrap_err();
    assert!(endless.contains(NAME), "{endless}");
}

#[test]
fn renamed_snapshot_file_is_corrupt() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("snapshots");
    let listed = in_sim(&sim, async move {
        let store = store(&files).await;
        snapshot(&store, 9, b"bytes").await.unwrap();
        let to = NAME.replace('9', "8");
        files.run(vec![FileOp::Rename { from: NAME.to_owned(), to }]).await.unwrap();
        store.list().await
    });
    assert!(matches!(listed, Err(StorageError::Corrupt { .. })), "{listed:?}");
}

#[test]
fn damaged_snapshot_does_not_hide_a_newer_one() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("snapshots");
    in_sim(&sim, async move {
        let store = store(&files).await;
        snapshot(&store, 9, b"old").await.unwrap();
        let newer = snapshot(&store, 20, b"new").await.unwrap();
        files.open(NAME, OpenMode::Create).await.unwrap();
        assert_eq!(store.list().await.unwrap(), std::slice::from_ref(&newer));
        store.remove(&newer).await.unwrap();
        let listed = store.list().await;
        assert!(matches!(listed, Err(StorageError::Corrupt { .. })), "{listed:?}");
    });
}

#[test]
fn damaged_snapshot_is_removed_with_the_older_ones() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("snapshots");
    in_sim(&sim, async move {
        let store = store(&files).await;
        for index in [5, 9] {
            snapshot(&store, index, b"old").await.unwrap();
        }
        let newer = snapshot(&store, 20, b"new").await.unwrap();
        files.open(NAME, OpenMode::Create).await.unwrap();
        store.remove_older(newer.log_id).await.unwrap();
        assert_eq!(files.list().await.unwrap().len(), 1);
        assert_eq!(store.list().await.unwrap(), [newer]);
    });
}

/// The number of steps in [`step`]. [`states`] has the snapshots before and after each step.
const STEPS: usize = 5;

async fn step(store: &FileSnapshotStore, number: usize) -> Result<(), StorageError> {
    match number {
        0 => snapshot(store, 9, &bytes(1, 150_000)).await.map(drop),
        1 => write(store, 20, &bytes(2, 70_000)).await.map(drop),
        2 => snapshot(store, 9, &bytes(3, 100)).await.map(drop),
        3 => snapshot(store, 30, &bytes(4, 70_000)).await.map(drop),
        _ => store.remove(&meta(9)).await,
    }
}

fn states() -> [All; STEPS + 1] {
    let (long, short, new) = (bytes(1, 150_000), bytes(3, 100), bytes(4, 70_000));
    let (first, second) = (All::from([(9, long)]), All::from([(9, short.clone())]));
    let both = All::from([(9, short), (30, new.clone())]);
    [All::new(), first.clone(), first, second, both, All::from([(30, new)])]
}

/// Runs the steps until a fault, optionally simulates a power loss, and checks the remaining
/// snapshots. Returns whether the fault occurred.
fn check_recovery(seed: u64, at: u64, fault: Fault, power: bool) -> bool {
    let sim = Sim::new(seed);
    let faulty = FaultyFiles::new(sim.process(1).files("snapshots"), at, fault);
    let done = Arc::new(AtomicUsize::new(0));
    let (files, kept) = (Arc::clone(&faulty), Arc::clone(&done));
    in_sim(&sim, async move {
        let Ok(store) = FileSnapshotStore::open(files).await else { return };
        while kept.load(Ordering::Relaxed) < STEPS
            && step(&store, kept.load(Ordering::Relaxed)).await.is_ok()
        {
            kept.fetch_add(1, Ordering::Relaxed);
        }
    });
    let fault_occurred = faulty.done.load(Ordering::Relaxed) > at;
    drop(faulty);
    if power {
        sim.kill(1);
    }
    let read_snapshots = || {
        let files = sim.process(1).files("snapshots");
        in_sim(&sim, async move {
            let store = store(&files).await;
            let listed = files.list().await.unwrap();
            assert!(listed.iter().all(|(name, _)| !name.starts_with("tmp-")), "{listed:?}");
            all(&store).await
        })
    };
    let (found, done) = (read_snapshots(), done.load(Ordering::Relaxed));
    let expected = &states()[done..(done + 2).min(STEPS + 1)];
    assert!(expected.contains(&found), "seed {seed}, operation {at}: {done} steps");
    sim.kill(1);
    assert!(read_snapshots() == found, "seed {seed}, operation {at}: opened again");
    fault_occurred
}

#[cfg(feature = "slow-tests")]
#[test]
fn snapshot_is_complete_or_absent_after_any_failure() {
    for seed in 0..4 {
        for (fault, power) in [(Fault::Killed, true), (Fault::Killed, false), (Fault::Once, true)] {
            let last = (0..).find(|at| !check_recovery(seed, *at, fault, power)).unwrap();
            assert!(last > 20, "{last} operations");
        }
    }
}
