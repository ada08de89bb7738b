//! The files of each version of the format. Later releases must still read them.

use super::{append, compaction, in_sim, key, open, read};
use crate::common::codec::Encoder;
use crate::common::id::{ClusterId, GroupId, NodeId};
use crate::runtime::Files as _;
use crate::runtime::sim::Sim;
use crate::storage::file::record::{self, Payload};
use crate::storage::file::tests::damage::{read_files, write_files};
use crate::storage::file::tests::fixtures::{from_hex, hex};
use crate::storage::file::tests::{entries, entry};
use crate::storage::shared::format;
use crate::storage::shared::logs::LogChange;
use crate::storage::{HardState, Identity, WriteBatch};

const FIXTURE: &str = include_str!("version-2.txt");

#[test]
fn files_of_version_2_do_not_change() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    let written = in_sim(&sim, async move {
        // The number of the first record is random, so this log begins with that of the fixture.
        let mut first = from_hex(FIXTURE).remove(0);
        first.1[64..].fill(0);
        write_files(&process.files("log"), vec![first]).await;
        let log = open(&process).await;
        let (mut a, mut b, mut c) = (log.log(key(1)), log.log(key(2)), log.log(key(3)));
        let (cluster, node) = (ClusterId::from_random(1, 2), 7.into());
        let identity = Some(Identity { cluster, node, group: GroupId(3) });
        let hard_state = Some(HardState::new(2, Some(7.into()), 1));
        a.write(WriteBatch { identity, hard_state, ..entries(vec![]) }).await.unwrap();
        append(&mut *a, 1, 3_000).await.unwrap();
        append(&mut *b, 1, 10).await.unwrap();
        append(&mut *c, 1, 10).await.unwrap();
        // Begins the second segment.
        append(&mut *a, 2, 2_000).await.unwrap();
        a.write(compaction(1)).await.unwrap();
        log.remove(key(3)).await.unwrap();
        drop((a, b, c));
        log.close().await;
        let files = process.files("log");
        // Follows the last write of the watermark.
        files.run(Vec::new()).await.unwrap();
        let mut files = read_files(&files).await;
        files.retain(|(name, _)| !name.starts_with("spare"));
        files
    });
    assert!(hex(&written) == FIXTURE, "the files have this content:\n{}", hex(&written));
}

#[test]
fn files_of_version_2_are_readable() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    in_sim(&sim, async move {
        write_files(&process.files("log"), from_hex(FIXTURE)).await;
        let log = open(&process).await;
        assert_eq!(log.keys(), [key(1), key(2)]);
        let (a, all) = read(&log, 1).await;
        assert_eq!((a.identity.unwrap().group, a.hard_state.term()), (GroupId(3), 2));
        assert_eq!(Some(a.base), compaction(1).compact_to);
        assert_eq!(all, [entry(1, 2, 2_000)]);
        assert_eq!(read(&log, 2).await.1, [entry(1, 1, 10)]);
    });
}

#[test]
fn changes_have_the_documented_encoding() {
    let batch = || entries(vec![entry(1, 2, 3)]);
    let encoded = record::frame(&record::encode(&batch()), 1, 1).concat();
    let head = record::RECORD_HEAD;
    let len = record::encode(&batch()).len();
    let changes =
        [(0, LogChange::Batch(batch())), (1, LogChange::Copy(batch())), (2, LogChange::Removal)];
    for (kind, change) in changes {
        let mut payload = Encoder::default();
        assert_eq!(format::put(&mut payload, key(7), &change), 17);
        let bytes = record::frame(&Payload::new(payload), 1, 1).concat();
        assert_eq!(bytes[head..head + 17], [&NodeId::from(7).to_bytes()[..], &[kind]].concat());
        let rest = if kind == 2 { &[][..] } else { &encoded[head..head + len] };
        assert_eq!(bytes[head + 17..head + 17 + rest.len()], *rest);
    }
}
