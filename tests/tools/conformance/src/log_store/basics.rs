//! Tests of a log store without failures.

use std::sync::Arc;

use futures::future::join;
use kontiki::storage::{Entry, HardState, Identity, LogReader, LogStore, StorageError, WriteBatch};
use kontiki::{ClusterId, GroupId};

use super::model::{Model, PAYLOAD_LEN, at, base, change, entries, entry, identity};
use super::{LogStoreFixture, open_and_read, open_and_verify};
use crate::{CaseResult, PASSED, Required as _, Violation};

type Fixture = Arc<dyn LogStoreFixture>;

/// A store and its expected content.
struct TestedLog {
    fixture: Fixture,
    store: Box<dyn LogStore>,
    model: Model,
}

impl TestedLog {
    async fn new(fixture: Fixture) -> Result<Self, Violation> {
        let model = Model::default();
        let store = open_and_verify(&*fixture, &model, "initially").await?;
        Ok(Self { fixture, store, model })
    }

    async fn write(&mut self, batch: WriteBatch) -> Result<(), Violation> {
        self.model.write(&batch);
        self.store.write(batch).await.required("a write")
    }

    /// Opens the store again and checks its content.
    async fn reopen_and_verify(self, when: &str) -> Result<Self, Violation> {
        let Self { fixture, store, model } = self;
        drop(store);
        let store =
            open_and_verify(&*fixture, &model, &format!("after {when} and a restart")).await?;
        Ok(Self { fixture, store, model })
    }
}

pub(super) async fn new_store_is_empty(fixture: Fixture) -> CaseResult {
    let log = TestedLog::new(fixture).await?;
    log.reopen_and_verify("no writes").await?;
    PASSED
}

pub(super) async fn all_data_is_recovered(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    let first = WriteBatch {
        identity: Some(identity()),
        hard_state: Some(HardState::new(3, Some(7.into()), 2)),
        ..entries(3, 1..=5)
    };
    log.write(first).await?;
    log = log.reopen_and_verify("one batch with all fields").await?;

    log.write(entries(4, 6..=6)).await?;
    log.write(entries(4, 7..=9)).await?;
    log = log.reopen_and_verify("three batches").await?;

    log.write(entries(5, 10..=10)).await?;
    log.reopen_and_verify("a batch that follows a restart").await?;
    PASSED
}

pub(super) async fn entries_are_preserved_exactly(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    for (index, len) in (1..).zip([0, 1, 2, 7, 8, 9, 255, 4_095, 4_096, 65_536, 1 << 20]) {
        let log_id = at(u64::MAX - 1, index);
        let written = if index % 3 == 0 { change(log_id, len) } else { entry(log_id, len) };
        let batch =
            WriteBatch { entries: vec![written.clone()], sync: true, ..WriteBatch::default() };
        log.write(batch).await?;

        let read = read(&*log.store.reader(), index, index + 1).await?;
        ensure!(read == [written], "an entry of {len} bytes was returned changed");
    }
    log.reopen_and_verify("entries of many lengths").await?;
    PASSED
}

pub(super) async fn last_hard_state_is_recovered(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    for (term, vote) in [(1, None), (2, Some(9)), (2, Some(9)), (7, None), (8, Some(u64::MAX))] {
        let hard_state = HardState::new(term, vote.map(Into::into), term);
        let batch =
            WriteBatch { hard_state: Some(hard_state), sync: true, ..WriteBatch::default() };
        log.write(batch).await?;
        log = log
            .reopen_and_verify(&format!("a hard state of term {term} and vote {vote:?}"))
            .await?;
    }
    log.write(entries(8, 1..=2)).await?;
    log.reopen_and_verify("entries without a hard state").await?;
    PASSED
}

pub(super) async fn identity_is_kept(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    // An uninitialized server does not know its cluster id.
    let uninitialized =
        Identity { cluster: ClusterId::NIL, node: 9.into(), group: GroupId(u64::MAX) };
    let identified =
        |identity| WriteBatch { identity: Some(identity), sync: true, ..WriteBatch::default() };
    log.write(identified(uninitialized)).await?;
    log = log.reopen_and_verify("writing the identity of an uninitialized server").await?;

    log.write(identified(Identity { cluster: ClusterId::from_random(8, 8), ..uninitialized }))
        .await?;
    log.write(entries(1, 1..=3)).await?;
    let reset = WriteBatch { reset_to: Some(base(at(2, 9), "")), ..entries(2, 10..=10) };
    log.write(reset).await?;
    log.reopen_and_verify("an identity and a reset").await?;
    PASSED
}

