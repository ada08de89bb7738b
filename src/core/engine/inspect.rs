//! Checks messages from peers before the engine processes them. The engine panics on 27 known kinds
//! of invalid message.

use raft::{Progress, ProgressState, StateRole};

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
            Inspection::Valid => engine.step_valid(from, message),
            Inspection::Malformed => engine.output.malformed += 1,
            Inspection::Outdated => {}
            Inspection::Committed(log_id) => engine.learn_commit(log_id),
            Inspection::Conflict(index) => engine.continue_at(from, index),
            Inspection::UncommittedConflict(index) => engine.report_conflict(message.term, index),
            Inspection::DataLoss(loss, evidence) => engine.stop_for(loss, evidence),
            Inspection::UnsupportedVersion(error) => engine.stop_reason = Some(error.into()),
        });
    }

    /// Passes a message that has passed all checks to the engine.
    fn step_valid(&mut self, from: RaftId, message: RaftMessage) {
        let kind = message.kind;
        let message = convert::message_to_engine(from, self.raft_id(), message);
        let result = match kind {
            RaftKind::PreVote | RaftKind::Vote => self.step_vote_request(message),
            _ => self.step_with_limit(message),
        };

        // A message that the engine rejects is dropped. Raft tolerates lost messages.
        if result.is_err() {
            self.output.malformed += 1;
        }
        self.refute_vacancy(from);
    }

    /// Decides whether the engine may process a message from a peer.
    ///
    /// The message is mutable because an outdated hint in the rejection of an append is corrected.
    pub(super) fn inspect(&self, from: RaftId, message: &mut RaftMessage) -> Inspection {
        // A witness (tiebreaker) is only an object in shared storage, so it sends no messages.
        let is_from_peer = from.is_valid() && from != self.raft_id() && !self.is_witness(from);
        if !is_from_peer || !has_valid_fields(message) {
            return Inspection::Malformed;
        }

        // Check the version before the entries: those of a later version may have a format that
        // this node cannot decode. A message of an earlier term cannot activate a version.
        if message.term >= self.raw.raft.term
            && let Some(required) = active_version(message)
            && let Err(error) = UnsupportedVersion::check(self.supported_version, required)
        {
            return Inspection::UnsupportedVersion(error);
        }

        match message.kind {
            RaftKind::Append if !is_valid_append(message) => Inspection::Malformed,
            RaftKind::Snapshot if !is_valid_snapshot(message) => Inspection::Malformed,
            RaftKind::Append | RaftKind::Heartbeat | RaftKind::Snapshot => {
                self.inspect_leader_message(from, message)
            }
            RaftKind::AppendResponse => self.inspect_append_response(from, message),
            RaftKind::PreVote | RaftKind::Vote => self.inspect_vote_request(message),
            RaftKind::PreVoteResponse | RaftKind::VoteResponse => {
                self.inspect_vote_response(message)
            }
            RaftKind::TimeoutNow if self.must_not_campaign() => Inspection::Outdated,
            RaftKind::HeartbeatResponse | RaftKind::TimeoutNow => Inspection::Valid,
        }
    }

    /// Checks an append, a heartbeat or a snapshot for evidence of split brain or data loss.
    fn inspect_leader_message(&self, from: RaftId, message: &RaftMessage) -> Inspection {
        let is_second_leader =
            message.term == self.raw.raft.term && self.terms.has_won(message.term);
        if is_second_leader {
            return self.inspect_other_leader(from);
        }

        match message.kind {
            RaftKind::Heartbeat => self.inspect_heartbeat(message),
            _ => self.inspect_conflicts(message),
        }
    }

    /// Detects that this server has lost entries. If it has a configured id, and was bootstrapped
    /// again with the first members and the old token, nothing else reveals the loss.
    fn inspect_heartbeat(&self, message: &RaftMessage) -> Inspection {
        let raft = &self.raw.raft;
        let last = raft.raft_log.last_index();
        let contradiction = if message.term >= raft.term && message.commit > last {
            format!("its log ends at {last}")
        } else if message.term > raft.term && message.commit > raft.raft_log.committed {
            // A leader names only entries that this server has acknowledged in the leader's term.
            // After forgetting that term, the server may have other entries, and would commit them.
            format!("it has returned to term {}", raft.term)
        } else {
            return Inspection::Valid;
        };

        let evidence = format!(
            "the leader of term {} knows that this server had entry {}, but {contradiction}",
            message.term, message.commit
        );
        Inspection::DataLoss(DataLoss::Own, Some(evidence))
    }

    /// Drops a request for a vote or a pre-vote while this server has promised a lease. Only the
    /// target of a leadership transfer gets votes immediately.
    fn inspect_vote_request(&self, message: &RaftMessage) -> Inspection {
        if self.promises.is_bound() && message.context != raft::CAMPAIGN_TRANSFER {
            return Inspection::Outdated;
        }
        Inspection::Valid
    }

    /// Drops the votes and pre-votes that belong to an earlier campaign.
    fn inspect_vote_response(&self, message: &RaftMessage) -> Inspection {
        // A server requests votes only when its log is durable (W5), so this response is outdated.
        if !self.is_log_durable() {
            return Inspection::Outdated;
        }

        // A granted pre-vote names the next term. The engine also counts one for the current term,
        // and the campaign would then depose a leader that the sender follows by now.
        let grants_pre_vote = message.kind == RaftKind::PreVoteResponse && !message.reject;
        if grants_pre_vote && message.term <= self.raw.raft.term {
            return Inspection::Outdated;
        }

        self.inspect_rejected_vote(message)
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
            let committed = LogId { term: message.commit_term, index: message.commit };
            return Inspection::Committed(committed);
        }
        Inspection::Valid
    }

    /// Updates the commit index of a candidate, as the engine does for rejections of its own term.
    fn learn_commit(&mut self, committed: LogId) {
        if self.is_campaigning() && committed.term > 0 {
            self.raw.raft.raft_log.maybe_commit(committed.index, committed.term);
        }
    }

    /// Compares the response to an append with this leader's log, and with what the follower has
    /// acknowledged before.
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
        if message.reject {
            inspect_rejected_append(message, progress)
        } else {
            self.inspect_acknowledgement(message, progress)
        }
    }

    /// Drops a late acknowledgement of compacted entries.
    ///
    /// After a snapshot, the engine probes at the snapshot's end. Such an acknowledgement would
    /// move the probe back before the log, and the engine would send another snapshot. The entries
    /// are committed, so the acknowledgement has no other use.
    fn inspect_acknowledgement(&self, message: &RaftMessage, progress: &Progress) -> Inspection {
        let base = self.raw.store().base().index;
        let searches_in_log = progress.state == ProgressState::Probe && progress.next_idx > base;
        let is_late = searches_in_log && message.log_id.index < base;
        if is_late { Inspection::Outdated } else { Inspection::Valid }
    }
}

