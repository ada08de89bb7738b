//! Tests of a snapshot store on a disk that crashes, fails, or returns damaged data.

use std::sync::Arc;

use kontiki::storage::{SnapshotMeta, SnapshotStore};

use super::{SnapshotStoreFixture, begin, commit, list, meta, pattern, read};
use crate::disk::{Image, Unsynced};
use crate::{CaseResult, PASSED, Required as _, Violation, not_applicable};

type Fixture = Arc<dyn SnapshotStoreFixture>;

/// Checks that a crash before any disk operation leaves all committed snapshots, and no partial
/// one.
pub(super) async fn crash_at_any_step_leaves_whole_snapshots(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };
    let store = fixture.open().await.required("opening the store")?;

    // Record the expected content after each commit. The third snapshot replaces the first.
    let mut history = vec![Committed { disk_steps: 0, snapshots: Vec::new() }];
    let term = 1;
    for (index, seed, len) in [(1, 1, 150_000), (2, 2, 3_000), (1, 3, 70_000)] {
        let bytes = pattern(seed, len);
        let stored = commit(&*store, meta(term, index), &bytes).await?;

        let mut snapshots = history[history.len() - 1].snapshots.clone();
        snapshots.retain(|(old, _)| old.log_id != stored.log_id);
        snapshots.push((stored, bytes));
        // A store lists its newest snapshot first.
        snapshots.sort_by_key(|(snapshot, _)| std::cmp::Reverse(snapshot.log_id));
        history.push(Committed { disk_steps: disk.steps(), snapshots });
    }
    drop(store);

    let mut crashes = disk.crashes();
    while let Some((step, crash_point)) = crashes.next() {
        let last_commit = history.iter().rposition(|state| state.disk_steps <= step).unwrap_or(0);
        let seeds_per_step = 4;
        let first_seed = seeds_per_step * step as u64;
        let random_losses = (first_seed..first_seed + seeds_per_step).map(Unsynced::Random);
        for unsynced in [Unsynced::Lost, Unsynced::Kept].into_iter().chain(random_losses) {
            disk.replace_content(crash_point.crash(unsynced));
            let recovered = read_all_snapshots(&fixture).await?;

            // The last completed commit must have survived, and the next one may have.
            let mut permitted = history[last_commit..].iter().take(2);
            let is_permitted = permitted.any(|state| state.snapshots == recovered);
            let listed: Vec<_> = recovered.iter().map(|(snapshot, _)| snapshot).collect();
            ensure!(
                is_permitted,
                "after a crash before disk operation {step}, the store contains {listed:?}"
            );
        }
    }
    PASSED
}

/// The content of a store after a commit.
struct Committed {
    /// The number of disk operations when the commit returned.
    disk_steps: usize,
    /// The snapshots with their data, newest first.
    snapshots: Vec<(SnapshotMeta, Vec<u8>)>,
}

/// Returns all snapshots with their data.
async fn read_all_snapshots(fixture: &Fixture) -> Result<Vec<(SnapshotMeta, Vec<u8>)>, Violation> {
    let store = fixture.open().await.required("opening the store after a crash")?;
    let mut snapshots = Vec::new();
    for meta in list(&*store).await? {
        let bytes = read(&*store, &meta, 0).await?;
        snapshots.push((meta, bytes));
    }
    Ok(snapshots)
}

