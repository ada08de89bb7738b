//! Conversions between kontiki's types and those of the consensus engine, raft-rs.

use std::collections::BTreeSet;

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::MessageType;
use raft::eraftpb::{self, ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, EntryType};

use crate::common::id::{LogId, RaftId};
use crate::common::tree::CollectTree as _;
use crate::config::{Config, Ticks};
use crate::membership::{ChangeRecord, Membership, Role, StepKind};
use crate::state::batch::Batch;
use crate::storage::{Entry, EntryKind, HardState, SnapshotMeta};
use crate::transport::{RaftKind, RaftMessage};

/// Returns the engine's configuration. It replaces every default that is unsafe here.
pub(super) fn config(id: RaftId, applied: u64, config: &Config, ticks: Ticks) -> raft::Config {
    raft::Config {
        id: id.0,
        applied,
        election_tick: ticks.election,
        heartbeat_tick: ticks.heartbeat,
        pre_vote: true,
        check_quorum: true,
        // Merged messages could exceed any size limit. Commands are sent in bundles anyway.
        batch_append: false,
        max_size_per_msg: config.max_append_bytes,
        max_inflight_msgs: config.max_inflight_appends,
        // Other counters limit these bytes. The engine's counter would never decrease, because
        // committed entries are returned without payload.
        max_uncommitted_size: raft::NO_LIMIT,
        read_only_option: raft::ReadOnlyOption::Safe,
        ..raft::Config::default()
    }
}

/// Entries for the leader to append. The engine assigns their terms and indexes.
#[derive(Default)]
pub(crate) struct NewEntries(pub(super) Vec<eraftpb::Entry>);

impl NewEntries {
    pub(crate) fn of(kind: EntryKind, payloads: impl IntoIterator<Item = Bytes>) -> Self {
        let entry = |data| entry_to_engine(Entry { log_id: LogId::default(), kind, data });
        Self(payloads.into_iter().map(entry).collect())
    }

    pub(crate) fn push(&mut self, kind: EntryKind, data: Bytes) {
        self.0.push(entry_to_engine(Entry { log_id: LogId::default(), kind, data }));
    }
}

/// Converts an entry. The engine has one type for all kinds of commands, so the context of its
/// entry records the kind.
pub(super) fn entry_to_engine(entry: Entry) -> eraftpb::Entry {
    let mut out = eraftpb::Entry::default();
    out.term = entry.log_id.term;
    out.index = entry.log_id.index;

    let context = match entry.kind {
        EntryKind::Application => CONTEXT_APPLICATION,
        EntryKind::System => CONTEXT_SYSTEM,
        EntryKind::Session => CONTEXT_SESSION,
        EntryKind::Change => {
            out.entry_type = EntryType::EntryConfChangeV2;
            out.data = change_to_engine(entry.data);
            return out;
        }
        EntryKind::Empty => return out,
        EntryKind::Envelope | EntryKind::SessionEnvelope => unreachable!("they are in batches"),
    };

    out.data = entry.data;
    out.context = Bytes::from_static(context);
    out
}

/// Returns the number of commands in an entry. Other entries count as one.
pub(super) fn commands_in(entry: &eraftpb::Entry) -> u64 {
    if entry.context == CONTEXT_SYSTEM { Batch::count(&entry.data) } else { 1 }
}

pub(super) fn entry_from_engine(entry: &eraftpb::Entry) -> Entry {
    with_payload(entry, entry.data.clone())
}

/// Like [`entry_from_engine`], but takes the payload out of the engine's entry.
fn entry_out_of_engine(entry: &mut eraftpb::Entry) -> Entry {
    let data = std::mem::take(&mut entry.data);
    with_payload(entry, data)
}

/// Converts an entry of the engine whose payload is `data`.
fn with_payload(entry: &eraftpb::Entry, data: Bytes) -> Entry {
    let log_id = LogId { term: entry.term, index: entry.index };
    let (kind, data) = match (entry.entry_type, &entry.context[..]) {
        (EntryType::EntryConfChange | EntryType::EntryConfChangeV2, _) => {
            (EntryKind::Change, change_from_engine(&data))
        }
        (EntryType::EntryNormal, CONTEXT_APPLICATION) => (EntryKind::Application, data),
        (EntryType::EntryNormal, CONTEXT_SYSTEM) => (EntryKind::System, data),
        (EntryType::EntryNormal, CONTEXT_SESSION) => (EntryKind::Session, data),
        (EntryType::EntryNormal, _) => (EntryKind::Empty, Bytes::new()),
    };
    Entry { log_id, kind, data }
}

