//! Checks messages from peers before the engine processes them. The engine panics on 27 known kinds
//! of invalid message.

use raft::{ProgressState, StateRole};

use super::{DataLoss, Engine, convert};
use crate::common::id::{LogId, RaftId};
use crate::common::version::{UnsupportedVersion, Version};
use crate::membership::{ChangeRecord, Membership};
use crate::storage::{Entry, EntryKind, MAX_INDEX};
use crate::transport::{RaftKind, RaftMessage};

/// The result of checking a message.
#[derive(Debug, PartialEq)]
pub(crate) enum Inspection {
    /// The message is valid. The engine processes it.
    Valid,
    /// No correct peer sends this message. It is dropped and counted.
    Malformed,
    /// The message is valid, but outdated or harmful. It is dropped.
    Outdated,
    /// The message belongs to an earlier term and is dropped, but its commit index is still valid.
    Committed(LogId),
    /// A follower has another entry at this index. The message is dropped.
    Conflict(u64),
    /// The leader has another entry at this index than this node has committed, but has not
    /// committed it. The message is dropped.
    UncommittedConflict(u64),
    /// The message proves that acknowledged data was lost. The text is the evidence.
    DataLoss(DataLoss, Option<String>),
    /// The cluster uses a version that this node does not support.
    UnsupportedVersion(UnsupportedVersion),
}

impl Engine {
    /// Checks a message and passes it to the engine if it is valid.
    pub(super) fn step_checked(&mut self, from: RaftId, mut message: RaftMessage) {
        if self.raw.raft.prs().get(from.0).is_some() {
            self.health.handle_message(from, message.kind);
            self.note_partner(from, &message);
        }
        self.guarded(|engine| match engine.inspect(from, &mut message) {
            Inspection::Valid => {
                let requests_vote = matches!(message.kind, RaftKind::PreVote | RaftKind::Vote);
                let message = convert::message_to_engine(from, engine.id(), message);
                let done = match requests_vote {
                    true => engine.step_vote_request(message),
                    false => engine.step_with_limit(message),
                };
                // A message that the engine rejects is dropped. Raft tolerates lost messages.
                if done.is_err() {
                    engine.output.malformed += 1;
                }
                engine.refute_vacancy(from);
            }
            Inspection::Malformed => engine.output.malformed += 1,
            Inspection::Outdated => {}
            Inspection::Committed(at) => engine.learn_commit(at),
            Inspection::Conflict(index) => engine.probe_at(from, index),
            Inspection::UncommittedConflict(index) => engine.report_conflict(message.term, index),
            Inspection::DataLoss(loss, evidence) => engine.stop_for(loss, evidence),
            Inspection::UnsupportedVersion(error) => engine.stop_reason = Some(error.into()),
        });
    }

    /// Checks a message from `from`, and corrects two kinds that the engine handles incorrectly.
    pub(super) fn inspect(&self, from: RaftId, message: &mut RaftMessage) -> Inspection {
        let is_malformed = !(1..=MAX_TERM).contains(&message.term)
            || !from.is_valid()
            || from == self.id()
            || self.is_witness(from)
            || message.snapshot.is_some() != (message.kind == RaftKind::Snapshot)
            || !message.entries.is_empty() && message.kind != RaftKind::Append
            // kontiki never makes the engine request a snapshot.
            || message.request_snapshot != 0;
        if is_malformed {
            return Inspection::Malformed;
        }
        // Later entries may have a format that this node cannot decode, so this check comes first.
        if message.term >= self.raw.raft.term
            && let Some(active) = active_version(message)
            && let Err(error) = UnsupportedVersion::check(self.supported_version, active)
        {
            return Inspection::UnsupportedVersion(error);
        }
        match message.kind {
            RaftKind::Append if !is_valid_append(message) => Inspection::Malformed,
            RaftKind::Snapshot if !is_valid_snapshot(message) => Inspection::Malformed,
            RaftKind::Append | RaftKind::Heartbeat | RaftKind::Snapshot
                if message.term == self.won_term && message.term == self.raw.raft.term =>
            {
                self.inspect_other_leader(from)
            }
            RaftKind::AppendResponse => self.inspect_append_response(from, message),
            RaftKind::Heartbeat => self.inspect_heartbeat(message),
            RaftKind::Append | RaftKind::Snapshot => self.inspect_conflicts(message),
            // W5: a server requests votes only when its log is durable, so this response is
            // outdated.
            RaftKind::PreVoteResponse | RaftKind::VoteResponse if !self.is_log_durable() => {
                Inspection::Outdated
            }
            // A granted pre-vote names the next term. The engine also counts one for the current
            // term, and the campaign would then depose a leader that the sender follows by now.
            RaftKind::PreVoteResponse if !message.reject && message.term <= self.raw.raft.term => {
                Inspection::Outdated
            }
            RaftKind::PreVoteResponse | RaftKind::VoteResponse => {
                self.inspect_rejected_vote(message)
            }
            // The target of a leadership transfer gets votes immediately.
            RaftKind::PreVote | RaftKind::Vote
                if self.promises.is_bound() && message.context != raft::CAMPAIGN_TRANSFER =>
            {
                Inspection::Outdated
            }
            RaftKind::TimeoutNow if self.must_not_campaign() => Inspection::Outdated,
            _ => Inspection::Valid,
        }
    }

