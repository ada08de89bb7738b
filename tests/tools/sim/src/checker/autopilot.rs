//! Checks that autopilot removes only servers that were silent, and keeps enough voters.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use kontiki::{Membership, NodeId, Role};

use super::{Invariant, State};

/// The messages that servers have received from each other, by receiver and sender. Restarts do not
/// matter.
#[derive(Default)]
pub(super) struct Silences(BTreeMap<(NodeId, NodeId), Silence>);

#[derive(Default)]
struct Silence {
    last_message: Duration,
    /// The beginning and the end of the last long pause between two messages.
    pause: Option<(Duration, Duration)>,
}

impl Silences {
    /// Records a message, which ends the silence of its sender.
    pub(super) fn record_message(&mut self, to: NodeId, from: NodeId, now: Duration) {
        let silence = self.0.entry((to, from)).or_default();
        if now >= silence.last_message + MIN_SILENCE {
            silence.pause = Some((silence.last_message, now));
        }
        silence.last_message = now;
    }

    /// Returns whether a leader has not received messages of a server for a long time during its
    /// term. Followers are always silent towards each other. The leader may have received some
    /// messages since it decided to remove the server.
    fn may_remove(&self, leader: NodeId, term: Range<Duration>, id: NodeId, now: Duration) -> bool {
        let is_long =
            |from: Duration, to: Duration| to.min(term.end) >= from.max(term.start) + MIN_SILENCE;
        match self.0.get(&(leader, id)) {
            None => is_long(term.start, now),
            Some(silence) => {
                let may_cause = |(from, to)| is_long(from, to) && now <= to + MAX_COMMIT_TIME;
                is_long(silence.last_message, now) || silence.pause.is_some_and(may_cause)
            }
        }
    }
}

impl State {
    /// Returns whether autopilot may have removed this server.
    pub(super) fn may_be_by_autopilot(&self, id: NodeId, before: &Membership) -> bool {
        if !before.autopilot().cleanup_dead_servers {
            return false;
        }

        // Consider the last three leaders, because a later one may have committed the change.
        let now = self.sim.elapsed();
        let mut end = Duration::MAX;
        for (&term, &leader) in self.leaders.iter().rev().take(3) {
            let began = self.term_began(term).unwrap_or_default();
            if self.silences.may_remove(leader, began..end, id, now) {
                return true;
            }
            // The previous leader must have decided before this leader was elected.
            end = began + 2 * self.election_timeout;
        }
        false
    }

    /// Checks that autopilot keeps enough voters.
    pub(super) fn check_removal_by_autopilot(
        &mut self,
        id: NodeId,
        before: &Membership,
        after: &Membership,
    ) {
        self.sometimes("autopilot removed a server");
        let was_voter = before.member(id).is_some_and(|member| member.role == Role::Voter);
        let voters = after.voters().count() as u64;
        let min_voters = match before.autopilot().min_quorum {
            // It replaces a voter of a pair in one step.
            0 if before.has_witness() => 2,
            0 => 3,
            count => count,
        };
        let is_enough = !was_voter || voters >= min_voters;
        self.check(Invariant::MembershipSafety, is_enough, || {
            format!("{voters} voters remained after autopilot had removed {id}")
        });
    }
}

/// The minimum timeout after which autopilot removes a server. The clock of the leader may run up
/// to 10 % fast.
const MIN_SILENCE: Duration = Duration::from_millis(4_500);
/// The maximum time from the decision to remove a server until the change is known.
const MAX_COMMIT_TIME: Duration = Duration::from_secs(20);
