use std::sync::Arc;

use bytes::Bytes;
use futures::executor::block_on;
use futures::io::AsyncWriteExt as _;

use super::{RecoveryError, SkipError, SkippedKind, StoppedServer};
use crate::common::id::{ClusterId, GroupId, LogId, SessionId};
use crate::common::position::Positions;
use crate::common::version::Version;
use crate::driver::InternalEntry;
use crate::membership::{Member, Membership};
use crate::state::batch::Batch;
use crate::state::sessions::{CommandId, encode_command};
use crate::storage::{
    Base, Entry, EntryKind, HardState, Identity, LogReader as _, LogStore as _, MemoryLogStore,
    MemorySnapshotStore, SnapshotMeta, SnapshotStore as _, WriteBatch,
};

const FIRST: u64 = 11;

fn at(index: u64) -> LogId {
    LogId { term: 2, index }
}

fn attempt(number: u64) -> CommandId {
    CommandId { session: SessionId::from_random(1, 1), number }
}

fn internal(entry: &InternalEntry) -> (EntryKind, Bytes) {
    (EntryKind::System, entry.encode())
}

fn command(text: &'static str) -> (EntryKind, Bytes) {
    (EntryKind::Application, Bytes::from_static(text.as_bytes()))
}

fn attempt_of(number: u64, text: &str) -> (EntryKind, Bytes) {
    (EntryKind::Session, encode_command(attempt(number), text.as_bytes()))
}

/// A server of a cluster of three. Its log begins after entry 10, and has an empty entry and then
/// `contents`.
async fn server(contents: Vec<(EntryKind, Bytes)>) -> (MemoryLogStore, MemorySnapshotStore) {
    server_with(Version::FIRST, contents).await
}

async fn server_with(
    version: Version,
    contents: Vec<(EntryKind, Bytes)>,
) -> (MemoryLogStore, MemorySnapshotStore) {
    let members = (1..=3).map(|n| Member::voter(n.into(), format!("server-{n}")));
    let membership = Membership { index: FIRST - 1, version, ..Membership::first(members) };
    let base = Base { log_id: at(FIRST - 1), system: membership.encode() };
    let contents = std::iter::once((EntryKind::Empty, Bytes::new())).chain(contents);
    let entry = |(index, (kind, data))| Entry { log_id: at(index), kind, data };
    let cluster = ClusterId::from_random(1, 1);
    let batch = WriteBatch {
        identity: Some(Identity { cluster, node: 1.into(), group: GroupId::default() }),
        reset_to: Some(base),
        entries: (FIRST..).zip(contents).map(entry).collect(),
        hard_state: Some(HardState::new(2, None, 13)),
        sync: true,
        ..WriteBatch::default()
    };
    let mut log = MemoryLogStore::new();
    log.write(batch).await.unwrap();
    (log, MemorySnapshotStore::new())
}

async fn open(stores: &(MemoryLogStore, MemorySnapshotStore)) -> StoppedServer {
    let (log, snapshots) = stores.clone();
    StoppedServer::new(Box::new(log), Arc::new(snapshots)).await.unwrap()
}

async fn entries(log: &MemoryLogStore) -> Vec<Entry> {
    let last = log.clone().recover().await.unwrap().last.index;
    log.read(FIRST..last + 1, u64::MAX).await.unwrap()
}

#[test]
fn only_the_skipped_command_changes() {
    block_on(async {
        let stores = server(vec![
            command("a"),
            command("fails"),
            attempt_of(1, "b"),
            command("fails"),
            command("c"),
        ])
        .await;
        let before = entries(&stores.0).await;
        let mut stopped = open(&stores).await;
        let skipped = stopped.skip(at(13)).await.unwrap();
        assert_eq!((skipped.log_id, skipped.kind), (at(13), SkippedKind::Application));
        assert_eq!((&skipped.data[..], skipped.is_committed), (&b"fails"[..], true));
        assert_eq!(skipped.repetitions, [at(15)]);
        assert!(!stopped.skip(at(15)).await.unwrap().is_committed);
        assert_eq!(entries(&stores.0).await, before, "nothing is written before `recover`");

        let cluster = ClusterId::from_random(7, 7);
        stopped.recover(cluster).await.unwrap();
        let after = entries(&stores.0).await;
        for (old, new) in before.iter().zip(&after) {
            match old.log_id.index {
                13 | 15 => assert_eq!((new.log_id, new.kind), (old.log_id, EntryKind::System)),
                _ => assert_eq!(new, old),
            }
        }
        // An entry that cancels any restore follows, and then the removals of the other servers.
        let stopped = open(&stores).await;
        let (cancel, removals) = after[before.len()..].split_first().unwrap();
        assert_eq!(cancel.kind, EntryKind::System);
        assert!(!removals.is_empty() && removals.iter().all(Entry::is_change));
        assert_eq!((stopped.cluster(), stopped.others().count()), (cluster, 0));
        assert_eq!(stopped.hard_state().commit(), stopped.last().index);
        let repeated = open(&stores).await.skip(at(13)).await;
        assert!(matches!(repeated, Err(SkipError::AlreadySkipped { at }) if at == self::at(13)));
    });
}