pub(super) async fn entries_replace_the_tail(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    log.write(entries(1, 1..=20)).await?;
    for (term, first, last) in [(2, 20, 20), (3, 18, 25), (4, 10, 12), (5, 12, 12), (6, 1, 3)] {
        log.write(entries(term, first..=last)).await?;
        let found = read_all(log.store.reader(), &log.model).await?;
        let expected = log.model.contents().entries;
        ensure!(
            found == expected,
            "the log has {} entries instead of {} after {first} to {last} replaced the tail",
            found.len(),
            expected.len(),
        );
        log =
            log.reopen_and_verify(&format!("entries {first} to {last} replaced the tail")).await?;
    }
    PASSED
}

pub(super) async fn compaction_removes_older_entries(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    log.write(entries(1, 1..=10)).await?;
    log.write(entries(2, 11..=20)).await?;

    for (term, index) in [(1, 1), (1, 7), (2, 11), (2, 19), (2, 20)] {
        let compact_to = Some(base(at(term, index), &format!("membership at {index}")));
        log.write(WriteBatch { compact_to, sync: true, ..WriteBatch::default() }).await?;
        log = log.reopen_and_verify(&format!("compaction to {index}")).await?;
    }

    log.write(entries(2, 21..=30)).await?;
    let large = "x".repeat(100_000);
    let compact_to = Some(base(at(2, 25), &large));
    log.write(WriteBatch { compact_to, ..entries(3, 31..=31) }).await?;
    log.reopen_and_verify("compaction with a large base, and new entries").await?;
    PASSED
}

/// Checks that a reset, as after the installation of a snapshot, discards all entries and lets the
/// log continue at any index.
pub(super) async fn reset_starts_a_new_log(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    let reset = |term, index| WriteBatch {
        reset_to: Some(base(at(term, index), &format!("snapshot at {index}"))),
        sync: true,
        ..WriteBatch::default()
    };
    log.write(reset(2, 1_000)).await?;
    log = log.reopen_and_verify("a reset of an empty store").await?;

    log.write(entries(3, 1_001..=1_010)).await?;
    log.write(reset(5, 5_000)).await?;
    log = log.reopen_and_verify("a reset far beyond the log").await?;

    log.write(entries(5, 5_001..=5_003)).await?;
    log.write(reset(6, 5_002)).await?;
    log = log.reopen_and_verify("a reset into the middle of the log").await?;

    log.write(entries(6, 5_003..=5_004)).await?;
    log.write(reset(7, 10)).await?;
    log = log.reopen_and_verify("a reset to an index before the log").await?;

    log.write(entries(7, 11..=12)).await?;
    log.reopen_and_verify("entries after the last reset").await?;
    PASSED
}

/// Checks that a batch first resets the log (discards all entries), then compacts it, and then
/// appends its entries. `entries` and `at` take the term first, and then the indexes.
pub(super) async fn batch_fields_apply_in_order(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    log.write(entries(1, 1..=9)).await?;

    // A base is the point after which the log starts. Its text is arbitrary metadata.
    let term = 5;
    let vote = None;
    let commit_index = 103;
    let with_reset = WriteBatch {
        identity: Some(identity()),
        reset_to: Some(base(at(4, 100), "reset")),
        compact_to: None,
        entries: entries(term, 101..=105).entries,
        hard_state: Some(HardState::new(term, vote, commit_index)),
        sync: true,
    };
    log.write(with_reset).await?;
    log = log.reopen_and_verify("a batch with a reset, entries and a hard state").await?;

    // The compaction affects existing entries, and the new entries replace the tail.
    let with_compaction =
        WriteBatch { compact_to: Some(base(at(5, 102), "compacted")), ..entries(6, 104..=110) };
    log.write(with_compaction).await?;
    log = log.reopen_and_verify("a batch that compacts entries and replaces the tail").await?;

    // If the compaction came first, the log would start after 200 and the entries leave a gap.
    let with_both = WriteBatch {
        reset_to: Some(base(at(6, 200), "reset")),
        compact_to: Some(base(at(6, 201), "compacted")),
        ..entries(7, 202..=205)
    };
    log.write(with_both).await?;
    log.reopen_and_verify("a batch with a reset, a compaction and entries").await?;
    PASSED
}

