//! Prefers a leader with a high priority.

use std::time::{Duration, Instant};

use crate::common::id::NodeId;
use crate::core::Core;
use crate::driver::catch_up_rounds::CatchUpRounds;
use crate::driver::context::NodeContext;

/// Finds a voter that should lead instead of this server.
///
/// The priority has no effect on elections, so it cannot prevent one. With the priorities of the
/// engine, a voter could reject the only candidate that can win.
#[derive(Debug, Default)]
pub(crate) struct PreferredLeader {
    rounds: CatchUpRounds,
    candidate: Option<Candidate>,
    last_transfer: Option<LastTransfer>,
}

/// A voter with a higher priority than the leader. The greatest value is the best voter.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct PreferredVoter {
    priority: i32,
    pub(crate) id: NodeId,
}

/// The best voter that keeps up with the log, and since when it has been the best.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    id: NodeId,
    since: Instant,
}

#[derive(Clone, Copy, Debug)]
struct LastTransfer {
    began: Instant,
    /// The number of transfers in a row. If this server leads again soon, all of them have failed.
    attempts: u32,
}

impl PreferredLeader {
    /// Returns the healthy voter with the highest priority, if it is higher than that of this
    /// server, and if the voter has kept up for long enough. Call this once per tick.
    ///
    /// Each transfer without lasting success doubles this time, because a server that cannot lead
    /// would otherwise cause many leader changes.
    pub(crate) fn next(&mut self, node: &NodeContext) -> Option<NodeId> {
        let now = node.now;
        let timeout = node.env.config.election_timeout;
        let Some(id) = self.best_voter(node) else {
            self.candidate = None;
            return None;
        };

        // The wait begins again whenever another voter becomes the best.
        let since = match self.candidate {
            Some(candidate) if candidate.id == id => candidate.since,
            _ => now,
        };
        let failures = self.recent_failures(now, timeout);
        if now.duration_since(since) < pause_after(failures, timeout) {
            self.candidate = Some(Candidate { id, since });
            return None;
        }

        self.candidate = None;
        self.last_transfer = Some(LastTransfer { began: now, attempts: failures + 1 });
        Some(id)
    }

    /// Measures the progress of all preferred voters, and returns the best that keeps up and is
    /// healthy.
    fn best_voter(&mut self, node: &NodeContext) -> Option<NodeId> {
        let timeout = node.env.config.election_timeout;
        let preferred = find_preferred(&node.core);
        self.rounds.retain(|id| preferred.iter().any(|voter| voter.id == id));

        let mut best = None;
        for voter in preferred {
            let keeps_up = self.rounds.keeps_up(voter.id, node.now, &node.core, timeout);
            if keeps_up && node.core.health().of(voter.id.to_raft()).works() {
                best = best.max(Some(voter));
            }
        }
        best.map(|voter| voter.id)
    }

    /// Returns the number of transfers that had no lasting success, unless they were long ago.
    fn recent_failures(&self, now: Instant, election_timeout: Duration) -> u32 {
        let Some(last) = self.last_transfer else { return 0 };
        let pause = pause_after(last.attempts, election_timeout);
        let is_recent = now < last.began + PAUSES_UNTIL_RESET * pause;
        if is_recent { last.attempts } else { 0 }
    }
}

/// Returns the voters that this leader should be replaced by, with their priorities.
pub(crate) fn find_preferred(core: &Core) -> Vec<PreferredVoter> {
    let membership = core.membership();
    if !core.can_serve() || membership.is_joint() {
        return Vec::new();
    }

    let own_priority = membership.by_raft_id(core.raft_id()).map_or(0, |member| member.priority);
    let staying = membership.voters().filter(|voter| !membership.leaving.contains_key(&voter.id));
    let preferred = staying.filter(|voter| voter.priority > own_priority);
    preferred.map(|voter| PreferredVoter { priority: voter.priority, id: voter.id }).collect()
}

/// Returns how long a voter must keep up before it leads, after this number of failed transfers.
fn pause_after(failures: u32, election_timeout: Duration) -> Duration {
    PREFERENCE_PAUSE * election_timeout * 2_u32.pow(failures.min(MAX_DOUBLINGS))
}

/// The number of election timeouts for which a voter with a higher priority must keep up before it
/// leads. A server that fails repeatedly would otherwise cause many leader changes.
const PREFERENCE_PAUSE: u32 = 5;
const MAX_DOUBLINGS: u32 = 8;
/// The number of pauses after a transfer at which its failures are forgotten.
const PAUSES_UNTIL_RESET: u32 = 4;