#[test]
fn one_command_of_a_batch_is_skipped() {
    block_on(async {
        let batch = |kind, commands: Vec<(EntryKind, Bytes)>| {
            let commands: Vec<Bytes> = commands.into_iter().map(|(_, data)| data).collect();
            (EntryKind::System, Batch::encode(kind, commands.iter().map(Some)))
        };
        let stores = server_with(
            Version { kontiki: Version::BATCHES, application: 1 },
            vec![
                batch(EntryKind::Application, vec![command("a"), command("fails"), command("b")]),
                batch(EntryKind::Session, vec![attempt_of(1, "fails"), attempt_of(2, "c")]),
                batch(EntryKind::Session, vec![attempt_of(3, "d"), attempt_of(1, "fails")]),
            ],
        )
        .await;
        // The position of the last command of each entry.
        let end = |entry: u64| FIRST - 1 + (entry + 1 - FIRST) * Positions::PER_ENTRY;
        let mut stopped = open(&stores).await;
        assert_eq!((stopped.base(), stopped.last()), (at(FIRST - 1), at(end(14))));
        let skipped = stopped.skip(at(end(12) - 1)).await.unwrap();
        assert_eq!((&skipped.data[..], skipped.is_committed), (&b"fails"[..], true));
        assert_eq!(skipped.repetitions, [at(end(13) - 1), at(end(14))]);
        stopped.skip(at(end(13) - 1)).await.unwrap();
        let unused = stopped.skip(at(end(12) - 3)).await;
        assert!(matches!(unused, Err(SkipError::Missing { .. })), "{unused:?}");

        stopped.recover(ClusterId::from_random(7, 7)).await.unwrap();
        let kept = |entry: &Entry| {
            let batch = Batch::decode(&entry.data).unwrap();
            batch.into_commands().map(|command| command.is_some()).collect::<Vec<_>>()
        };
        let after = entries(&stores.0).await;
        let kept: Vec<_> = after[1..4].iter().map(kept).collect();
        assert_eq!(kept, [vec![true, false, true], vec![false, true], vec![true, false]]);
        let repeated = open(&stores).await.skip(at(end(12) - 1)).await;
        assert!(matches!(repeated, Err(SkipError::AlreadySkipped { .. })), "{repeated:?}");
    });
}

/// The state machine would otherwise apply a later attempt, because the first one is missing.
#[test]
fn all_attempts_of_a_command_are_skipped() {
    block_on(async {
        let contents = vec![
            attempt_of(2, "x"),
            attempt_of(1, "fails"),
            attempt_of(2, "x"),
            attempt_of(1, "fails"),
            attempt_of(3, "fails"),
        ];
        let stores = server(contents).await;
        let mut stopped = open(&stores).await;
        let skipped = stopped.skip(at(13)).await.unwrap();
        assert_eq!(
            (skipped.kind, &skipped.data[..]),
            (SkippedKind::Session(attempt(1)), &b"fails"[..])
        );
        assert_eq!(skipped.repetitions, [at(16)], "a new command with the same content");
        stopped.recover(ClusterId::from_random(7, 7)).await.unwrap();
        let kinds: Vec<_> = entries(&stores.0).await[1..6].iter().map(|entry| entry.kind).collect();
        let (kept, skipped) = (EntryKind::Session, EntryKind::System);
        assert_eq!(kinds, [kept, skipped, kept, skipped, kept]);
    });
}

/// All servers stop if they cannot restore a backup.
#[test]
fn restoration_is_skipped() {
    block_on(async {
        let upload = 5;
        let data = Bytes::from_static(b"state");
        let stores = server(vec![
            internal(&InternalEntry::Begin { upload }),
            internal(&InternalEntry::Part { upload, data }),
            internal(&InternalEntry::Replace { upload }),
        ])
        .await;
        let mut stopped = open(&stores).await;
        let skipped = stopped.skip(at(14)).await.unwrap();
        assert_eq!((skipped.kind, skipped.data.len()), (SkippedKind::Restoration, 0));
        stopped.recover(ClusterId::from_random(7, 7)).await.unwrap();
        let entry = entries(&stores.0).await.swap_remove(3);
        let cancelled = InternalEntry::Cancel { upload: None };
        assert_eq!(InternalEntry::decode(entry.data), Some(cancelled));
    });
}

