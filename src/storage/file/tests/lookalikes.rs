//! Commands whose content looks like records.

use super::damage::{read_files, write_files};
use super::{base, contents, entries, entry, in_sim, open, open_old};
use crate::common::id::LogId;
use crate::runtime::FileOp;
use crate::runtime::sim::Sim;
use crate::storage::file::record;
use crate::storage::{Entry, FileLogStore, LogStore as _, StorageError, WriteBatch};

/// Returns an entry that contains a valid record at each alignment.
fn lookalike(index: u64, segment: u64, sequence: u64) -> Entry {
    let record = [framed(Vec::new(), segment, sequence), vec![0]].concat();
    let command = [vec![7; 300], record.repeat(8), vec![7; 100]].concat();
    Entry::application(LogId { term: 1, index }, &command)
}

fn framed(all: Vec<Entry>, segment: u64, sequence: u64) -> Vec<u8> {
    record::frame(&record::encode(&entries(all)), segment, sequence).concat()
}

/// Closes a log, with `bytes` after its end.
async fn leave_behind(log: FileLogStore, bytes: Vec<u8>) {
    let (file, at) = (log.writer.current.file, log.writer.current.offset);
    log.writer
        .files
        .run(vec![FileOp::Write { file, at, parts: vec![bytes.into()] }])
        .await
        .unwrap();
}

#[test]
fn commands_in_recycled_segments_are_no_records() {
    for (is_old, ahead) in [false, true].into_iter().flat_map(|old| (10..30).map(move |n| (old, n)))
    {
        let sim = Sim::new(1);
        let process = sim.process(1);
        in_sim(&sim, async move {
            let files = process.files("log");
            let log = if is_old { open_old(&files).await } else { open(&files).await };
            let mut log = log.unwrap();
            for index in 1..30 {
                let entry = lookalike(index, log.writer.current.number + 2, index + ahead);
                let compact_to = base(1, index - 1).filter(|_| index > 1);
                log.write(WriteBatch { compact_to, ..entries(vec![entry.clone()]) }).await.unwrap();
                let copy = process.files(&index.to_string());
                write_files(&copy, read_files(&files).await).await;
                assert_eq!(contents(&mut open(&copy).await.unwrap()).await.1, [entry]);
            }
        });
    }
}

#[test]
fn start_clears_what_an_earlier_release_has_recycled() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let mut log = open_old(&process.files("log")).await.unwrap();
        log.write(entries(vec![entry(1, 1, 10)])).await.unwrap();
        let end = log.writer.current.offset as usize;
        leave_behind(log, [vec![9; 80], framed(vec![lookalike(1, 1, 5)], 0, 1)].concat()).await;
        let files = process.files("log");
        assert_eq!(contents(&mut open(&files).await.unwrap()).await.1, [entry(1, 1, 10)]);
        let segment = read_files(&files).await.remove(0).1;
        assert_eq!(segment[end..], vec![0; 4096 - end]);
    });
}

#[test]
fn log_of_an_earlier_release_may_end_within_an_old_command() {
    for cut in (8..320).step_by(8) {
        let sim = Sim::new(1);
        let process = sim.process(1);
        in_sim(&sim, async move {
            let mut log = open_old(&process.files("log")).await.unwrap();
            log.write(entries(vec![entry(1, 1, 10)])).await.unwrap();
            leave_behind(log, framed(vec![lookalike(1, 1, 4)], 0, 1).split_off(cut)).await;
            let mut log = open(&process.files("log")).await.unwrap();
            assert_eq!(contents(&mut log).await.1, [entry(1, 1, 10)]);
        });
    }
}

/// The watermark is that from before both records, as after a power failure.
#[test]
fn lost_header_hides_no_later_record() {
    for torn_bytes in [0, 30] {
        let sim = Sim::new(1);
        let process = sim.process(1);
        in_sim(&sim, async move {
            let mut log = open_old(&process.files("log")).await.unwrap();
            log.write(entries(vec![entry(1, 1, 10)])).await.unwrap();
            let mut all = [2, 3, 4].map(|index| framed(vec![entry(1, index, 40)], 1, index + 1));
            all[0][..24].fill(0xee);
            all[2].truncate(torn_bytes);
            leave_behind(log, all.concat()).await;
            let opened = open(&process.files("log")).await;
            assert!(matches!(opened, Err(StorageError::Corrupt { .. })));
        });
    }
}

#[test]
fn command_in_a_torn_write_is_no_record() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let log = open_old(&process.files("log")).await.unwrap();
        let mut torn = framed(vec![lookalike(1, 1, 4)], 1, 2);
        torn.truncate(torn.len() - 50);
        leave_behind(log, torn).await;
        let (recovered, all) = contents(&mut open(&process.files("log")).await.unwrap()).await;
        assert!(all.is_empty() && recovered.dropped_bytes > 0);
    });
}

#[test]
fn corrupt_length_hides_no_later_record() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        let log = open_old(&process.files("log")).await.unwrap();
        let mut both = [1, 2].map(|index| framed(vec![entry(1, index, 10)], 1, index + 1)).concat();
        both[1] ^= 4;
        leave_behind(log, both).await;
        assert!(matches!(open(&process.files("log")).await, Err(StorageError::Corrupt { .. })));
    });
}
