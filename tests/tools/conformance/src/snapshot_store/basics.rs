//! Tests of a snapshot store without failures.

use std::sync::Arc;

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::storage::{SnapshotMeta, SnapshotStore};

use super::{SnapshotStoreFixture, begin, commit, list, meta, pattern, read};
use crate::{CaseResult, PASSED, Required as _, Violation};

type Fixture = Arc<dyn SnapshotStoreFixture>;

async fn open(fixture: &Fixture) -> Result<Arc<dyn SnapshotStore>, Violation> {
    fixture.open().await.required("opening the store")
}

pub(super) async fn new_store_is_empty(fixture: Fixture) -> CaseResult {
    for _ in 0..2 {
        let listed = list(&*open(&fixture).await?).await?;
        ensure!(listed.is_empty(), "a new store contains {listed:?}");
    }
    PASSED
}

/// Checks that committed snapshots survive a restart and a crash. The first has large data, and the
/// second has large metadata but no data.
///
/// The test data comes from `meta(term, index)` and `pattern(seed, len)`.
pub(super) async fn committed_snapshot_is_durable(fixture: Fixture) -> CaseResult {
    let start_offset = 0;
    let bytes = pattern(1, 100_000);
    let mut large_meta = meta(3, 8);
    large_meta.system = pattern(2, 100_000).into();

    let store = open(&fixture).await?;
    let first = commit(&*store, meta(2, 7), &bytes).await?;
    let second = commit(&*store, large_meta, b"").await?;
    let newest_first = [second.clone(), first.clone()];
    let listed = list(&*store).await?;
    ensure!(listed == newest_first, "after two commits, `list` returned {listed:?}");
    drop(store);

    for crash in [false, true] {
        if crash {
            fixture.crash().await;
        }
        let store = open(&fixture).await?;
        let listed = list(&*store).await?;
        let when = if crash { "a crash" } else { "a restart" };
        ensure!(
            listed == newest_first,
            "after {when}, `list` returned {listed:?} instead of {newest_first:?}"
        );

        let first_data = read(&*store, &first, start_offset).await?;
        let second_data = read(&*store, &second, start_offset).await?;
        ensure!(
            first_data == bytes && second_data.is_empty(),
            "after {when}, a snapshot has different data"
        );
    }
    PASSED
}

pub(super) async fn data_is_preserved_exactly(fixture: Fixture) -> CaseResult {
    let store = open(&fixture).await?;
    let lengths = [0, 1, 2, 511, 512, 4_096, 65_535, 65_536, 65_537, 131_072, 3 << 20];
    for (index, len) in (1..).zip(lengths) {
        let bytes = pattern(index, len);

        // Write the data at once.
        let whole = commit(&*store, meta(1, index), &bytes).await?;
        ensure!(
            read(&*store, &whole, 0).await? == bytes,
            "a snapshot of {len} bytes was returned changed"
        );

        // Write the same data in parts, and flush some of them.
        let mut sink = store.create(meta(2, index)).await.required("creating a snapshot")?;
        for (number, piece) in bytes.chunks(len / 7 + 1).enumerate() {
            sink.write_all(piece).await.required("writing a part of a snapshot")?;
            if number % 2 == 0 {
                sink.flush().await.required("flushing a snapshot")?;
            }
        }
        sink.close().await.required("closing a snapshot")?;
        let pieces = sink.commit().await.required("committing a snapshot")?;
        let data = read(&*store, &pieces, 0).await?;
        ensure!(data == bytes, "a snapshot of {len} bytes, written in parts, was returned changed");
    }
    PASSED
}

pub(super) async fn uncommitted_snapshot_is_invisible(fixture: Fixture) -> CaseResult {
    let store = open(&fixture).await?;
    let old = commit(&*store, meta(1, 5), b"old").await?;
    let mut sink = begin(&*store, meta(1, 9), &pattern(1, 200_000)).await?;
    sink.flush().await.required("flushing a snapshot")?;
    sink.close().await.required("closing a snapshot")?;

    let listed = list(&*store).await?;
    ensure!(listed == [old], "before the commit, `list` returned {listed:?}");
    let is_rejected = store.open(&meta(1, 9), 0).await.is_err();
    ensure!(is_rejected, "a snapshot was opened before its commit");

    sink.commit().await.required("committing a snapshot")?;
    ensure!(list(&*store).await?.len() == 2, "`list` does not return a committed snapshot");
    PASSED
}

/// Checks that a snapshot that is dropped before its commit leaves no trace, even if it has the
/// same index as an existing one.
pub(super) async fn dropped_snapshot_is_discarded(fixture: Fixture) -> CaseResult {
    let store = open(&fixture).await?;
    let old = commit(&*store, meta(1, 5), b"old").await?;

    for index in [5, 9] {
        drop(begin(&*store, meta(1, index), &pattern(index, 200_000)).await?);
        let listed = list(&*store).await?;
        ensure!(
            listed == [old.clone()],
            "after a snapshot was dropped, `list` returned {listed:?}"
        );
    }
    ensure!(read(&*store, &old, 0).await? == b"old", "dropping a snapshot changed another one");

    let again = commit(&*store, meta(1, 9), b"again").await?;
    ensure!(
        read(&*store, &again, 0).await? == b"again",
        "a snapshot written after a dropped one has different data"
    );

    drop(store);
    let listed = list(&*open(&fixture).await?).await?;
    ensure!(listed == [again, old], "after a restart, `list` returned {listed:?}");
    PASSED
}

