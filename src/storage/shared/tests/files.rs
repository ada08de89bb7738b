//! One directory for the snapshots of several groups.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{in_sim, key};
use crate::common::id::LogId;
use crate::runtime::sim::Sim;
use crate::runtime::{Files, OsFiles};
use crate::storage::file::tests::crash::{Fault, FaultyFiles};
use crate::storage::shared::SharedFiles;
use crate::storage::{FileSnapshotStore, SnapshotMeta, SnapshotStore as _, StorageError};

async fn save(store: &FileSnapshotStore, index: u64, text: &str) -> Result<(), StorageError> {
    let meta = SnapshotMeta { log_id: LogId { term: 1, index }, ..SnapshotMeta::default() };
    let mut sink = store.create(meta).await?;
    sink.write_all(text.as_bytes()).await.map_err(StorageError::io("writing"))?;
    sink.commit().await.map(drop)
}

/// Returns the index and the content of each snapshot.
async fn read_all(store: &FileSnapshotStore) -> Vec<(u64, String)> {
    let mut all = Vec::new();
    for meta in store.list().await.unwrap() {
        let mut text = String::new();
        let mut reader = store.open(&meta, 0).await.unwrap();
        reader.read_to_string(&mut text).await.unwrap();
        all.push((meta.log_id.index, text));
    }
    all
}

#[test]
fn stores_in_one_directory_are_separate() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let mut kept = Vec::new();
        for round in 0..2 {
            let files = SharedFiles::open(process.files("snapshots")).await.unwrap();
            let busy = SharedFiles::open(process.files("snapshots")).await.unwrap_err();
            assert!(matches!(busy, StorageError::Busy { .. }), "{busy}");
            let a = FileSnapshotStore::open(files.part(key(1))).await.unwrap();
            let b = FileSnapshotStore::open(files.part(key(2))).await.unwrap();
            if round == 0 {
                save(&a, 1, "a1").await.unwrap();
                save(&b, 1, "b1").await.unwrap();
                save(&a, 2, "a2").await.unwrap();
                // Replaces the first one, with another length.
                save(&b, 1, "other b1").await.unwrap();
                a.remove_older(LogId { term: 1, index: 2 }).await.unwrap();
            }
            assert_eq!(read_all(&a).await, [(2, "a2".to_owned())]);
            assert_eq!(read_all(&b).await, [(1, "other b1".to_owned())]);
            assert_eq!(files.keys(), [key(1), key(2)]);
            if round == 1 {
                files.remove(key(1)).await.unwrap();
                // A snapshot can outlast the shutdown of its node.
                save(&a, 3, "late").await.unwrap_err();
                drop(a);
                files.remove(key(3)).await.unwrap();
                assert_eq!(files.keys(), [key(2)]);
                assert_eq!(read_all(&b).await.len(), 1);
            }
            // The directory is unlocked, although a store still exists.
            files.close();
            b.list().await.unwrap_err();
            kept.push(b);
        }
        let left = process.files("snapshots").list().await.unwrap();
        assert_eq!(left.len(), 1, "{left:?}");
    });
}

#[test]
fn opening_many_stores_needs_no_file_operations() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let files = FaultyFiles::new(process.files("snapshots"), u64::MAX, Fault::Once);
        let shared = SharedFiles::open(Arc::clone(&files) as Arc<dyn Files>).await.unwrap();
        let before = files.done.load(Ordering::Relaxed);
        for number in 1..=100 {
            let store = FileSnapshotStore::open(shared.part(key(number))).await.unwrap();
            assert_eq!(store.list().await.unwrap(), []);
        }
        assert_eq!(files.done.load(Ordering::Relaxed), before);
    });
}

/// After a failed operation, its effect is unknown, so the directory is listed again.
#[test]
fn lengths_are_correct_after_every_fault() {
    for at in 0.. {
        let sim = Sim::new(at);
        let process = sim.process(1);
        let occurred = in_sim(&sim, async move {
            let inner = process.files("snapshots");
            let files = FaultyFiles::new(Arc::clone(&inner), at, Fault::Once);
            let shared = SharedFiles::open(Arc::clone(&files) as Arc<dyn Files>).await;
            let Ok(shared) = shared else { return true };
            let part = shared.part(key(1));
            if let Ok(store) = FileSnapshotStore::open(Arc::clone(&part)).await {
                for index in 1..=3 {
                    let _ = save(&store, index, &"text".repeat(40_000)).await;
                    let _ = store.remove_older(LogId { term: 1, index }).await;
                }
            }
            let occurred = files.done.load(Ordering::Relaxed) > at;
            if let Ok(listed) = part.list().await {
                let prefix = format!("{}-", key(1));
                let real = inner.list().await.unwrap().into_iter();
                let real = real.map(|(name, len)| (name.replace(&prefix, ""), len));
                assert_eq!(listed, real.collect::<Vec<_>>(), "operation {at}");
            }
            occurred
        });
        if !occurred {
            assert!(at > 20, "{at} operations");
            break;
        }
    }
}

/// A program that cleans up temporary files may delete the directory of a running server.
#[test]
fn deleted_directory_is_created_again() {
    futures::executor::block_on(async {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("snapshots");
        let files = || Arc::new(OsFiles::new(&path).unwrap());
        let shared = SharedFiles::open(files()).await.unwrap();
        let store = FileSnapshotStore::open(shared.part(key(1))).await.unwrap();
        for index in 1..=3 {
            save(&store, index, "text").await.unwrap();
            assert_eq!(read_all(&store).await, [(index, "text".to_owned())]);
            std::fs::remove_dir_all(&path).unwrap();
            if index == 2 {
                assert_eq!(store.list().await.unwrap(), []);
            }
        }
        save(&store, 4, "text").await.unwrap();
        let other = SharedFiles::open(files()).await;
        assert!(matches!(other, Err(StorageError::Busy { .. })), "the lock was released");
    });
}
