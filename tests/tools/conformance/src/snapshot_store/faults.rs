//! Tests of a snapshot store on a disk that crashes, fails, or returns damaged data.

use std::sync::Arc;

use kontiki::storage::{SnapshotMeta, SnapshotStore};

use super::{SnapshotStoreFixture, begin, commit, list, meta, pattern, read};
use crate::disk::{Image, Unsynced};
use crate::{CaseResult, PASSED, Required as _, Violation, not_applicable};

type Fixture = Arc<dyn SnapshotStoreFixture>;

pub(super) async fn crash_at_any_step_leaves_whole_snapshots(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };
    let store = fixture.open().await.required("opening the store")?;
    // The expected snapshots after each commit. The third one replaces the first.
    let mut history = vec![(0, Vec::new())];
    for (index, seed, len) in [(1, 1, 150_000), (2, 2, 3_000), (1, 3, 70_000)] {
        let bytes = pattern(seed, len);
        let meta = commit(&*store, meta(1, index), &bytes).await?;
        let mut now: Vec<(SnapshotMeta, Vec<u8>)> = history[history.len() - 1].1.clone();
        now.retain(|(old, _)| old.log_id != meta.log_id);
        now.push((meta, bytes));
        now.sort_by_key(|(meta, _)| std::cmp::Reverse(meta.log_id));
        history.push((disk.steps(), now));
    }
    drop(store);
    let mut crashes = disk.crashes();
    while let Some((step, crash_point)) = crashes.next() {
        let certain = history.iter().rposition(|(at, _)| *at <= step).unwrap_or(0);
        let random = (0..4).map(|n| Unsynced::Random(4 * step as u64 + n));
        for unsynced in [Unsynced::Lost, Unsynced::Kept].into_iter().chain(random) {
            disk.insert(crash_point.crash(unsynced));
            let found = everything(&fixture).await?;
            let states = history[certain..].iter().take(2);
            let known = states.into_iter().any(|(_, state)| *state == found);
            let snapshots: Vec<_> = found.iter().map(|(meta, _)| meta).collect();
            ensure!(
                known,
                "after a crash before disk operation {step}, the store contains {snapshots:?}"
            );
        }
    }
    PASSED
}

/// Returns all snapshots with their data.
async fn everything(fixture: &Fixture) -> Result<Vec<(SnapshotMeta, Vec<u8>)>, Violation> {
    let store = fixture.open().await.required("opening the store after a crash")?;
    let mut all = Vec::new();
    for meta in list(&*store).await? {
        let bytes = read(&*store, &meta, 0).await?;
        all.push((meta, bytes));
    }
    Ok(all)
}

pub(super) async fn disk_failure_keeps_committed_snapshots(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };
    let store = fixture.open().await.required("opening the store")?;
    let (old, new) = (pattern(1, 100_000), pattern(2, 150_000));
    commit(&*store, meta(1, 1), &old).await?;
    drop(store);
    let whole = disk.image();
    for step in 0.. {
        disk.insert(whole.clone());
        let store = fixture.open().await.required("opening the store")?;
        disk.fail_at(disk.steps() + step);
        let committed = match begin(&*store, meta(1, 2), &new).await {
            Ok(sink) => sink.commit().await.is_ok(),
            Err(_) => false,
        };
        drop(store);
        let failed = disk.has_failed();
        disk.crash_with_seed(step as u64);
        let found = everything(&fixture).await?;
        let wanted = |meta: &SnapshotMeta| if meta.log_id.index == 1 { &old } else { &new };
        let is_correct = found.iter().all(|(meta, bytes)| bytes == wanted(meta));
        ensure!(is_correct, "after disk operation {step} failed, a snapshot has different data");
        let remains = found.iter().any(|(meta, _)| meta.log_id.index == 1);
        ensure!(remains, "after disk operation {step} failed, another snapshot is missing");
        let is_durable = found.len() == 2 || !committed;
        ensure!(
            is_durable,
            "disk operation {step} failed, and a snapshot is missing although `commit` succeeded"
        );
        if !failed {
            break;
        }
    }
    PASSED
}

pub(super) async fn damage_is_detected(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };
    let store = fixture.open().await.required("opening the store")?;
    let bytes = pattern(1, 150_000);
    let committed = commit(&*store, meta(1, 1), &bytes).await?;
    drop(store);
    let whole = disk.image();
    for (name, len) in whole.list() {
        let offsets =
            (0..len.min(300)).chain((300..len).step_by(997)).chain(len.max(300) - 300..len);
        for at in offsets {
            for cut in [false, true] {
                let mut image = whole.clone();
                match cut {
                    true => image.cut(&name, at),
                    false => image.flip(&name, at, 1 << (at % 8)),
                }
                disk.insert(image);
                let found = damaged(&fixture, &committed).await;
                let what = if cut { "truncated" } else { "damaged" };
                let wrong = found.is_some_and(|found| found != bytes);
                ensure!(
                    !wrong,
                    "{name} is {what} at byte {at}, and reading returned different data"
                );
            }
        }
    }
    PASSED
}

/// Reads a snapshot that may be damaged. Returns `None` if the store reports an error.
async fn damaged(fixture: &Fixture, committed: &SnapshotMeta) -> Option<Vec<u8>> {
    let store = fixture.open().await.ok()?;
    let listed = store.list().await.ok()?;
    // Not listing the snapshot is correct. Listing different metadata is a violation.
    let found = listed.first()?;
    if found != committed {
        return Some(b"different metadata".to_vec());
    }
    let mut reader = store.open(found, 0).await.ok()?;
    let mut bytes = Vec::new();
    crate::read_all(&mut reader, &mut bytes).await.ok()?;
    Some(bytes)
}

pub(super) async fn uncommitted_data_is_deleted(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };
    let store = fixture.open().await.required("opening the store")?;
    commit(&*store, meta(1, 1), &pattern(1, 10_000)).await?;
    for index in 2..12 {
        drop(begin(&*store, meta(1, index), &pattern(index, 300_000)).await?);
    }
    commit_another(&*store).await?;
    let used = disk.image().used();
    ensure!(
        used < 400_000,
        "{used} bytes are in use after 10 snapshots of 300,000 bytes were dropped"
    );
    let unfinished = begin(&*store, meta(1, 20), &pattern(20, 300_000)).await?;
    drop((unfinished, store));
    disk.insert(disk.image());
    let store = fixture.open().await.required("opening the store after a crash")?;
    commit_another(&*store).await?;
    let used = disk.image().used();
    ensure!(used < 100_000, "{used} bytes are in use after a crash, for 20,000 committed bytes");
    disk.insert(Image::default());
    PASSED
}

/// Commits another snapshot. After that, the data of dropped snapshots must be deleted.
async fn commit_another(store: &dyn SnapshotStore) -> Result<(), Violation> {
    commit(store, meta(2, 1), &pattern(2, 10_000)).await.map(drop)
}

const NO_DISK: &str = "the store does not use `Files`";
