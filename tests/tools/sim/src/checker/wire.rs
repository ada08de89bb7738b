//! Compares the messages that servers send with the data on their disks.

use kontiki::transport::{MessageSummary, RaftKind};
use kontiki::{LogId, NodeId};

use super::{Checker, Invariant, State};
use crate::plan::Moment;

impl Checker {
    /// Checks a Raft message that a server is about to send against the contents of its disk. `to`
    /// is `None` if the id of the receiver is unknown.
    ///
    /// Returns the step of the protocol that the message completes, if it is one at which the
    /// simulator can inject a fault, such as a crash directly after a vote.
    pub(crate) fn sending(
        &self,
        from: NodeId,
        to: Option<NodeId>,
        summary: &MessageSummary,
    ) -> Option<Moment> {
        let mut state = self.lock();
        state.counts.messages += 1;
        state.trace_message(from, to, summary);

        state.check_term_is_durable(from, summary);
        state.follow_elections(from, to, summary);
        if summary.kind == RaftKind::Append {
            // Use only appends: a heartbeat has a lower commit index if its receiver is behind.
            state.commit_announced(from, summary.term, summary.commit);
        }
        if summary.kind == RaftKind::AppendResponse {
            state.check_rejections(from, summary);
        }

        state.record_message_coverage(summary);

        // Check what the message promises. Each arm yields the completed step, if any.
        match summary.kind {
            RaftKind::Append | RaftKind::Heartbeat => state.check_leader(from, summary),
            RaftKind::AppendResponse if !summary.reject => {
                state.check_acknowledgement(from, summary)
            }
            RaftKind::Vote => {
                // A candidate votes for itself.
                state.check_vote(from, from, summary.term);
                Some(Moment::Campaigned)
            }
            RaftKind::VoteResponse if !summary.reject => {
                let candidate = to?;
                state.check_vote(from, candidate, summary.term);
                Some(Moment::Voted)
            }
            _ => None,
        }
    }
}

impl State {
    /// Counts rejections and leadership transfers for the coverage report.
    fn record_message_coverage(&mut self, summary: &MessageSummary) {
        match summary.kind {
            RaftKind::AppendResponse if summary.reject => {
                self.sometimes("an append was rejected");
            }
            RaftKind::PreVoteResponse if summary.reject => {
                self.sometimes("a pre-vote was rejected");
            }
            RaftKind::VoteResponse if summary.reject => {
                self.sometimes("a vote was rejected");
            }
            RaftKind::TimeoutNow => {
                self.sometimes("a leader sent a timeout-now message");
            }
            _ => {}
        }
    }

    /// Adds a message to the hash of the run, and to the readable trace.
    fn trace_message(&mut self, from: NodeId, to: Option<NodeId>, summary: &MessageSummary) {
        let (code, name) = code_and_name(summary.kind);
        let numbers = [
            code,
            from.raft_id(),
            to.map_or(0, |to| to.raft_id()),
            summary.term,
            summary.log_id.term,
            summary.log_id.index,
            summary.last.index,
            u64::from(summary.reject),
        ];
        self.sim.record_event(name, &numbers);
        self.note(|| describe(from, to, summary));
    }

    /// Checks that a server has stored its term before it sends it.
    fn check_term_is_durable(&mut self, from: NodeId, summary: &MessageSummary) {
        let is_pre_vote = matches!(summary.kind, RaftKind::PreVote | RaftKind::PreVoteResponse);
        let term = if is_pre_vote { summary.term.saturating_sub(1) } else { summary.term };
        let durable = self.disks.get(&from).map_or(0, |disk| disk.term);
        // The response to a pre-vote request of a later term repeats that term.
        let echo = summary.kind == RaftKind::PreVoteResponse;
        self.check(Invariant::VoteDurable, echo || term <= durable, || {
            format!(
                "server {from} sends term {term}, but has stored {durable} ({:?})",
                summary.kind
            )
        });
    }

    /// Checks that a vote is durable before it is sent, and is the server's only one in its term.
    fn check_vote(&mut self, from: NodeId, to: NodeId, term: u64) {
        let (stored_term, stored_vote) =
            self.disks.get(&from).map_or((0, 0), |disk| (disk.term, disk.vote));
        // A later term on the disk is as safe as the vote itself, because the server can then never
        // vote in `term` again.
        let durable = stored_term > term || (stored_term == term && stored_vote == to.raft_id());
        self.check(Invariant::VoteDurable, durable, || {
            format!(
                "server {from} votes for {to} in term {term}, but has stored term {stored_term} \
                 vote {stored_vote:016x}"
            )
        });

        if from == to {
            let first_candidate = *self.candidates.entry(term).or_insert(from);
            if first_candidate != from {
                self.sometimes("two servers campaigned in one term");
            }
        }

        let voted = *self.votes.entry((from, term)).or_insert(to);
        self.check(Invariant::VoteDurable, voted == to, || {
            format!("server {from} votes for {to} in term {term}, after voting for {voted}")
        });
    }