pub(super) async fn crash_discards_unfinished_snapshots(fixture: Fixture) -> CaseResult {
    let mut wanted: Vec<SnapshotMeta> = Vec::new();
    for index in 1..=10 {
        let store = open(&fixture).await?;
        let listed = list(&*store).await?;
        ensure!(
            listed == wanted,
            "after a crash, `list` returned {listed:?} instead of {wanted:?}"
        );

        let committed = commit(&*store, meta(1, index), &pattern(index, 70_000)).await?;
        wanted.insert(0, committed);

        let mut sink = begin(&*store, meta(1, index + 1), &pattern(0, 150_000)).await?;
        sink.flush().await.required("flushing a snapshot")?;
        drop((sink, store));
        fixture.crash().await;
    }
    PASSED
}

pub(super) async fn newest_snapshot_is_listed_first(fixture: Fixture) -> CaseResult {
    let store = open(&fixture).await?;
    let places = [(2, 10), (1, 30), (3, 9), (3, 100), (10, 20), (2, 9), (2, 1_000_000_000_000)];
    for (term, index) in places {
        commit(&*store, meta(term, index), b"x").await?;
    }
    drop(store);

    let listed = list(&*open(&fixture).await?).await?;
    let mut wanted = places.to_vec();
    wanted.sort_unstable();
    wanted.reverse();
    let found: Vec<_> = listed.iter().map(|meta| (meta.log_id.term, meta.log_id.index)).collect();
    ensure!(found == wanted, "`list` returned the order {found:?}");
    PASSED
}

pub(super) async fn commit_replaces_same_log_id(fixture: Fixture) -> CaseResult {
    let store = open(&fixture).await?;
    let old = commit(&*store, meta(1, 5), &pattern(1, 100_000)).await?;

    let mut new_meta = meta(1, 5);
    new_meta.system = "another membership".into();
    let sink = begin(&*store, new_meta, b"new").await?;
    ensure!(list(&*store).await? == [old.clone()], "the snapshot was replaced before the commit");
    let data = read(&*store, &old, 0).await?;
    ensure!(data == pattern(1, 100_000), "the snapshot was overwritten before the commit");

    let new = sink.commit().await.required("replacing a snapshot")?;
    drop(store);
    let store = open(&fixture).await?;
    let listed = list(&*store).await?;
    ensure!(listed == [new.clone()], "after a replacement, `list` returned {listed:?}");
    ensure!(read(&*store, &new, 0).await? == b"new", "after a replacement, the data is different");
    PASSED
}

/// Checks that two snapshots whose writes are interleaved keep their own data. If they have the
/// same index, the second commit replaces the first.
///
/// The test data comes from `meta(term, index)` and `pattern(seed, len)`.
pub(super) async fn concurrent_snapshots_are_isolated(fixture: Fixture) -> CaseResult {
    let start_offset = 0;
    let store = open(&fixture).await?;
    for [first_index, second_index] in [[1, 2], [3, 3]] {
        let first_data = pattern(1, 200_000);
        let second_data = pattern(2, 150_000);
        let mut first_sink = begin(&*store, meta(1, first_index), &first_data[..70_000]).await?;
        let mut second_sink =
            begin(&*store, meta(1, second_index), &second_data[..100_000]).await?;
        first_sink
            .write_all(&first_data[70_000..])
            .await
            .required("writing the first of two snapshots")?;
        second_sink
            .write_all(&second_data[100_000..])
            .await
            .required("writing the second of two snapshots")?;

        let first = first_sink.commit().await.required("committing the first of two snapshots")?;
        let data = read(&*store, &first, start_offset).await?;
        ensure!(data == first_data, "the first of two concurrent snapshots has different data");

        let second =
            second_sink.commit().await.required("committing the second of two snapshots")?;
        let data = read(&*store, &second, start_offset).await?;
        ensure!(data == second_data, "the second of two concurrent snapshots has different data");
        if first.log_id != second.log_id {
            let data = read(&*store, &first, start_offset).await?;
            ensure!(data == first_data, "the second of two concurrent snapshots changed the first");
        }
    }
    PASSED
}

pub(super) async fn reading_starts_at_any_offset(fixture: Fixture) -> CaseResult {
    let store = open(&fixture).await?;
    let bytes = pattern(1, 200_000);
    let meta = commit(&*store, meta(1, 1), &bytes).await?;
    for from in [0, 1, 511, 65_535, 65_536, 65_537, 131_072, 199_999, 200_000] {
        let data = read(&*store, &meta, from as u64).await?;
        ensure!(data == bytes[from..], "reading from byte {from} returned different data");
    }
    PASSED
}