/// Converts a change record to the engine's format. Invalid bytes become an empty change, which the
/// engine rejects. Received messages with invalid records are rejected earlier.
fn change_to_engine(record: Bytes) -> Bytes {
    let Ok(parsed) = ChangeRecord::decode(record.clone()) else {
        return Bytes::new();
    };

    let mut change = ConfChangeV2::default();
    for step in &parsed.steps {
        let mut single = ConfChangeSingle::default();
        single.node_id = step.id.0;
        single.change_type = match step.kind {
            StepKind::Learner => ConfChangeType::AddLearnerNode,
            StepKind::Remove => ConfChangeType::RemoveNode,
            StepKind::Voter => ConfChangeType::AddNode,
        };
        change.changes.push(single);
    }

    // The engine ignores the context, which carries the whole record.
    change.context = record;
    change.write_to_bytes().expect("a change has no required fields").into()
}

/// Decodes the record of a membership change. Returns `None` if the entry has no valid record.
pub(super) fn change_record(entry: &eraftpb::Entry) -> Option<ChangeRecord> {
    ChangeRecord::decode(change_from_engine(&entry.data)).ok()
}

/// Returns the change record inside the engine's payload, which [`change_to_engine`] wrote.
fn change_from_engine(data: &Bytes) -> Bytes {
    parse_change(data).map(|change| change.context).unwrap_or_default()
}

pub(super) fn parse_change(data: &Bytes) -> Option<ConfChangeV2> {
    ConfChangeV2::parse_from_bytes(data).ok()
}

/// Converts a received message to the engine's format.
pub(super) fn message_to_engine(
    from: RaftId,
    to: RaftId,
    message: RaftMessage,
) -> eraftpb::Message {
    let mut out = eraftpb::Message::default();
    out.msg_type = kind_to_engine(message.kind);
    out.from = from.0;
    out.to = to.0;
    out.term = message.term;
    out.log_term = message.log_id.term;
    out.index = message.log_id.index;
    out.commit = message.commit;
    out.commit_term = message.commit_term;
    out.reject = message.reject;
    out.reject_hint = message.reject_hint;
    out.request_snapshot = message.request_snapshot;
    out.context = message.context;
    out.entries = message.entries.into_iter().map(entry_to_engine).collect::<Vec<_>>().into();

    if let Some(meta) = message.snapshot {
        let membership = Membership::decode(meta.system).unwrap_or_default();
        out.snapshot = Some(snapshot_to_engine(meta.log_id, &membership)).into();
    }
    out
}

/// Converts a message to a peer and takes its entries out. Returns `None` for kinds that are local
/// to this node, or that are sent as requests.
pub(super) fn message_from_engine(
    message: &mut eraftpb::Message,
    snapshot: Option<&SnapshotMeta>,
) -> Option<RaftMessage> {
    let kind = kind_from_engine(message.msg_type)?;
    let mut entries = Vec::with_capacity(message.entries.len());
    entries.extend(message.entries.iter_mut().map(entry_out_of_engine));

    Some(RaftMessage {
        kind,
        term: message.term,
        log_id: LogId { term: message.log_term, index: message.index },
        commit: message.commit,
        commit_term: message.commit_term,
        reject: message.reject,
        reject_hint: message.reject_hint,
        request_snapshot: message.request_snapshot,
        context: std::mem::take(&mut message.context),
        entries,
        snapshot: if kind == RaftKind::Snapshot { snapshot.cloned() } else { None },
        snapshot_from: None,
    })
}

/// Returns the snapshot at a position. `membership` is the one in the snapshot.
pub(super) fn snapshot_to_engine(log_id: LogId, membership: &Membership) -> eraftpb::Snapshot {
    let mut snapshot = eraftpb::Snapshot::default();
    let metadata = snapshot.mut_metadata();
    metadata.index = membership.positions().entry(log_id.index).0;
    metadata.term = log_id.term;
    metadata.conf_state = Some(conf_state(membership)).into();
    snapshot
}