    /// Checks that an acknowledged entry is durable, and is the entry that the leader has sent.
    fn check_acknowledgement(&mut self, from: NodeId, summary: &MessageSummary) -> Option<Moment> {
        let index = summary.log_id.index;
        let disk = self.disks.get(&from);
        let last = disk.map_or(0, super::Disk::last);
        self.check(Invariant::DurableBeforeAck, index <= last, || {
            format!("server {from} acknowledges {index}, but its durable log ends at {last}")
        });

        let held = self.disks.get(&from).and_then(|disk| disk.term_at(index));
        let sent = self.appended.get(&(summary.term, index)).copied();
        if let (Some(held), Some(sent)) = (held, sent) {
            self.check(Invariant::DurableBeforeAck, held == sent, || {
                format!(
                    "server {from} acknowledges index {index} to the leader of term {}, which \
                     sent an entry of term {sent}, but the entry on its disk has term {held}",
                    summary.term
                )
            });
        }

        self.catches_up(from, index);
        Some(Moment::Acknowledged)
    }

    /// Checks that the sender of an append or a heartbeat is the only leader of its term, and has
    /// all committed entries. Returns [`Moment::Elected`] for the first such message of a term.
    fn check_leader(&mut self, from: NodeId, summary: &MessageSummary) -> Option<Moment> {
        if summary.kind == RaftKind::Append {
            // Remember the term of the last entry, to compare it with the acknowledgements.
            self.appended.insert((summary.term, summary.last.index), summary.last.term);
        }

        let leader = *self.leaders.entry(summary.term).or_insert(from);
        self.check(Invariant::ElectionSafety, leader == from, || {
            format!("servers {leader} and {from} both lead in term {}", summary.term)
        });

        let is_first_message = self.terms_with_leader.insert(summary.term);
        if !is_first_message {
            return None;
        }
        self.counts.elections += 1;
        if self.memberships.last_key_value().is_some_and(|(_, newest)| newest.is_joint()) {
            self.sometimes("a leader was elected in a joint configuration");
        }

        self.check_leader_completeness(from, summary.term);
        Some(Moment::Elected)
    }

    /// Checks that the new leader of `term` has the last entry that any server has applied, if that
    /// entry is from an earlier term.
    fn check_leader_completeness(&mut self, leader: NodeId, term: u64) {
        // A pause can delay a leader's first message until a later leader exists and has committed
        // further entries, so check only the leader of the latest term.
        if self.terms_with_leader.last() != Some(&term) {
            return;
        }
        let Some((&index, command)) = self.applied.last_key_value() else { return };
        let entry = self.entry_id(LogId { term: command.term, index });
        if entry.term >= term {
            return;
        }

        let has_entry = self.disks.get(&leader).is_some_and(|disk| disk.holds(entry));
        self.check(Invariant::LeaderCompleteness, has_entry, || {
            format!("server {leader} leads in term {term} without {entry}, which is committed")
        });
    }
}

/// Describes a message of the consensus engine for the trace.
fn describe(from: NodeId, to: Option<NodeId>, summary: &MessageSummary) -> String {
    let MessageSummary { kind, term, log_id, last, commit, reject, .. } = summary;
    let to = to.map_or_else(|| "?".to_owned(), |to| to.to_string());
    let (_, name) = code_and_name(*kind);
    let mut line = format!("{from} -> {to} {name} term={term} at={log_id}");
    if last != log_id {
        line.push_str(&format!(" entries up to={last}"));
    }
    if *commit > 0 {
        line.push_str(&format!(" commit={commit}"));
    }
    if *reject {
        line.push_str(" reject");
    }
    line
}

/// Returns the code of a message kind for the hash of a trace, and its name.
fn code_and_name(kind: RaftKind) -> (u64, &'static str) {
    match kind {
        RaftKind::Append => (1, "append"),
        RaftKind::AppendResponse => (2, "append response"),
        RaftKind::Heartbeat => (3, "heartbeat"),
        RaftKind::HeartbeatResponse => (4, "heartbeat response"),
        RaftKind::PreVote => (5, "pre-vote"),
        RaftKind::PreVoteResponse => (6, "pre-vote response"),
        RaftKind::Snapshot => (7, "snapshot"),
        RaftKind::TimeoutNow => (8, "timeout now"),
        RaftKind::Vote => (9, "vote"),
        RaftKind::VoteResponse => (10, "vote response"),
        _ => (0, "message"),
    }
}
