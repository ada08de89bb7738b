//! Replaces the end of a log, with a fault at every file operation.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::crash::{Fault, FaultyFiles, read_log, state};
use super::{SMALL, contents, entries, entry, in_sim, open};
use crate::common::id::{ClusterId, GroupId};
use crate::runtime::Files;
use crate::runtime::sim::Sim;
use crate::storage::file::FileLogStore;
use crate::storage::{
    HardState, Identity, LogStore as _, MemoryLogStore, StorageError, WriteBatch,
};

const ENTRIES: u64 = 30;
/// The first replaced entry.
const FROM: u64 = 7;

/// The log before the replacement.
fn old_batches() -> Vec<WriteBatch> {
    let identity =
        Identity { cluster: ClusterId::from_random(1, 1), node: 7.into(), group: GroupId(0) };
    let first = WriteBatch { identity: Some(identity), ..entries(vec![entry(1, 1, 10)]) };
    let rest = (2..=ENTRIES).map(|index| entries(vec![entry(1, index, 400)]));
    std::iter::once(first).chain(rest).collect()
}

/// A new end that needs several segments, and changes of the metadata.
fn new_batches() -> Vec<WriteBatch> {
    let mut all: Vec<_> =
        (FROM..=ENTRIES).map(|index| entries(vec![entry(1, index, 401)])).collect();
    let identity =
        Identity { cluster: ClusterId::from_random(2, 2), node: 7.into(), group: GroupId(0) };
    all.push(WriteBatch {
        identity: Some(identity),
        hard_state: Some(HardState::new(2, None, ENTRIES + 1)),
        ..entries(vec![entry(2, ENTRIES + 1, 10)])
    });
    all
}

/// Returns the contents of the log before and after the replacement.
fn states(sim: &Sim) -> (String, String) {
    in_sim(sim, async {
        let mut model = MemoryLogStore::new();
        for batch in old_batches() {
            model.write(batch).await.unwrap();
        }
        let (found, all) = contents(&mut model).await;
        let old = state(&found, &all);
        let mut new = new_batches();
        let last = new.pop().unwrap();
        // One batch, because each one would otherwise remove the later entries.
        let all = new.into_iter().flat_map(|batch| batch.entries).chain(last.entries).collect();
        model.write(WriteBatch { entries: all, ..last }).await.unwrap();
        let (found, all) = contents(&mut model).await;
        (old, state(&found, &all))
    })
}

fn write_old(sim: &Sim) {
    let files = sim.process(1).files("log");
    in_sim(sim, async move {
        let mut store = open(&files).await.unwrap();
        for batch in old_batches() {
            store.write(batch).await.unwrap();
        }
    });
}

async fn replace(files: Arc<dyn Files>) -> Result<(), StorageError> {
    let mut writer = FileLogStore::open(files, SMALL).await?.replace_end();
    for batch in new_batches() {
        if let Err(error) = writer.write(&batch).await {
            writer.discard().await;
            return Err(error);
        }
    }
    writer.commit().await
}

/// Replaces the end with a fault. Returns whether the fault occurred, and the result.
fn replace_with(sim: &Sim, at: u64, fault: Fault) -> (bool, Result<(), StorageError>) {
    let files = FaultyFiles::new(sim.process(1).files("log"), at, fault);
    let kept = Arc::clone(&files);
    let result = in_sim(sim, async move { replace(kept).await });
    (files.done.load(Ordering::Relaxed) > at, result)
}

fn read(sim: &Sim) -> String {
    let files = sim.process(1).files("log");
    in_sim(sim, async move { read_log(files).await.unwrap() })
}

/// After a fault, the log is either the old or the new one, and the replacement can be repeated.
fn check_every_operation(fault: Fault, power_loss: bool) {
    let (old, new) = states(&Sim::new(0));
    let mut outcomes = [0; 2];
    for at in 0.. {
        let sim = Sim::new(at);
        write_old(&sim);
        let (occurred, result) = replace_with(&sim, at, fault);
        if power_loss {
            sim.kill(1);
            // Another fault occurs while a node starts.
            let files = FaultyFiles::new(sim.process(1).files("log"), at % 13, Fault::Killed);
            let _ = in_sim(&sim, async move { read_log(files).await });
            sim.kill(1);
        }
        let found = read(&sim);
        assert!(found == old || found == new, "operation {at}: {found}");
        assert!(found == new || result.is_err(), "operation {at}");
        outcomes[usize::from(found == new)] += 1;
        if found == old {
            replace_with(&sim, u64::MAX, fault).1.unwrap();
        }
        sim.kill(1);
        assert_eq!(read(&sim), new, "operation {at}: repeated");
        let names = in_sim(&sim, {
            let files = sim.process(1).files("log");
            async move { files.list().await.unwrap() }
        });
        assert!(names.iter().all(|(name, _)| !name.starts_with("spare-")), "{names:?}");
        if !occurred {
            break;
        }
    }
    assert!(outcomes[0] > 30 && outcomes[1] > 3, "{outcomes:?}");
}

#[test]
fn interrupted_replacement_has_full_effect_or_none() {
    check_every_operation(Fault::Killed, false);
}

#[test]
fn replacement_survives_power_loss_at_every_operation() {
    check_every_operation(Fault::Killed, true);
}

#[test]
fn failed_operation_does_not_damage_the_log() {
    check_every_operation(Fault::Once, false);
}

#[test]
fn full_disk_prevents_a_replacement_without_damage() {
    let sim = Sim::new(5);
    write_old(&sim);
    let before = read(&sim);
    let files = sim.process(1).files("log");
    let (used, left) = in_sim(&sim, async move {
        let size = async || {
            let listed = files.list().await.unwrap();
            listed.iter().map(|(_, len)| len).sum::<u64>()
        };
        let used = size().await;
        files.set_max_bytes(Some(used + 6_000));
        let failed = replace(Arc::clone(&files) as Arc<dyn Files>).await;
        assert!(matches!(failed, Err(StorageError::Io { .. })), "{failed:?}");
        (used, size().await)
    });
    assert_eq!(left, used, "the disk is as full as before");
    assert_eq!(read(&sim), before);
}

#[test]
fn log_is_locked_and_readable_during_a_replacement() {
    let sim = Sim::new(6);
    write_old(&sim);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let store = open(&process.files("log")).await.unwrap();
        let reader = store.reader();
        let mut writer = store.replace_end();
        writer.write(&new_batches()[0]).await.unwrap();
        let second = open(&process.files("log")).await;
        assert!(matches!(second, Err(StorageError::Busy { .. })), "{second:?}");
        assert_eq!(reader.read(FROM..FROM + 1, 0).await.unwrap(), [entry(1, FROM, 400)]);
    });
}