    /// Detects that this server has lost entries. If it has a configured id, and was bootstrapped
    /// again with the first members and the old token, nothing else reveals the loss.
    fn inspect_heartbeat(&self, message: &RaftMessage) -> Inspection {
        let last = self.raw.raft.raft_log.last_index();
        if message.term < self.raw.raft.term || message.commit <= last {
            return Inspection::Valid;
        }
        let evidence = format!(
            "the leader of term {} knows that this server had entry {}, but its log ends at {last}",
            message.term, message.commit
        );
        Inspection::DataLoss(DataLoss::Own, Some(evidence))
    }

    /// Uses the commit index of a rejected vote from an earlier term, which the engine would
    /// ignore.
    ///
    /// The commit index is valid in every term. The candidate may have no other way to learn about
    /// a committed membership change: the server that rejects its vote may have left the voters
    /// with that change, and the candidate needs its vote until it learns of the change. The old
    /// rejection does not count against the current campaign, because the same server may still
    /// grant its vote.
    fn inspect_rejected_vote(&self, message: &RaftMessage) -> Inspection {
        if message.reject && message.term < self.raw.raft.term {
            let at = LogId { term: message.commit_term, index: message.commit };
            return Inspection::Committed(at);
        }
        Inspection::Valid
    }

    /// Updates the commit index of a candidate, as the engine does for rejections of its own term.
    fn learn_commit(&mut self, at: LogId) {
        if self.is_campaigning() && at.term > 0 {
            self.raw.raft.raft_log.maybe_commit(at.index, at.term);
        }
    }

    fn inspect_append_response(&self, from: RaftId, message: &mut RaftMessage) -> Inspection {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader || message.term != raft.term {
            return Inspection::Valid;
        }
        if let Some(index) = self.other_entry_in(message) {
            return Inspection::Conflict(index);
        }
        if message.log_id.index > raft.raft_log.last_index() {
            return Inspection::Malformed;
        }
        let Some(progress) = raft.prs().get(from.0) else { return Inspection::Outdated };
        if !message.reject {
            // After a snapshot, the engine probes at its end. A late acknowledgement of compacted
            // entries would move it back before the log, and it would send another snapshot. These
            // entries are committed, so the acknowledgement has no other use.
            let base = self.raw.store().base().index;
            let probes_in_log = progress.state == ProgressState::Probe && progress.next_idx > base;
            let is_late = probes_in_log && message.log_id.index < base;
            return if is_late { Inspection::Outdated } else { Inspection::Valid };
        }
        // A follower rejects the entry at an index and hints at an earlier one.
        if message.reject_hint > message.log_id.index {
            return Inspection::Malformed;
        }
        // An outdated rejection of entries that the follower has acknowledged since would reset its
        // progress.
        if message.log_id.index <= progress.matched {
            return Inspection::Outdated;
        }
        if message.reject_hint < progress.matched {
            message.reject_hint = progress.matched;
            message.log_id.term = 0;
        }
        Inspection::Valid
    }
}

/// Returns the active version after the entries or the snapshot of a message, if it contains
/// memberships. Changes in the format of a later version follow the change that raises the version.
fn active_version(message: &RaftMessage) -> Option<Version> {
    if let Some(meta) = &message.snapshot {
        return Some(Membership::decode(meta.system.clone()).ok()?.version());
    }
    let changes = message.entries.iter().filter(|entry| entry.is_change());
    let records = changes.filter_map(|entry| ChangeRecord::decode(entry.data.clone()).ok());
    records.map(|record| record.after.version()).reduce(Version::max)
}

fn is_valid_append(message: &RaftMessage) -> bool {
    let before = message.log_id;
    // Every log starts with a snapshot, so no leader sends the first entry.
    if before.index == 0 || before.term == 0 || before.term > message.term {
        return false;
    }
    let mut last = before;
    for entry in &message.entries {
        let next = entry.log_id;
        let follows = last.index.checked_add(1) == Some(next.index) && next.term >= last.term;
        if !follows || next.term > message.term || !is_well_formed(entry) {
            return false;
        }
        last = next;
    }
    true
}

/// Returns whether a message is a valid snapshot header.
pub(crate) fn is_valid_snapshot(message: &RaftMessage) -> bool {
    let Some(meta) = &message.snapshot else { return false };
    let Ok(membership) = Membership::decode(meta.system.clone()) else { return false };
    let (at, positions) = (meta.log_id, membership.positions());
    // The index is far below the limit of the log store, so that many entries can follow.
    (1..=MAX_INDEX / 2).contains(&at.index)
        && (1..=message.term).contains(&at.term)
        // A snapshot does not end within an entry.
        && positions.of_id(positions.entry_id(at)) == at
        && membership.is_valid()
}

fn is_well_formed(entry: &Entry) -> bool {
    match entry.kind {
        EntryKind::Change if !entry.data.is_empty() => ChangeRecord::decode(entry.data.clone())
            .is_ok_and(|record| {
                !record.steps.is_empty() && record.steps.iter().all(|step| step.id.is_valid())
            }),
        EntryKind::Application | EntryKind::Change | EntryKind::Session | EntryKind::System => true,
        EntryKind::Empty => entry.data.is_empty(),
        EntryKind::Envelope | EntryKind::SessionEnvelope => false,
    }
}

/// Highest accepted term. No cluster reaches it by elections, and the engine can increment it
/// without overflow.
const MAX_TERM: u64 = u64::MAX >> 1;
