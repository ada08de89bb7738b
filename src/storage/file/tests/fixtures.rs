//! The files of each version of the formats. Later releases must still read them, because a server
//! keeps its data when it is upgraded.

use std::fmt::Write as _;
use std::sync::Arc;

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::damage::{Contents, read_files, write_files};
use super::{SMALL, contents, entry, in_sim, open, open_old};
use crate::common::id::{ClusterId, GroupId, LogId};
use crate::membership::{Change, Member, Membership};
use crate::runtime::Files;
use crate::runtime::sim::{Sim, SimFiles};
use crate::storage::{
    Base, Entry, FileSnapshotStore, HardState, Identity, LogStore as _, SnapshotMeta,
    SnapshotStore as _, WriteBatch,
};

#[test]
fn files_of_version_1_do_not_change() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    let written = in_sim(&sim, write_all(process.files("log"), process.files("snapshots")));
    let fixture = include_str!("version-1.txt");
    assert!(hex(&written) == fixture, "the files have this content:\n{}", hex(&written));
}

#[test]
fn files_of_version_1_are_readable() {
    let sim = Sim::new(1);
    let (log, snapshots) = (sim.process(1).files("log"), sim.process(1).files("snapshots"));
    in_sim(&sim, async move {
        let contents_of_1 = from_hex(include_str!("version-1.txt"));
        let is_snapshot = |(name, _): &(String, Vec<u8>)| name.starts_with("snapshot");
        let (snapshot, segments) = contents_of_1.into_iter().partition(is_snapshot);
        write_files(&log, segments).await;
        write_files(&snapshots, snapshot).await;
        let (recovered, entries) = contents(&mut open(&log).await.unwrap()).await;
        assert_eq!(recovered.identity, Some(identity()));
        assert_eq!(recovered.base, Base { log_id: at(1), system: membership().encode() });
        assert_eq!(recovered.hard_state, HardState::new(2, Some(1.into()), 2));
        assert_eq!(entries, batch().entries);

        let snapshots = FileSnapshotStore::open(snapshots as Arc<dyn Files>).await.unwrap();
        let all = snapshots.list().await.unwrap();
        assert_eq!(all, [SnapshotMeta { size_bytes: 5, ..meta() }]);
        let mut state = Vec::new();
        snapshots.open(&all[0], 0).await.unwrap().read_to_end(&mut state).await.unwrap();
        assert_eq!(state, b"state");
    });
}

async fn write_all(log: Arc<SimFiles>, snapshots: Arc<SimFiles>) -> Contents {
    let mut store = open_old(&log).await.unwrap();
    store.recover().await.unwrap();
    store.write(batch()).await.unwrap();
    let store = FileSnapshotStore::open(Arc::clone(&snapshots) as Arc<dyn Files>).await.unwrap();
    let mut sink = store.create(meta()).await.unwrap();
    sink.write_all(b"state").await.unwrap();
    sink.commit().await.unwrap();
    let mut all = read_files(&log).await;
    all.extend(read_files(&snapshots).await);
    all.retain(|(name, _)| name != "lock" && !name.starts_with("spare"));
    all
}

fn batch() -> WriteBatch {
    let record = membership().plan(&Change::Remove(4.into())).unwrap().unwrap();
    WriteBatch {
        identity: Some(identity()),
        reset_to: Some(Base { log_id: at(1), system: membership().encode() }),
        hard_state: Some(HardState::new(2, Some(1.into()), 2)),
        entries: vec![entry(1, 2, 5), Entry::change(at(3), &record.encode())],
        sync: true,
        ..WriteBatch::default()
    }
}

fn meta() -> SnapshotMeta {
    SnapshotMeta { log_id: at(2), system: membership().encode(), size_bytes: 0 }
}

fn membership() -> Membership {
    Membership::first([Member::voter(1.into(), "a1"), Member::learner(4.into(), "a4")])
}

fn identity() -> Identity {
    Identity { cluster: ClusterId::from_random(1, 2), node: 1.into(), group: GroupId(3) }
}

fn at(index: u64) -> LogId {
    LogId { term: 1, index }
}

/// Returns one line for each file, without the zeros at its end.
pub(in crate::storage) fn hex(contents: &Contents) -> String {
    let mut out = String::new();
    for (name, bytes) in contents {
        let len = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let digits: String = bytes[..len].iter().map(|byte| format!("{byte:02x}")).collect();
        writeln!(out, "{name} {digits}").unwrap();
    }
    out
}

pub(in crate::storage) fn from_hex(text: &str) -> Contents {
    let file = |line: &str| {
        let (name, digits) = line.split_once(' ').unwrap();
        let bytes = (0..digits.len()).step_by(2);
        let mut bytes: Vec<u8> =
            bytes.map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect();
        if name.starts_with("log-") {
            bytes.resize(usize::try_from(SMALL.segment_bytes).unwrap(), 0);
        }
        (name.to_owned(), bytes)
    };
    text.lines().map(file).collect()
}
