//! Uses all fields and variants of the types that users build by literal or match completely.
//! Compiling this file fails if one of them gets another field or variant.

use kontiki::http::ClientAddress;
use kontiki::runtime::sim::Link;
use kontiki::runtime::{FileId, FileOp, OpenMode};
use kontiki::storage::{Base, Identity, MalformedRecord, Recovered, SnapshotMeta, WriteBatch};
use kontiki::transport::{
    Admission, BindError, Frame, Local, Peer, ReceivedPart, RejectionStats, Traffic,
};
use kontiki::typed::Input;
use kontiki::{Command, CommandId, GroupId, LogId, Parts, RaftRole, Role, Version};
use kontiki_conformance::Server;
use kontiki_transport_memory::Faults;

macro_rules! structs {
    ($($name:ident { $($field:tt),* })*) => {
        $(const _: fn($name) = |value| {
            let $name { $($field: _),* } = value;
        };)*
    };
}

structs! {
    Base { log_id, system }
    BindError { address, source }
    ClientAddress { 0 }
    Command { log_id, data }
    CommandId { session, number }
    Faults { loss, duplication, delay }
    FileId { 0 }
    Frame { parts }
    GroupId { 0 }
    Identity { cluster, node, group }
    Link { latency, flips_ppm, resets_ppm, bytes_per_second }
    Local { cluster, group, node }
    LogId { term, index }
    MalformedRecord {}
    Parts { config, group, runtime, transport, log, snapshots, state_machine }
    Peer { id, address }
    ReceivedPart { bytes, digest }
    Recovered { identity, base, hard_state, last, terms, changes, bytes, dropped_bytes }
    RejectionStats { host, reason, count }
    Server { transport, address }
    SnapshotMeta { log_id, system, size_bytes }
    Traffic { messages, bytes }
    Version { kontiki, application }
    WriteBatch { identity, reset_to, compact_to, entries, hard_state, sync }
}

const _: fn(Admission) = |value| match value {
    Admission::Accepted | Admission::Rejected | Admission::Removed(_) => {}
};
const _: fn(FileOp) = |value| match value {
    FileOp::Remove { name: _ }
    | FileOp::Rename { from: _, to: _ }
    | FileOp::SetLen { file: _, len: _ }
    | FileOp::SyncData { file: _ }
    | FileOp::SyncDir
    | FileOp::Write { file: _, at: _, parts: _ } => {}
};
const _: fn(Input<'_>) = |value| match value {
    Input::Bytes(_) | Input::Stream(_) => {}
};
const _: fn(OpenMode) = |value| match value {
    OpenMode::Create | OpenMode::Read | OpenMode::Write => {}
};
const _: fn(RaftRole) = |value| match value {
    RaftRole::Candidate | RaftRole::Follower | RaftRole::Leader => {}
};
const _: fn(Role) = |value| match value {
    Role::Learner | Role::Voter => {}
};
const _: fn(kontiki::Outcome) = |value| match value {
    kontiki::Outcome::Applied | kontiki::Outcome::NotApplied | kontiki::Outcome::Unknown => {}
};
const _: fn(kontiki::Chain<'_>) = |kontiki::Chain(_)| {};

fn main() {}
