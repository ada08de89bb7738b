//! The encoding of each message. Later releases must still read it, because the servers of a
//! cluster are upgraded one after the other.

use super::message;
use crate::common::id::{ClusterId, LogId};
use crate::common::position::Run;
use crate::common::version::Version;
use crate::error::Removed;
use crate::membership::{Change, ChangeOptions, Member, Membership};
use crate::storage::{Entry, EntryKind, SnapshotMeta};
use crate::transport::message::{HostMessage, Message, MessageBody, RaftKind, RaftMessage};
use crate::transport::request::{Rejection, Reply, Request, RequestBody, RequestId, Response};

#[test]
fn encoding_of_version_1_does_not_change() {
    let fixtures: Vec<&str> = include_str!("version-1.txt").lines().collect();
    let actual: Vec<String> = messages().iter().map(hex).collect();
    assert!(actual == fixtures, "the messages have these encodings:\n{}", actual.join("\n"));
    for (message, encoded) in messages().iter().zip(fixtures) {
        let bytes = (0..encoded.len()).step_by(2);
        let bytes: Vec<u8> =
            bytes.map(|at| u8::from_str_radix(&encoded[at..at + 2], 16).unwrap()).collect();
        assert_eq!(Message::decode(bytes.into()).as_ref(), Ok(message));
    }
}

fn hex(message: &Message) -> String {
    message.encode().into_bytes().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns a message of each kind.
fn messages() -> Vec<Message> {
    let kinds = RaftKind::ALL.map(|kind| RaftMessage { kind, term: 2, commit: 3, ..raft() });
    let bodies = kinds.into_iter().map(MessageBody::Raft);
    let bodies = bodies.chain(requests().into_iter().map(|body| {
        MessageBody::Request(Request { id: id(), hops: 2, term: 4, timeout_ms: 900, body })
    }));
    let responses = results().into_iter().map(|result| Response { id: id(), result });
    let bodies = bodies.chain(responses.map(MessageBody::Response));
    let probe = || MessageBody::Probe("probe".into());
    let contents = [None, Some(Box::new(message(probe())))];
    let hosts = contents.map(|message| HostMessage { start: 15, reserved: 16, message });
    bodies.chain([probe()]).chain(hosts.map(MessageBody::Host)).map(message).collect()
}

fn raft() -> RaftMessage {
    let log_id = LogId { term: 1, index: 5 };
    let membership = Membership::first([Member::voter(1.into(), "a1"), learner()]);
    let record = membership.plan(&Change::Remove(4.into())).unwrap().unwrap();
    let snapshot = SnapshotMeta { log_id, system: membership.encode(), size_bytes: 70 };
    RaftMessage {
        log_id,
        commit_term: 1,
        reject: true,
        reject_hint: 6,
        request_snapshot: 7,
        context: "context".into(),
        entries: vec![
            Entry::application(LogId { term: 2, index: 6 }, b"command"),
            Entry::change(LogId { term: 2, index: 7 }, &record.encode()),
        ],
        snapshot: Some(snapshot),
        snapshot_from: Some(40),
        ..RaftMessage::default()
    }
}

fn requests() -> [RequestBody; 12] {
    let member = learner();
    let change = Change::Add(member.clone());
    let options = ChangeOptions::default();
    let target = Change::SetTarget(vec![member.clone(), Member::voter(5.into(), "a5")]);
    let preview = ChangeOptions { is_preview: true, is_forced: true, ..options };
    [
        RequestBody::commands(["one", "two"]),
        RequestBody::ReadIndex,
        RequestBody::Progress,
        RequestBody::Change { change, options: ChangeOptions { planned_on: Some(8), ..options } },
        RequestBody::Change { change: Change::Remove(3.into()), options },
        RequestBody::Change { change: target, options: preview },
        RequestBody::Change { change: Change::ReachTarget, options },
        RequestBody::Transfer { to: 2.into() },
        RequestBody::Join { member: member.clone(), proof: Some([7; 32]) },
        RequestBody::Join { member: member.clone(), proof: None },
        RequestBody::Discover { sender: member, proof: None },
        RequestBody::Propose { kind: EntryKind::System, commands: vec!["one".into()] },
    ]
}

fn learner() -> Member {
    let metadata = [("zone".to_owned(), "z1".to_owned())].into();
    let version = Version { kontiki: 2, application: 3 };
    Member { metadata, priority: -1, version, ..Member::learner(4.into(), "a4").with_name("n4") }
}

fn results() -> Vec<Result<Reply, Rejection>> {
    let rejections = [
        Rejection::NotLeader,
        Rejection::Overloaded { limit: 9 },
        Rejection::Unknown,
        Rejection::Operation { code: 3, detail: "detail".into() },
        Rejection::Removed(Removed::new(10, false)),
        Rejection::NotApproved,
        Rejection::WrongSecret,
        Rejection::TooLarge { max_bytes: 11 },
        Rejection::StateReplaced,
        Rejection::Removed(Removed::new(10, true)),
        Rejection::Expired { limit: 14 },
    ];
    let replies = [
        Reply::Appended { first: LogId { term: 2, index: 12 } },
        Reply::ReadAt { index: 13 },
        Reply::Changed { membership: "membership".into() },
        Reply::Transferred,
        Reply::Progress { progress: "progress".into() },
        Reply::Joined { cluster: ClusterId::from_random(1, 2) },
        Reply::Introduced { introduction: "introduction".into() },
        Reply::Scattered {
            runs: vec![
                Run { first: LogId { term: 2, index: 12 }, count: 3 },
                Run { first: LogId { term: 2, index: 4_100 }, count: 1 },
            ],
        },
    ];
    replies.into_iter().map(Ok).chain(rejections.into_iter().map(Err)).collect()
}

fn id() -> RequestId {
    RequestId { origin: 1.into(), incarnation: 2, number: 3 }
}