/// Converts a membership to the engine's configuration.
pub(super) fn conf_state(membership: &Membership) -> ConfState {
    let mut state = ConfState::default();
    for member in membership.members() {
        let id = member.id.raft_id();
        match member.role {
            Role::Voter => state.voters.push(id),
            Role::Learner if membership.outgoing.contains_key(&member.id) => {
                state.learners_next.push(id);
            }
            Role::Learner => state.learners.push(id),
        }
    }

    state.voters_outgoing = membership.outgoing.keys().map(|id| id.raft_id()).collect();
    state.auto_leave = membership.is_joint();

    // For the engine, the witness is an ordinary voter.
    if let Some(witness) = membership.voting_witness() {
        state.voters.push(witness.0);
    }
    if let Some(witness) = membership.outgoing_witness() {
        state.voters_outgoing.push(witness.0);
    }
    state
}

/// Returns whether the engine's configuration matches `membership`.
pub(super) fn same_conf_state(membership: &Membership, state: &ConfState) -> bool {
    let expected = conf_state(membership);
    state.auto_leave == expected.auto_leave
        && id_set(&state.voters) == id_set(&expected.voters)
        && id_set(&state.learners) == id_set(&expected.learners)
        && id_set(&state.voters_outgoing) == id_set(&expected.voters_outgoing)
        && id_set(&state.learners_next) == id_set(&expected.learners_next)
}

fn id_set(ids: &[u64]) -> BTreeSet<u64> {
    ids.iter().copied().collect_tree()
}

pub(super) fn hard_state_to_engine(state: HardState) -> eraftpb::HardState {
    let mut out = eraftpb::HardState::default();
    out.term = state.term;
    out.vote = state.vote;
    out.commit = state.commit;
    out
}

pub(super) fn hard_state_from_engine(state: &eraftpb::HardState) -> HardState {
    HardState { term: state.term, vote: state.vote, commit: state.commit }
}

/// Returns a logger that forwards the engine's log lines to `tracing`.
pub(super) fn logger(id: RaftId) -> slog::Logger {
    slog::Logger::root(slog::Fuse(TracingDrain { id }), slog::o!())
}

struct TracingDrain {
    id: RaftId,
}

impl slog::Drain for TracingDrain {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &slog::Record<'_>, _: &slog::OwnedKVList) -> Result<(), slog::Never> {
        let text = record.msg();
        match record.level() {
            slog::Level::Critical | slog::Level::Error => {
                tracing::error!(target: "kontiki::engine", node = self.id.0, "{text}");
            }
            slog::Level::Warning => {
                tracing::warn!(target: "kontiki::engine", node = self.id.0, "{text}");
            }
            // The engine logs many details at this level. kontiki logs the important events itself.
            slog::Level::Info => {
                tracing::debug!(target: "kontiki::engine", node = self.id.0, "{text}")
            }
            slog::Level::Debug | slog::Level::Trace => {}
        }
        Ok(())
    }
}

fn kind_to_engine(kind: RaftKind) -> MessageType {
    KINDS.iter().find(|(ours, _)| *ours == kind).expect("every kind is in the table").1
}

fn kind_from_engine(kind: MessageType) -> Option<RaftKind> {
    KINDS.iter().find(|(_, theirs)| *theirs == kind).map(|(ours, _)| *ours)
}

const KINDS: [(RaftKind, MessageType); 10] = [
    (RaftKind::Append, MessageType::MsgAppend),
    (RaftKind::AppendResponse, MessageType::MsgAppendResponse),
    (RaftKind::Heartbeat, MessageType::MsgHeartbeat),
    (RaftKind::HeartbeatResponse, MessageType::MsgHeartbeatResponse),
    (RaftKind::PreVote, MessageType::MsgRequestPreVote),
    (RaftKind::PreVoteResponse, MessageType::MsgRequestPreVoteResponse),
    (RaftKind::Snapshot, MessageType::MsgSnapshot),
    (RaftKind::TimeoutNow, MessageType::MsgTimeoutNow),
    (RaftKind::Vote, MessageType::MsgRequestVote),
    (RaftKind::VoteResponse, MessageType::MsgRequestVoteResponse),
];

// The contexts that record the kind of an entry in the engine.
const CONTEXT_APPLICATION: &[u8] = &[0];
const CONTEXT_SYSTEM: &[u8] = &[1];
const CONTEXT_SESSION: &[u8] = &[2];