pub(super) async fn reading_back_has_no_effect(fixture: Fixture) -> CaseResult {
    let store = open(&fixture).await?;
    let bytes = pattern(1, 200_000);
    let mut sink = begin(&*store, meta(1, 1), &[]).await?;
    let is_supported = sink.read_back(0).await.required("reading back")?.is_some();

    for (before, len) in [(0, 10), (10, 131_072), (131_072, 200_000)] {
        sink.write_all(&bytes[before..len]).await.required("writing after reading back")?;
        for from in [0, 8, len / 2, len - 1, len] {
            let reader = sink.read_back(from as u64).await.required("reading back")?;
            ensure!(reader.is_some() == is_supported, "`read_back` returns `None` only sometimes");
            let Some(mut reader) = reader else { continue };
            let mut data = Vec::new();
            crate::read_all(&mut reader, &mut data).await.required("reading back")?;
            ensure!(data == bytes[from..len], "reading back from byte {from} of {len} differs");
        }
    }

    ensure!(list(&*store).await?.is_empty(), "a snapshot is listed before its commit");
    let meta = sink.commit().await.required("committing after reading back")?;
    ensure!(read(&*store, &meta, 0).await? == bytes, "reading back has changed the snapshot");
    PASSED
}

pub(super) async fn concurrent_readers_are_supported(fixture: Fixture) -> CaseResult {
    let store = open(&fixture).await?;
    let bytes = pattern(1, 200_000);
    let meta = commit(&*store, meta(1, 1), &bytes).await?;

    let mut readers = Vec::new();
    for from in [0, 100_000, 0, 50_000] {
        let reader = store.open(&meta, from as u64).await.required("opening a snapshot")?;
        readers.push((reader, bytes[from..].to_vec()));
    }

    for _ in 0..10 {
        for (reader, rest) in &mut readers {
            let mut piece = vec![0; rest.len().min(10_000)];
            reader.read_exact(&mut piece).await.required("one of several concurrent reads")?;
            let wanted: Vec<u8> = rest.drain(..piece.len()).collect();
            ensure!(piece == wanted, "one of several concurrent readers returned different data");
        }
    }
    PASSED
}

pub(super) async fn reader_outlives_its_snapshot(fixture: Fixture) -> CaseResult {
    let store = open(&fixture).await?;
    let bytes = pattern(1, 300_000);
    for replaced in [false, true] {
        let snapshot = commit(&*store, meta(1, 1), &bytes).await?;
        let mut reader = store.open(&snapshot, 0).await.required("opening a snapshot")?;
        let mut data = vec![0; 1_000];
        reader.read_exact(&mut data).await.required("reading a snapshot")?;

        let what = if replaced {
            commit(&*store, meta(1, 1), &pattern(2, 300_000)).await?;
            "replaced"
        } else {
            store.remove(&snapshot).await.required("removing a snapshot during a read")?;
            "removed"
        };

        let rest = reader.read_to_end(&mut data).await;
        rest.required(&format!("reading a snapshot that was {what}"))?;
        ensure!(data == bytes, "reading a snapshot that was {what} returned different data");
    }
    PASSED
}

pub(super) async fn removed_snapshot_does_not_reappear(fixture: Fixture) -> CaseResult {
    let store = open(&fixture).await?;
    let kept = commit(&*store, meta(1, 1), b"one").await?;
    let removed = commit(&*store, meta(1, 2), b"two").await?;

    for _ in 0..2 {
        store.remove(&removed).await.required("removing a snapshot, possibly again")?;
        let listed = list(&*store).await?;
        ensure!(listed == [kept.clone()], "after `remove`, `list` returned {listed:?}");
    }
    let is_gone = store.open(&removed, 0).await.is_err();
    ensure!(is_gone, "a removed snapshot was opened");

    drop(store);
    fixture.crash().await;
    let store = open(&fixture).await?;
    let listed = list(&*store).await?;
    ensure!(listed == [kept.clone()], "after `remove` and a crash, `list` returned {listed:?}");
    ensure!(read(&*store, &kept, 0).await? == b"one", "the remaining snapshot has different data");
    PASSED
}

pub(super) async fn older_snapshots_are_removed(fixture: Fixture) -> CaseResult {
    let store = open(&fixture).await?;
    commit(&*store, meta(1, 1), b"one").await?;
    commit(&*store, meta(1, 9), b"two").await?;
    let kept = commit(&*store, meta(2, 5), b"three").await?;
    let newer = commit(&*store, meta(2, 7), b"four").await?;
    store.remove_older(kept.log_id).await.required("removing older snapshots")?;
    let listed = list(&*store).await?;
    ensure!(listed == [newer, kept], "after `remove_older`, `list` returned {listed:?}");
    PASSED
}

pub(super) async fn opening_missing_snapshot_fails(fixture: Fixture) -> CaseResult {
    let store = open(&fixture).await?;
    commit(&*store, meta(1, 1), b"one").await?;
    for (term, index) in [(1, 2), (2, 1)] {
        let is_missing = store.open(&meta(term, index), 0).await.is_err();
        ensure!(is_missing, "a missing snapshot was opened");
    }
    PASSED
}
