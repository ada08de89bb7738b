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
    /// The first and the last attempt to reach the member since its last response.
    attempts: Option<(Tick, Tick)>,
    /// Whether the last event about the member says that it does not respond.
    is_reported: bool,
}

impl Silence {
    pub(super) fn end(&mut self) {
        self.attempts = None;
    }
}

impl HealthModel {
    /// Records an attempt to reach a member that has failed, or needs a response.
    pub(crate) fn handle_attempt(&mut self, to: RaftId) {
        self.update(to, |record, now| record.silence.attempts.get_or_insert((now, now)).1 = now);
    }

    /// Returns what has changed since the last tick.
    pub(in crate::core) fn take_events(
        &mut self,
        membership: &Membership,
        is_removed: bool,
        witness: WitnessVote,
    ) -> Vec<EventKind> {
        let (leader, mut events) = (self.leadership.1, Vec::new());
        for at in 0..self.members.len() {
            let (is_silent, is_outdated) = self.judge(&self.members[at]);
            let Record { id, ref mut silence, .. } = self.members[at];
            // The members have no reason to respond to a server that they have removed.
            let is_needed = !is_removed
                && leader.is_none_or(|leader| leader == self.own_id || leader == id.to_raft());
            match (silence.is_reported, is_silent) {
                (false, true) if is_needed => events.push(EventKind::MemberSilent { id }),
                (true, false) => events.push(EventKind::MemberResponds { id }),
                _ => {}
            }
            silence.is_reported = is_silent && is_needed;
            if !is_needed || is_outdated && !is_silent {
                silence.end();
            }
        }
        events.extend(self.check_majority(membership, witness));
        events
    }

    /// Returns the members that have ignored this server for long.
    pub(crate) fn silent(&self) -> impl Iterator<Item = NodeId> {
        let is_listed = |record: &&Record| record.silence.is_reported && !self.judge(record).1;
        self.members.iter().filter(is_listed).map(|record| record.id)
    }

    /// Returns the members that send messages, but have not responded to the last attempt.
    pub(crate) fn doubtful(&self) -> impl Iterator<Item = RaftId> {
        let is_doubtful =
            |one: &&Record| one.silence.attempts.is_some() && self.is_recent(one.heard_at, 1);
        self.members.iter().filter(is_doubtful).map(|record| record.id.to_raft())
    }

    /// Returns whether a member has ignored attempts for a long time, and whether the last of them
    /// is too old to say anything about the present.
    fn judge(&self, record: &Record) -> (bool, bool) {
        let Some((first, last)) = record.silence.attempts else { return (false, false) };
        let is_silent = last - first >= SILENT_TIMEOUTS * self.election_ticks;
        (is_silent, !self.is_recent(Some(last), OUTDATED_TIMEOUTS))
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
        let mut reported = self.members.iter().filter(|one| one.silence.is_reported).peekable();
        let is_lost = reported.peek().is_some() && !membership.has_majority(may_respond);
        let was_lost = std::mem::replace(&mut self.is_majority_lost, is_lost);
        let silent = reported.map(|record| record.id);
        (is_lost && !was_lost).then(|| EventKind::MajorityLost { silent: silent.collect() })
    }
}

/// The number of election timeouts after which a member counts as silent. A voter campaigns more
/// often, so one lost request is not enough. The documentation of `Status::silent` contains it.
const SILENT_TIMEOUTS: u64 = 2;
/// The number of election timeouts after which failed attempts are outdated. A learner without a
/// leader expects no response, so the end of its failures may be all that it notices.
const OUTDATED_TIMEOUTS: u64 = 10;