/// Checks that a reopened store reports exactly the membership changes that are still in its log.
pub(super) async fn membership_changes_are_reported(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;

    // Every fourth entry is a membership change. 50 and 10 are the lengths of the payloads.
    let mixed = |term, indexes: std::ops::RangeInclusive<u64>| WriteBatch {
        entries: indexes
            .map(|index| match index % 4 {
                0 => change(at(term, index), 50),
                _ => entry(at(term, index), 10),
            })
            .collect(),
        sync: true,
        ..WriteBatch::default()
    };
    log.write(mixed(1, 1..=21)).await?;
    log = log.reopen_and_verify("five membership changes").await?;

    log.write(entries(2, 16..=17)).await?;
    log = log.reopen_and_verify("two membership changes were replaced").await?;

    log.write(mixed(3, 18..=24)).await?;
    let compact_to = Some(base(at(1, 8), "contains the second change"));
    log.write(WriteBatch { compact_to, sync: true, ..WriteBatch::default() }).await?;
    log.reopen_and_verify("two membership changes were compacted").await?;
    PASSED
}

pub(super) async fn term_starts_are_reported(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    let mut first = 1;
    for (term, count) in [(1, 3), (2, 1), (5, 4), (6, 1), (9, 2)] {
        log.write(entries(term, first..=first + count - 1)).await?;
        first += count;
    }
    log = log.reopen_and_verify("five terms").await?;

    log.write(entries(10, 7..=8)).await?;
    log = log.reopen_and_verify("replacing the end of a term").await?;

    let compact_to = Some(base(at(5, 5), ""));
    log.write(WriteBatch { compact_to, sync: true, ..WriteBatch::default() }).await?;
    log.reopen_and_verify("compaction within a term").await?;
    PASSED
}

pub(super) async fn read_respects_its_limits(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    log.write(entries(1, 1..=9)).await?;
    let reader = log.store.reader();

    let entry_bytes = (Entry::HEAD_LEN + PAYLOAD_LEN) as u64;

    // Each limit in bytes, with the expected number of entries. A read returns at least one.
    let limits = [
        (0, 1),
        (1, 1),
        (entry_bytes, 1),
        (2 * entry_bytes - 1, 1),
        (2 * entry_bytes, 2),
        (100 * entry_bytes, 5),
    ];
    for (max_bytes, expected) in limits {
        let read = reader.read(3..8, max_bytes).await.required("a read")?;
        let indexes: Vec<u64> = read.iter().map(|entry| entry.log_id().index).collect();
        ensure!(
            indexes == (3..3 + expected).collect::<Vec<_>>(),
            "reading 3 to 7, {entry_bytes} bytes each, up to {max_bytes} bytes returned {indexes:?}"
        );
    }

    let read = reader.read(9..10, u64::MAX).await.required("a read")?;
    ensure!(read.len() == 1, "a read of the last entry returned {} entries", read.len());
    PASSED
}

/// Checks that a reader sees the entries that are appended or replaced after its creation.
pub(super) async fn reader_sees_later_writes(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    let reader = log.store.reader();
    let concurrent_reader = log.store.reader();
    for index in 1..=50 {
        log.write(entries(1, index..=index)).await?;
        let returned = read(&*reader, index, index + 1).await?;
        ensure!(
            returned == [entry(at(1, index), PAYLOAD_LEN)],
            "a reader did not return a new entry"
        );
    }

    // While term 2 replaces the entries from 30 on, each may be the old or the new one.
    let max_bytes = u64::MAX;
    let writing = log.store.write(entries(2, 30..=60));
    let (written, concurrent) = join(writing, concurrent_reader.read(25..51, max_bytes)).await;
    written.required("a write during a read")?;
    for found in concurrent.required("a read during a write")? {
        let log_id = found.log_id();
        let is_old = log_id.term == 1;
        let is_in_new_tail = log_id.index >= 30;
        let was_written = (is_old || is_in_new_tail) && found == entry(log_id, PAYLOAD_LEN);
        ensure!(
            was_written,
            "a read during a write returned entry {log_id}, which was not written"
        );
    }

    // After the write, an old reader must return the new tail.
    let returned = read(&*reader, 25, 61).await?;
    let terms: Vec<u64> = returned.iter().map(|entry| entry.log_id().term).collect();
    let expected: Vec<u64> = (25..61).map(|index| if index < 30 { 1 } else { 2 }).collect();
    ensure!(terms == expected, "an old reader returned replaced entries");
    PASSED
}

pub(super) async fn reading_compacted_entries_fails(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    log.write(entries(1, 1..=20)).await?;
    let reader = log.store.reader();
    let compact_to = Some(base(at(1, 12), ""));
    log.write(WriteBatch { compact_to, sync: true, ..WriteBatch::default() }).await?;
    check_compacted(reader, "with an old reader").await?;
    log = log.reopen_and_verify("compaction").await?;

    check_compacted(log.store.reader(), "after a restart").await?;
    PASSED
}

