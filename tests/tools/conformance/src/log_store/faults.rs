//! Tests of a log store on a disk that fails, is slow, or returns damaged data.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use kontiki::storage::StorageError;

use super::crashes::{History, NO_DISK, Written};
use super::model::{BatchGenerator, Contents, Model, at, entries, entry};
use super::{LogStoreFixture, open_and_read, open_and_verify, try_open_and_read};
use crate::disk::{Disk, Image};
use crate::{CaseResult, PASSED, Required as _, Violation, not_applicable};

type Fixture = Arc<dyn LogStoreFixture>;

/// Checks that a failed disk operation, followed by a crash, loses no acknowledged batch.
pub(super) async fn disk_failure_keeps_acknowledged_batches(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };

    // Let each disk operation fail in turn, until the writes end before the failure.
    let mut step = 0;
    loop {
        disk.replace_content(Image::default());
        disk.fail_at(step);
        let (history, acknowledged) = write_until_it_fails(&fixture).await;
        if !disk.has_failed() {
            return PASSED;
        }

        disk.crash_with_seed(step as u64);
        let recovered = try_open_and_read(&*fixture).await;
        let (_, recovered) =
            recovered.required(&format!("opening after disk operation {step} failed"))?;
        if let Err(why) = history.match_prefix(&recovered, acknowledged, history.models.len() - 1) {
            return Err(Violation::new(format!(
                "after disk operation {step} failed and a crash, {why}"
            )));
        }
        step += 1;
    }
}

/// Returns all attempted batches, and how many of them were acknowledged.
async fn write_until_it_fails(fixture: &Fixture) -> (History, usize) {
    let mut history = History::new(Model::default());
    let mut generator = BatchGenerator::always_syncing(4);
    let Ok((mut store, _)) = try_open_and_read(&**fixture).await else { return (history, 0) };
    for count in 0..25 {
        let batch = generator.batch();
        history.write(&batch);
        if store.write(batch).await.is_err() {
            return (history, count);
        }
    }
    (history, 25)
}

pub(super) async fn failed_write_is_final(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };
    let mut failed = 0;
    for step in 0..40 {
        disk.replace_content(Image::default());
        let Ok((mut store, _)) = try_open_and_read(&*fixture).await else { continue };
        disk.fail_at(disk.steps() + step);

        for index in 1..=20 {
            if store.write(entries(1, index..=index)).await.is_err() {
                failed += 1;
                let again = store.write(entries(1, index..=index)).await;
                ensure!(again.is_err(), "a write succeeded after a failed one");
                let next = store.write(entries(1, index + 1..=index + 1)).await;
                ensure!(next.is_err(), "the second write after a failed one succeeded");
                break;
            }
        }
    }
    ensure!(failed > 0, "no write reported any of 40 disk failures");
    PASSED
}

/// Checks that a write whose future is dropped takes effect completely or not at all.
///
/// `history` records the expected log after each batch. `entries` takes a term and indexes.
pub(super) async fn cancelled_write_is_atomic(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };
    let mut history = History::new(Model::default());
    let (mut store, _) = open_and_read(&*fixture).await?;
    history.write(&entries(1, 1..=5));
    store.write(entries(1, 1..=5)).await.required("a write")?;

    // Cancel the second write while it waits for its fsync.
    disk.block_syncs();
    let cancelled = entries(2, 4..=9);
    history.write(&cancelled);
    let mut writing = store.write(cancelled);
    let poll = poll_once(writing.as_mut());
    ensure!(poll.is_pending(), "a synced write was acknowledged before its sync completed");
    drop(writing);
    disk.release_syncs();

    let later = entries(3, 7..=7);
    // Entry 7 needs entry 6, so this write may succeed only if the cancelled one took effect.
    let is_written = store.write(later.clone()).await.is_ok();
    if is_written {
        history.write(&later);
    }

    // The log must have all three batches, or else the first and possibly the cancelled one.
    drop(store);
    let (_, recovered) = open_and_read(&*fixture).await?;
    let (min_batches, max_batches) = if is_written { (3, 3) } else { (1, 2) };
    let batches = history.match_prefix(&recovered, min_batches, max_batches);
    batches.map_err(|why| Violation::new(format!("after a write was cancelled, {why}")))?;
    PASSED
}

