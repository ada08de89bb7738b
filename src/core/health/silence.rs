//! Finds the members that have not responded for so long that an operator should know.
//!
//! A leader sends heartbeats to all members, a follower sends reports to its leader, and a voter
//! without a leader requests the votes of the others. The transport also reports servers that
//! refuse connections.

use super::{HealthModel, Record};
use crate::common::id::{NodeId, RaftId};
use crate::common::tick::Tick;
use crate::core::witness::WitnessVote;
use crate::membership::Membership;
use crate::results::event::EventKind;

#[derive(Debug, Default)]
pub(super) struct Silence {
    /// The attempts to reach the member since its last response.
    attempts: Option<Attempts>,
    /// Whether the last event about the member says that it does not respond.
    is_reported: bool,
}

#[derive(Clone, Copy, Debug)]
struct Attempts {
    first: Tick,
    last: Tick,
}

impl Silence {
    pub(super) fn end(&mut self) {
        self.attempts = None;
    }
}

impl HealthModel {
    /// Records an attempt to reach a member that has failed, or needs a response.
    pub(crate) fn handle_attempt(&mut self, to: RaftId) {
        self.update(to, |record, now| {
            let attempts =
                record.silence.attempts.get_or_insert(Attempts { first: now, last: now });
            attempts.last = now;
        });
    }

    /// Returns events for the members that have become silent or respond again since the last tick,
    /// and for a quorum loss. `is_removed` says whether the cluster has removed this server.
    pub(in crate::core) fn take_events(
        &mut self,
        membership: &Membership,
        is_removed: bool,
        witness: WitnessVote,
    ) -> Vec<EventKind> {
        let mut events = Vec::new();
        for slot in 0..self.members.len() {
            // The members have no reason to respond to a server that they have removed.
            let should_respond = !is_removed && self.expects_responses_from(self.members[slot].id);
            if let Some(event) = self.report_silence_change(slot, should_respond) {
                events.push(event);
            }
            self.forget_irrelevant_attempts(slot, should_respond);
        }

        if let Some(quorum_loss) = self.check_majority(membership, witness) {
            events.push(quorum_loss);
        }
        events
    }

    /// Returns an event, once, if the member in `slot` has become silent or responds again.
    fn report_silence_change(&mut self, slot: usize, should_respond: bool) -> Option<EventKind> {
        let is_silent = self.is_silent(&self.members[slot]);
        let Record { id, silence, .. } = &mut self.members[slot];
        let was_reported = silence.is_reported;
        silence.is_reported = is_silent && should_respond;

        if silence.is_reported && !was_reported {
            Some(EventKind::MemberSilent { id: *id })
        } else if was_reported && !is_silent {
            Some(EventKind::MemberResponds { id: *id })
        } else {
            None
        }
    }

    /// Forgets the attempts to reach the member in `slot` if they need no response, or are old and
    /// have not shown it to be silent. A later silence would otherwise be measured from them.
    fn forget_irrelevant_attempts(&mut self, slot: usize, should_respond: bool) {
        let record = &self.members[slot];
        if !should_respond || (self.are_attempts_outdated(record) && !self.is_silent(record)) {
            self.members[slot].silence.end();
        }
    }

    /// Returns the members that have ignored this server for long.
    pub(crate) fn silent(&self) -> impl Iterator<Item = NodeId> {
        // A member that has responded since the last tick is still reported, but no longer silent.
        let is_listed = |record: &&Record| {
            record.silence.is_reported
                && self.is_silent(record)
                && !self.are_attempts_outdated(record)
        };
        self.members.iter().filter(is_listed).map(|record| record.id)
    }

    /// Returns whether a member has not responded for an election timeout, although this server has
    /// tried to reach it for half of that time. A new leader does not know that of any member.
    pub(crate) fn is_unreachable(&self, id: RaftId) -> bool {
        let Some(record) = self.record(id) else { return false };
        let Some(attempts) = record.silence.attempts else { return false };
        let has_tried = attempts.last - attempts.first >= self.election_ticks / 2;
        has_tried && !self.are_attempts_outdated(record) && !self.responds(id)
    }

    /// Returns the members that send messages, but have not responded to the last attempt.
    pub(crate) fn doubtful(&self) -> impl Iterator<Item = RaftId> {
        let is_doubtful = |record: &&Record| {
            record.silence.attempts.is_some() && self.is_recent(record.heard_at, 1)
        };
        self.members.iter().filter(is_doubtful).map(|record| record.id.to_raft())
    }

    /// Returns whether this server needs responses of a member. A follower needs only its leader.
    fn expects_responses_from(&self, id: NodeId) -> bool {
        self.leader.is_none_or(|leader| leader == self.own_id || leader == id.to_raft())
    }

    /// Returns whether a member has ignored the attempts to reach it for a long time.
    fn is_silent(&self, record: &Record) -> bool {
        let Some(attempts) = record.silence.attempts else { return false };
        attempts.last - attempts.first >= SILENT_TIMEOUTS * self.election_ticks
    }

    /// Returns whether the last attempt is too old to say anything about the present.
    fn are_attempts_outdated(&self, record: &Record) -> bool {
        let Some(attempts) = record.silence.attempts else { return false };
        !self.is_recent(Some(attempts.last), OUTDATED_TIMEOUTS)
    }

    /// Returns an event if the silent voters have just become too many.
    fn check_majority(
        &mut self,
        membership: &Membership,
        witness: WitnessVote,
    ) -> Option<EventKind> {
        let may_respond = |id| {
            witness != WitnessVote::Unavailable(id)
                && self.record(id).is_none_or(|record| !record.silence.is_reported)
        };
        let has_silent_member = self.members.iter().any(|record| record.silence.is_reported);
        let is_lost = has_silent_member && !membership.has_majority(may_respond);

        let was_lost = std::mem::replace(&mut self.is_majority_lost, is_lost);
        if !is_lost || was_lost {
            return None;
        }

        let silent = self.members.iter().filter(|record| record.silence.is_reported);
        Some(EventKind::MajorityLost { silent: silent.map(|record| record.id).collect() })
    }
}

/// The number of election timeouts after which a member counts as silent. A voter campaigns more
/// often, so one lost request is not enough. The documentation of `Status::silent` contains it.
const SILENT_TIMEOUTS: u64 = 2;
/// The number of election timeouts after which failed attempts are outdated. A learner without a
/// leader expects no response, so the end of its failures may be all that it notices.
const OUTDATED_TIMEOUTS: u64 = 10;