/// Checks a reader of a log with 20 entries that was compacted up to entry 12.
async fn check_compacted(reader: Arc<dyn LogReader>, when: &str) -> Result<(), Violation> {
    for first in [1, 12] {
        let what = match reader.read(first..15, u64::MAX).await {
            Err(StorageError::Compacted { first: 13 }) => continue,
            Err(error) => format!("failed: {error}"),
            Ok(read) => format!("returned {} entries", read.len()),
        };
        return Err(Violation::new(format!(
            "{when}, reading entries {first} to 14 of a log compacted to 12 {what}"
        )));
    }

    let read = read(&*reader, 13, 21).await?;
    ensure!(read.len() == 8, "{} of 8 entries after a compaction were returned", read.len());
    Ok(())
}

pub(super) async fn large_batches_are_accepted(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    log.write(entries(1, 1..=10_000)).await?;
    let long = (10_001..=10_008).map(|index| entry(at(1, index), 1 << 20)).collect();
    log.write(WriteBatch { entries: long, sync: true, ..WriteBatch::default() }).await?;
    log.write(entries(2, 10_009..=10_009)).await?;
    log.reopen_and_verify("a batch of 10,000 entries and one of 8 MiB").await?;
    PASSED
}

/// Checks that the store rejects a batch that would leave a gap or undo a compaction. The base is
/// the point up to which the log is compacted, and `entries` takes a term and indexes.
pub(super) async fn invalid_batch_is_rejected(fixture: Fixture) -> CaseResult {
    // Begin with a log that has the entries 11 to 20.
    let mut log = TestedLog::new(fixture).await?;
    log.write(entries(1, 1..=20)).await?;
    let metadata = "";
    let compact_to = Some(base(at(1, 10), metadata));
    log.write(WriteBatch { compact_to, sync: true, ..WriteBatch::default() }).await?;

    let mut inner_gap = entries(2, 21..=25);
    inner_gap.entries.remove(2);
    let earlier_base =
        WriteBatch { compact_to: Some(base(at(1, 4), metadata)), ..entries(2, 21..=21) };
    let gap_after_reset =
        WriteBatch { reset_to: Some(base(at(2, 50), metadata)), ..entries(2, 52..=53) };
    let overlaps_own_base =
        WriteBatch { compact_to: Some(base(at(1, 15), metadata)), ..entries(2, 14..=16) };

    for (batch, what) in [
        (entries(2, 22..=23), "that leaves a gap after the log"),
        (inner_gap, "with a gap between its entries"),
        (entries(2, 9..=12), "that restores compacted entries"),
        (earlier_base, "that moves the base backwards"),
        (gap_after_reset, "that leaves a gap after its own reset"),
        (overlaps_own_base, "that restores entries it compacts"),
    ] {
        let is_rejected = log.store.write(batch).await.is_err();
        ensure!(is_rejected, "a batch {what} was accepted");
        // The store may reject later writes, but the batch must have no effect.
        log = log.reopen_and_verify(&format!("rejecting a batch {what}")).await?;
    }

    log.write(entries(2, 21..=22)).await?;
    log.reopen_and_verify("a valid batch").await?;
    PASSED
}

pub(super) async fn only_one_opener_can_write(fixture: Fixture) -> CaseResult {
    let mut log = TestedLog::new(fixture).await?;
    log.write(entries(1, 1..=3)).await?;

    let second_store = open_and_read(&*log.fixture).await;
    let written = log.store.write(entries(2, 4..=4)).await;
    if second_store.is_ok() {
        ensure!(written.is_err(), "a second store was opened, and the first can still write");
        return PASSED;
    }

    // The second store was rejected, so the first one continues.
    written.required("a write of the first store after the second `open` failed")?;
    log.model.write(&entries(2, 4..=4));
    log.reopen_and_verify("a rejected second `open`").await?;
    PASSED
}

async fn read(reader: &dyn LogReader, first: u64, end: u64) -> Result<Vec<Entry>, Violation> {
    reader.read(first..end, u64::MAX).await.required("a read")
}

async fn read_all(reader: Arc<dyn LogReader>, model: &Model) -> Result<Vec<Entry>, Violation> {
    let contents = model.contents();
    let first = contents.base.log_id.index + 1;
    let last = contents.last.index;
    let mut entries = read(&*reader, first, last + 1).await?;
    // Also detect entries that remain after the end of the log.
    if let Ok(more) = reader.read(last + 1..last + 30, u64::MAX).await {
        entries.extend(more);
    }
    Ok(entries)
}