pub(super) async fn reads_do_not_wait_for_writes(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };
    let (mut store, _) = open_and_read(&*fixture).await?;
    store.write(entries(1, 1..=5)).await.required("a write")?;
    let reader = store.reader();

    disk.block_syncs();
    let mut writing = store.write(entries(1, 6..=6));
    ensure!(poll_once(writing.as_mut()).is_pending(), "a write completed before its sync");

    // If the read waits for the write, it is never woken.
    let read = reader.read(2..4, u64::MAX).await.required("a read during a write")?;
    disk.release_syncs();
    writing.await.required("a write with a slow sync")?;
    ensure!(
        read == [entry(at(1, 2), 20), entry(at(1, 3), 20)],
        "a read during a write returned wrong entries"
    );
    PASSED
}

pub(super) async fn flipped_bits_are_detected(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };
    let (written, intact) = closed_log(&fixture, &disk).await?;
    let count = written.history.models.len() - 1;

    let offsets: Vec<(String, usize)> = offsets(&intact).collect();
    for (number, (name, offset)) in offsets.into_iter().enumerate() {
        let mut image = intact.clone();
        image.flip(&name, offset, 1 << (number % 8));
        disk.replace_content(image);

        let Some(recovered) = read_corrupt_log(&fixture).await? else { continue };
        if let Err(why) = written.history.match_prefix(&recovered, count - 1, count) {
            return Err(Violation::new(format!(
                "a flipped bit in byte {offset} of {name} was not detected: {why}"
            )));
        }
    }
    PASSED
}

/// Checks that a store with a missing or truncated file either reports an error, or returns only
/// data that was once written to it.
pub(super) async fn truncated_log_returns_only_written_data(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };
    let (written, intact) = closed_log(&fixture, &disk).await?;

    // Remove each file, and truncate it at many offsets.
    let missing = intact.list().into_iter().map(|(name, _)| (name, None));
    let cuts = offsets(&intact).map(|(name, offset)| (name, Some(offset)));
    for (name, cut) in missing.chain(cuts).collect::<Vec<_>>() {
        let mut image = intact.clone();
        match cut {
            None => image.remove(&name),
            Some(len) => image.cut(&name, len),
        }
        disk.replace_content(image);
        let Some(recovered) = read_corrupt_log(&fixture).await? else { continue };

        // The log may mix data from different moments, because the lost bytes may have recorded
        // that older data was deleted. So check only that each part was written at some time.
        if let Some(unwritten) = written.history.find_unwritten_data(&recovered) {
            let what = match cut {
                None => "missing".to_owned(),
                Some(len) => format!("truncated to {len} bytes"),
            };
            return Err(Violation::new(format!("{name} is {what}, and the log has {unwritten}")));
        }
    }
    PASSED
}

/// Returns a log that was closed, and the content of its disk.
async fn closed_log(fixture: &Fixture, disk: &Disk) -> Result<(Written, Image), Violation> {
    let written = Written::new(fixture, disk, 5, 20).await?;
    // Open the store once more, so that recovery has cleaned up.
    let last = &written.history.models[written.history.models.len() - 1];
    drop(open_and_verify(&**fixture, last, "after a restart").await?);
    Ok((written, disk.image()))
}

/// Returns the content of the store, or `None` if the store rejects the corrupt data.
async fn read_corrupt_log(fixture: &Fixture) -> Result<Option<Contents>, Violation> {
    match try_open_and_read(&**fixture).await {
        Ok((_, recovered)) => Ok(Some(recovered)),
        Err(StorageError::Compacted { first }) => {
            Err(Violation::new(format!("damage was reported as a compaction to {first}")))
        }
        Err(_) => Ok(None),
    }
}

/// Polls a future once.
fn poll_once<T>(future: Pin<&mut (dyn Future<Output = T> + Send + '_)>) -> Poll<T> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

/// Returns offsets in each file, most of them near its start.
fn offsets(image: &Image) -> impl Iterator<Item = (String, usize)> + use<> {
    image.list().into_iter().flat_map(|(name, len)| {
        let near = 0..len.min(200);
        let far = (200..len).step_by((len / 400).max(1));
        near.chain(far).map(move |at| (name.clone(), at)).collect::<Vec<_>>()
    })
}
