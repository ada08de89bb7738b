//! Changes the bytes of a closed log. Recovery must return the written entries of all groups or
//! report the corruption.

use std::sync::Arc;

use super::{append, compaction, in_sim, key, open, open_files, read, segments, write_idle_groups};
use crate::common::id::LogId;
use crate::runtime::sim::Sim;
use crate::runtime::{FileOp, Files, OpenMode};
use crate::storage::file::tests::damage::{Contents, read_files, write_files};
use crate::storage::file::tests::{SMALL, base, entries, entry};
use crate::storage::file::{record, segment};
use crate::storage::{Entry, FileLogStore, StorageError, WriteBatch};

/// A closed log with entries of two groups in several segments.
struct Closed {
    contents: Contents,
    state: String,
}

impl Closed {
    fn new() -> Self {
        let sim = Sim::new(1);
        let process = sim.process(1);
        let (contents, state) = in_sim(&sim, async move {
            let log = open(&process).await;
            let (mut a, mut b) = (log.log(key(1)), log.log(key(2)));
            for index in 1..=30 {
                append(&mut *a, index, 300).await.unwrap();
                append(&mut *b, index, 30).await.unwrap();
            }
            a.write(compaction(12)).await.unwrap();
            b.write(compaction(12)).await.unwrap();
            // Replaces an entry, whose segment stays.
            b.write(entries(vec![entry(2, 20, 30)])).await.unwrap();
            let state = format!("{:?}", (read(&log, 1).await, read(&log, 2).await));
            drop((a, b));
            log.close().await;
            let files = process.files("log");
            // Follows the last write of the watermark.
            files.run(Vec::new()).await.unwrap();
            (read_files(&files).await, state)
        });
        let closed = Self { contents, state };
        assert!(closed.segments().len() >= 3, "{:?}", closed.segments());
        closed
    }

    fn segments(&self) -> Vec<usize> {
        let all = self.contents.iter().enumerate();
        all.filter(|(_, (name, _))| name.starts_with("log-")).map(|(at, _)| at).collect()
    }

    /// Changes the files and opens the log. Returns `false` if it is reported as corrupt.
    fn opens_after(&self, change: impl FnOnce(&mut Contents)) -> bool {
        let mut contents = self.contents.clone();
        change(&mut contents);
        let sim = Sim::new(1);
        let process = sim.process(1);
        let found: Result<String, StorageError> = in_sim(&sim, async move {
            write_files(&process.files("log"), contents).await;
            let log = open_files(&process, process.files("log")).await?;
            Ok(format!("{:?}", (read(&log, 1).await, read(&log, 2).await)))
        });
        match found {
            Ok(found) => {
                assert_eq!(found, self.state);
                true
            }
            Err(StorageError::Corrupt { .. }) => false,
            Err(error) => panic!("{error}"),
        }
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn every_damage_is_detected() {
    let closed = Closed::new();
    let mut rng = fastrand::Rng::with_seed(1);
    let (mut detected, mut changes) = (0, 0);
    for number in closed.segments() {
        let used = closed.contents[number].1.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        for at in (0..used).filter(|at| *at < 200 || at % 13 == 0) {
            let bit = 1 << rng.u8(..8);
            detected += u32::from(!closed.opens_after(|files| files[number].1[at] ^= bit));
            detected += u32::from(!closed.opens_after(|files| files[number].1.truncate(at)));
            changes += 2;
        }
    }
    // The other bits are in padding.
    assert!(detected > changes * 9 / 10, "{detected} of {changes}");
}

#[test]
fn missing_segment_is_detected() {
    let closed = Closed::new();
    for number in closed.segments() {
        assert!(!closed.opens_after(|files| drop(files.remove(number))), "{number}");
    }
    assert!(!closed.opens_after(|files| files.retain(|(name, _)| name == "watermark")));
    // A segment that nothing needs is only removed.
    assert!(closed.contents.iter().all(|(name, _)| *name != segment::name(1)));
    assert!(closed.opens_after(|files| files.push((segment::name(1), vec![7; 100]))));
}

#[test]
fn interrupted_creation_of_a_segment_is_not_damage() {
    let closed = Closed::new();
    let last = *closed.segments().last().unwrap();
    let next = segment::name(segment::parse_name(&closed.contents[last].0).unwrap() + 1);
    let recycled = closed.contents[closed.segments()[0]].1.clone();
    for bytes in [Vec::new(), vec![0; 10], vec![0; 4096], recycled] {
        assert!(closed.opens_after(|files| files.push((next.clone(), bytes))));
    }
}

/// A command contains records with valid checksums for the segment that its own one becomes.
#[test]
fn records_in_a_command_do_not_affect_recovery() {
    for offset in 0..24 {
        let sim = Sim::new(1);
        let process = sim.process(1);
        in_sim(&sim, async move {
            let log = open(&process).await;
            let mut store = log.log(key(1));
            // If the first record of the log had the number 1, the eighth one would be the next.
            let fake = |number: u64| {
                record::frame(&record::encode(&WriteBatch::default()), 3, 7 + number % 3).concat()
            };
            let command = [vec![0; offset], (0..150).flat_map(fake).collect()].concat();
            let command = Entry::application(LogId { term: 1, index: 1 }, &command);
            store.write(entries(vec![command])).await.unwrap();
            // Begins the second segment, so that the first one becomes the third one.
            let second = WriteBatch { compact_to: base(1, 1), ..entries(vec![entry(1, 2, 600)]) };
            store.write(second).await.unwrap();
            append(&mut *store, 3, 2_900).await.unwrap();
            append(&mut *store, 4, 1_000).await.unwrap();
            drop(store);
            log.close().await;
            let files = read_files(&process.files("log")).await;
            let (_, recycled) = files.iter().find(|(name, _)| *name == segment::name(3)).unwrap();
            assert!(recycled.windows(24).any(|bytes| bytes == fake(0)));
            let log = open(&process).await;
            assert_eq!(read(&log, 1).await.0.last.index, 4);
        });
    }
}

#[test]
fn logs_of_one_and_of_several_groups_are_distinguished() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        open(&process).await.close().await;
        let files = || process.files("log") as Arc<dyn Files>;
        let error = FileLogStore::open(files(), SMALL).await.unwrap_err();
        assert!(matches!(error, StorageError::DataOfHost), "{error}");
        drop(FileLogStore::open(process.files("single"), SMALL).await.unwrap());
        let error = open_files(&process, process.files("single")).await.err().unwrap();
        assert!(matches!(error, StorageError::DataOfNode), "{error}");
    });
}

/// A corrupt entry must not end the other groups, although it cannot be copied.
#[test]
fn unreadable_entry_affects_only_its_group() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let log = open(&process).await;
        write_idle_groups(&log, 1..2).await;
        let files = process.files("log");
        let file = files.open(&segment::name(1), OpenMode::Write).await.unwrap();
        let write = FileOp::Write { file, at: 150, parts: vec![vec![9; 20].into()] };
        files.run(vec![write]).await.unwrap();
        write_idle_groups(&log, 2..9).await;
        let read = log.log(key(1)).reader().read(1..2, 0).await;
        assert!(matches!(read, Err(StorageError::Corrupt { .. })), "{read:?}");
        for number in 2..9 {
            let read = log.log(key(number)).reader().read(1..2, 0).await;
            assert_eq!(read.unwrap().len(), 1);
        }
        assert!(segments(&process).await.len() <= 5);
    });
}