/// Checks that a failed disk operation neither loses nor corrupts a committed snapshot.
pub(super) async fn disk_failure_keeps_committed_snapshots(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };

    // Prepare a disk with one snapshot.
    let store = fixture.open().await.required("opening the store")?;
    let term = 1;
    let old_index = 1;
    let new_index = 2;
    // Each index also is the seed of the data.
    let old_data = pattern(old_index, 100_000);
    let new_data = pattern(new_index, 150_000);
    commit(&*store, meta(term, old_index), &old_data).await?;
    drop(store);
    let with_old_snapshot = disk.image();

    // Write a second snapshot, and let each of its disk operations fail in turn.
    for step in 0.. {
        disk.replace_content(with_old_snapshot.clone());
        let store = fixture.open().await.required("opening the store")?;
        disk.fail_at(disk.steps() + step);
        let committed = match begin(&*store, meta(term, new_index), &new_data).await {
            Ok(sink) => sink.commit().await.is_ok(),
            Err(_) => false,
        };
        drop(store);
        let has_injected_failure = disk.has_failed();

        // After a crash, the old snapshot must exist, and the new one if it was committed.
        disk.crash_with_seed(step as u64);
        let recovered = read_all_snapshots(&fixture).await?;
        let expected_data = |snapshot: &SnapshotMeta| {
            if snapshot.log_id.index == old_index { &old_data } else { &new_data }
        };
        let is_correct = recovered.iter().all(|(snapshot, bytes)| bytes == expected_data(snapshot));
        ensure!(is_correct, "after disk operation {step} failed, a snapshot has different data");
        let has_old_snapshot =
            recovered.iter().any(|(snapshot, _)| snapshot.log_id.index == old_index);
        ensure!(
            has_old_snapshot,
            "after disk operation {step} failed, another snapshot is missing"
        );
        let is_durable = recovered.len() == 2 || !committed;
        ensure!(
            is_durable,
            "disk operation {step} failed, and a snapshot is missing although `commit` succeeded"
        );

        // If the writes ended before the failure, all their operations have been tested.
        if !has_injected_failure {
            break;
        }
    }
    PASSED
}

/// Checks that a truncated file or a flipped bit never makes the store return wrong data.
///
/// The test data comes from `meta(term, index)` and `pattern(seed, len)`.
pub(super) async fn damage_is_detected(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };
    let store = fixture.open().await.required("opening the store")?;
    let bytes = pattern(1, 150_000);
    let committed = commit(&*store, meta(1, 1), &bytes).await?;
    drop(store);
    let intact = disk.image();

    let edge_bytes = 300;
    let sample_stride = 997;
    for (name, len) in intact.list() {
        // Try each byte near both ends of the file, and a sample of the other bytes.
        let head = 0..len.min(edge_bytes);
        let sample = (edge_bytes..len).step_by(sample_stride);
        let tail = len.saturating_sub(edge_bytes)..len;
        for offset in head.chain(sample).chain(tail) {
            for truncates in [false, true] {
                let mut image = intact.clone();
                if truncates {
                    image.cut(&name, offset);
                } else {
                    let bit_mask = 1 << (offset % 8);
                    image.flip(&name, offset, bit_mask);
                }
                disk.replace_content(image);

                // The store may report an error or omit the snapshot (both give `None`), but must
                // not return wrong data.
                let data = read_corrupt_snapshot(&fixture, &committed).await;
                let what = if truncates { "truncated" } else { "damaged" };
                let is_wrong = data.is_some_and(|data| data != bytes);
                ensure!(
                    !is_wrong,
                    "{name} is {what} at byte {offset}, and reading returned different data"
                );
            }
        }
    }
    PASSED
}

/// Reads a snapshot that may be damaged. Returns `None` if the store reports an error.
async fn read_corrupt_snapshot(fixture: &Fixture, committed: &SnapshotMeta) -> Option<Vec<u8>> {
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

/// Checks that unfinished snapshots leak no disk space. A store may delay the cleanup until its
/// next commit.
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

    // Simulate a crash that keeps all written data, including that of an unfinished snapshot.
    let unfinished = begin(&*store, meta(1, 20), &pattern(20, 300_000)).await?;
    drop((unfinished, store));
    disk.replace_content(disk.image());
    let store = fixture.open().await.required("opening the store after a crash")?;
    commit_another(&*store).await?;
    let used = disk.image().used();
    ensure!(used < 100_000, "{used} bytes are in use after a crash, for 20,000 committed bytes");
    disk.replace_content(Image::default());
    PASSED
}

/// Commits another snapshot. After that, the data of dropped snapshots must be deleted.
async fn commit_another(store: &dyn SnapshotStore) -> Result<(), Violation> {
    commit(store, meta(2, 1), &pattern(2, 10_000)).await.map(drop)
}

const NO_DISK: &str = "the store does not use `Files`";