#[test]
fn other_positions_cannot_be_skipped() {
    block_on(async {
        let contents = vec![
            command("a"),
            internal(&InternalEntry::Check { upload: 9 }),
            (EntryKind::Change, Bytes::new()),
            command("b"),
            (EntryKind::Session, Bytes::from_static(b"short")),
        ];
        let stores = server(contents).await;
        let meta = SnapshotMeta { log_id: at(12), ..SnapshotMeta::default() };
        // This snapshot was received, but never installed.
        let unused = SnapshotMeta { log_id: at(99), ..SnapshotMeta::default() };
        for meta in [meta, unused] {
            let mut snapshot = stores.1.create(meta).await.unwrap();
            snapshot.write_all(b"state").await.unwrap();
            snapshot.commit().await.unwrap();
        }
        let applied = "this server has applied it, and its snapshot of";
        for (position, expected) in [
            (at(0), "the log of this server has no entry 2:0; it ends at 2:16".to_owned()),
            (at(17), "the log of this server has no entry 2:17; it ends at 2:16".to_owned()),
            (at(9), format!("command 2:9 cannot be skipped: {applied} 2:10 contains the effect")),
            (at(12), format!("command 2:12 cannot be skipped: {applied} 2:12 contains the effect")),
            (
                LogId { term: 1, index: 15 },
                "the log of this server has no entry 1:15; the entry with this index is 2:15"
                    .to_owned(),
            ),
            (at(13), "entry 2:13 is an internal entry, not a command".to_owned()),
            (at(14), "entry 2:14 is a membership change, not a command".to_owned()),
            (at(16), "entry 2:16 is invalid, not a command".to_owned()),
        ] {
            let error = open(&stores).await.skip(position).await.unwrap_err();
            assert_eq!(error.to_string(), expected);
        }
        open(&stores).await.skip(at(15)).await.unwrap();
    });
}

/// The replicas have the ids of their servers as addresses.
#[test]
fn group_of_a_host_is_recovered_if_the_others_cannot_continue() {
    block_on(async {
        let is_lost = async |servers: &[&str], skips: bool| {
            let stores = server(vec![command("fails")]).await;
            let servers = servers.iter().map(|id| format!("server-{id}")).collect();
            let mut group =
                StoppedServer { servers: Some(Arc::new(servers)), ..open(&stores).await };
            if skips {
                group.skip(at(12)).await.unwrap();
            }
            let before = group.cluster();
            let recovered = group.recover(ClusterId::from_random(7, 7)).await;
            let after = open(&stores).await;
            assert_eq!(after.cluster(), before, "the other servers know this id");
            assert_eq!(after.others().count() == 0, recovered.is_ok());
            !matches!(recovered, Err(RecoveryError::HasMajority { group: GroupId(0) }))
        };
        assert!(!is_lost(&["1", "2", "3"], false).await);
        assert!(!is_lost(&["1", "3"], false).await);
        assert!(is_lost(&["1", "4", "5"], false).await);
        // The replica on this server cannot continue with the old log.
        assert!(!is_lost(&["1", "2", "3"], true).await);
        assert!(is_lost(&["1", "3"], true).await);
    });
}

#[cfg(all(feature = "storage-file", feature = "typed"))]
#[test]
fn state_consists_of_the_snapshot_and_later_commands() {
    #[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
    struct Lines(Vec<String>);

    impl crate::State for Lines {
        type Command = String;
        type Response = ();

        fn apply(&mut self, _: LogId, line: String) {
            self.0.push(line);
        }
    }

    block_on(async {
        let stores = server(vec![
            command("\"a\""),
            command("\"b\""),
            attempt_of(1, "\"c\""),
            internal(&InternalEntry::Check { upload: 9 }),
            attempt_of(1, "\"c\""),
            // The snapshot contains the first attempt.
            attempt_of(2, "\"a\""),
            command("\"d\""),
        ])
        .await;
        let (mut machine, lines) = crate::typed::machine(Lines::default());
        let missing = open(&stores).await.load(&mut *machine).await;
        assert!(matches!(missing, Err(RecoveryError::Inconsistent(_))), "{missing:?}");

        let meta = SnapshotMeta { log_id: at(12), ..SnapshotMeta::default() };
        let mut snapshot = stores.1.create(meta).await.unwrap();
        let mut sessions = crate::driver::SessionTable::default();
        sessions.register(attempt(2).session, crate::SessionLimits::default());
        assert!(sessions.accept(attempt(2)));
        // The sessions and their length precede the state.
        let sessions = sessions.encode();
        snapshot.write_all(&(sessions.len() as u64).to_le_bytes()).await.unwrap();
        snapshot.write_all(&sessions).await.unwrap();
        snapshot.write_all(b"[\"a\"]").await.unwrap();
        snapshot.commit().await.unwrap();
        open(&stores).await.load(&mut *machine).await.unwrap();
        assert_eq!(lines.read(|lines| lines.0.concat()), "abcd");
    });
}

#[test]
fn failed_write_changes_nothing() {
    block_on(async {
        let stores = server(vec![command("a"), command("fails")]).await;
        let before = entries(&stores.0).await;
        let mut stopped = open(&stores).await;
        stopped.skip(at(13)).await.unwrap();
        stores.0.fail_next_write();
        let failed = stopped.recover(ClusterId::from_random(7, 7)).await;
        assert!(matches!(failed, Err(RecoveryError::Storage(_))), "{failed:?}");
        let stores = (stores.0.crash(0), stores.1);
        assert_eq!(entries(&stores.0).await, before);
    });
}
