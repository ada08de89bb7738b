//! Tests of the message encoding.

mod fixtures;
mod probes;

use std::sync::Arc;

use bytes::Bytes;

use super::message::{HostMessage, Message, MessageBody, RaftMessage};
use super::request::{Properties, Rejection, Request, RequestBody, RequestId, Response};
use crate::common::id::{ClusterId, GroupId, LogId};
use crate::common::version::Version;
use crate::error::DecodeError;
use crate::membership::{Change, ChangeOptions, Member};
use crate::storage::Entry;

fn message(body: MessageBody) -> Message {
    Message {
        cluster: ClusterId::NIL,
        group: GroupId(0),
        from: 1.into(),
        from_address: Arc::from("a"),
        to: None,
        body,
    }
}

fn request(body: RequestBody) -> Vec<u8> {
    let id = RequestId { origin: 1.into(), incarnation: 2, number: 3 };
    let body = MessageBody::Request(Request { id, hops: 2, term: 4, timeout_ms: 9, body });
    message(body).encode().into_bytes().to_vec()
}

fn decode_error(bytes: Vec<u8>) -> DecodeError {
    Message::decode(Bytes::from(bytes)).unwrap_err()
}

#[test]
fn request_is_known_only_from_its_version_on() {
    let active = |kontiki| Version { kontiki, application: 1 };
    let first = RequestBody::ReadIndex.properties();
    assert!(first.is_known_in(Version::default()));
    let later = Properties { since: 3, ..first };
    assert_eq!([2, 3, 4].map(|version| later.is_known_in(active(version))), [false, true, true]);
}

#[test]
fn join_request_has_no_trailing_bytes() {
    let member = Member::learner(4.into(), "a4").with_name("n4");
    let len = u8::try_from(member.encode().len()).unwrap();
    let mut bytes = request(RequestBody::Join { member, proof: None });
    // After the member follows the length of the proof.
    let end = bytes.len() - 4;
    let at = end - usize::from(len) - 4;
    assert_eq!(bytes[at], len);
    bytes[at] += 1;
    bytes.insert(end, 0);
    assert_eq!(decode_error(bytes), DecodeError::TrailingBytes { bytes: 1 });
}

#[test]
fn proof_of_a_join_has_32_bytes() {
    let member = Member::learner(4.into(), "a4").with_name("n4");
    let mut bytes = request(RequestBody::Join { member, proof: Some([7; 32]) });
    assert!(Message::decode(bytes.clone().into()).is_ok());
    let at = bytes.len() - 32 - 4;
    bytes[at] -= 1;
    bytes.pop();
    assert_eq!(decode_error(bytes), DecodeError::Invalid { field: "proof" });
}

#[test]
fn planned_on_has_one_encoding() {
    let change = Change::Remove(1.into());
    let len = change.encode().len();
    let with = |planned_on| {
        let options = ChangeOptions { planned_on, ..ChangeOptions::default() };
        request(RequestBody::Change { change: change.clone(), options })
    };
    let flag = |bytes: &Vec<u8>| bytes.len() - len - 4 - 2 - 9;
    let mut bytes = with(Some(7));
    let at = flag(&bytes);
    bytes[at] = 2;
    assert_eq!(decode_error(bytes), DecodeError::Invalid { field: "flag" });
    let mut bytes = with(None);
    let at = flag(&bytes);
    bytes[at + 1] = 7;
    assert_eq!(decode_error(bytes), DecodeError::Invalid { field: "optional number" });
}

/// Otherwise, a short message could contain so many others that decoding it overflows the stack.
#[test]
fn message_of_a_group_contains_no_other_message() {
    let around = |content: Option<Message>| {
        let content = content.map(Box::new);
        message(MessageBody::Host(HostMessage { start: 1, reserved: 2, message: content }))
    };
    let nested = around(Some(around(None))).encode().into_bytes();
    assert_eq!(decode_error(nested.to_vec()), DecodeError::Invalid { field: "kind of message" });
}

#[test]
fn limits_in_a_rejection_survive_encoding() {
    let id = RequestId { origin: 1.into(), incarnation: 2, number: 3 };
    for rejection in [
        Rejection::Expired { limit: 7 },
        Rejection::Overloaded { limit: 7 },
        Rejection::TooLarge { max_bytes: 1 << 20 },
    ] {
        let sent = message(MessageBody::Response(Response { id, result: Err(rejection) }));
        assert_eq!(Message::decode(sent.encode().into_bytes()).unwrap(), sent);
    }
}

/// A state machine that keeps a short command would otherwise keep the whole message in memory.
#[test]
fn short_payloads_do_not_share_message_memory() {
    let command = |len| Bytes::from(vec![7; len]);
    let (short, long) = (command(4_095), command(4_096));
    let entry = |data: &Bytes| Entry::application(LogId { term: 1, index: 1 }, data);
    let append = RaftMessage { entries: vec![entry(&short), entry(&long)], ..Default::default() };
    let bodies = [
        MessageBody::Raft(append),
        MessageBody::Request(Request {
            id: RequestId { origin: 1.into(), incarnation: 2, number: 3 },
            hops: 2,
            term: 4,
            timeout_ms: 9,
            body: RequestBody::commands([short.clone(), long.clone()]),
        }),
    ];
    for body in bodies {
        let frame = message(body).encode().into_bytes();
        let shares = |payload: &Bytes| frame.as_ptr_range().contains(&payload.as_ptr());
        let payloads = match Message::decode(frame.clone()).unwrap().body {
            MessageBody::Raft(raft) => raft.entries.into_iter().map(|entry| entry.data).collect(),
            MessageBody::Request(Request {
                body: RequestBody::Propose { commands, .. }, ..
            }) => commands,
            body => panic!("{body:?}"),
        };
        assert_eq!(payloads, [short.clone(), long.clone()]);
        assert_eq!(payloads.iter().map(shares).collect::<Vec<_>>(), [false, true]);
    }
}