/// Checks the rejection of an append, and corrects an outdated hint.
fn inspect_rejected_append(message: &mut RaftMessage, progress: &Progress) -> Inspection {
    // A follower rejects the entry at an index and hints at an earlier one.
    if message.reject_hint > message.log_id.index {
        return Inspection::Malformed;
    }

    // An outdated rejection of entries that the follower has acknowledged since would reset its
    // progress.
    if message.log_id.index <= progress.matched {
        return Inspection::Outdated;
    }

    // The leader must not go back before the acknowledged entries. Without a term, the engine takes
    // the hint as it is.
    if message.reject_hint < progress.matched {
        message.reject_hint = progress.matched;
        message.log_id.term = 0;
    }
    Inspection::Valid
}

/// Returns whether the term of a message is in range, and its content fits its kind.
fn has_valid_fields(message: &RaftMessage) -> bool {
    let is_term_valid = (1..=MAX_TERM).contains(&message.term);
    let snapshot_fits = message.snapshot.is_some() == (message.kind == RaftKind::Snapshot);
    let entries_fit = message.entries.is_empty() || message.kind == RaftKind::Append;
    // kontiki never makes the engine request a snapshot.
    let requests_snapshot = message.request_snapshot != 0;

    is_term_valid && snapshot_fits && entries_fit && !requests_snapshot
}

/// Returns the active version after the entries or the snapshot of a message, if it contains
/// memberships. Changes in the format of a later version follow the change that raises the version.
fn active_version(message: &RaftMessage) -> Option<Version> {
    if let Some(meta) = &message.snapshot {
        let membership = Membership::decode(meta.system.clone()).ok()?;
        return Some(membership.version());
    }

    let changes = message.entries.iter().filter(|entry| entry.is_change());
    let records = changes.filter_map(|entry| ChangeRecord::decode(entry.data.clone()).ok());
    records.map(|record| record.after.version()).reduce(Version::max)
}

/// Returns whether the entries of an append are well-formed and consecutive, with terms that
/// neither decrease nor exceed the leader's term.
fn is_valid_append(message: &RaftMessage) -> bool {
    let mut previous = message.log_id;
    // Every log starts with a snapshot, so no leader sends the first entry.
    if previous.index == 0 || previous.term == 0 || previous.term > message.term {
        return false;
    }

    for entry in &message.entries {
        let next = entry.log_id;
        let follows =
            previous.index.checked_add(1) == Some(next.index) && next.term >= previous.term;
        if !follows || next.term > message.term || !is_well_formed(entry) {
            return false;
        }
        previous = next;
    }
    true
}

/// Returns whether a message is a valid snapshot header.
pub(crate) fn is_valid_snapshot(message: &RaftMessage) -> bool {
    let Some(meta) = &message.snapshot else { return false };
    let Ok(membership) = Membership::decode(meta.system.clone()) else { return false };

    // The index must be far below the limit of the log store, so that many entries can follow.
    let end = meta.log_id;
    if !(1..=MAX_INDEX / 2).contains(&end.index) || !(1..=message.term).contains(&end.term) {
        return false;
    }

    let positions = membership.positions();
    let ends_with_whole_entry = positions.of_id(positions.entry_id(end)) == end;
    ends_with_whole_entry && membership.is_valid()
}

/// Returns whether the payload of an entry fits its kind.
fn is_well_formed(entry: &Entry) -> bool {
    match entry.kind {
        EntryKind::Application | EntryKind::Session | EntryKind::System => true,
        // An empty change leaves a joint configuration.
        EntryKind::Change if entry.data.is_empty() => true,
        EntryKind::Change => {
            let Ok(record) = ChangeRecord::decode(entry.data.clone()) else { return false };
            !record.steps.is_empty() && record.steps.iter().all(|step| step.id.is_valid())
        }
        EntryKind::Empty => entry.data.is_empty(),
        // Envelopes occur only inside of batches.
        EntryKind::Envelope | EntryKind::SessionEnvelope => false,
    }
}

/// Highest accepted term. No cluster reaches it by elections, and the engine can increment it
/// without overflow.
const MAX_TERM: u64 = u64::MAX >> 1;
