//! Prefers a leader with a high priority.

use std::time::Instant;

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
    /// A voter with a higher priority that keeps up, and since when.
    candidate: Option<(NodeId, Instant)>,
    /// The time of the last transfer, and the number of transfers that had no lasting success.
    last: Option<(Instant, u32)>,
}

impl PreferredLeader {
    /// Returns the working voter with the highest priority, if it is higher than that of this
    /// server, and if the voter has kept up for long enough. Call this once per tick.
    ///
    /// Each transfer without lasting success doubles this time, because a server that cannot lead
    /// would otherwise cause many leader changes.
    pub(crate) fn next(&mut self, node: &NodeContext) -> Option<NodeId> {
        let (now, core, timeout) = (node.now, &node.core, node.env.config.election_timeout);
        let pause = PREFERENCE_PAUSE * timeout;
        let preferred = find_preferred(core);
        self.rounds.retain(|id| preferred.iter().any(|(_, one)| *one == id));
        let ready =
            preferred.into_iter().filter(|(_, id)| self.rounds.keeps_up(*id, now, core, timeout));
        let works = |(_, id): &(i32, NodeId)| core.health().of(id.to_raft()).works();
        let best = ready.filter(works).max().map(|(_, id)| id);
        let candidate = self.candidate.take().filter(|(id, _)| best == Some(*id));
        let (id, since) = candidate.or_else(|| Some((best?, now)))?;
        let pause_after = |failures: u32| pause * 2_u32.pow(failures.min(MAX_DOUBLINGS));
        let last = self.last.filter(|(at, failures)| now < *at + 4 * pause_after(*failures));
        let failures = last.map_or(0, |(_, failures)| failures);
        if now.duration_since(since) < pause_after(failures) {
            self.candidate = Some((id, since));
            return None;
        }
        self.last = Some((now, failures + 1));
        Some(id)
    }
}

/// Returns the voters that this leader should be replaced by, with their priorities.
pub(crate) fn find_preferred(core: &Core) -> Vec<(i32, NodeId)> {
    let membership = core.membership();
    if !core.can_serve() || membership.is_joint() {
        return Vec::new();
    }
    let own = membership.by_raft_id(core.raft_id()).map_or(0, |member| member.priority);
    let staying = membership.voters().filter(|voter| !membership.leaving.contains_key(&voter.id));
    let preferred = staying.filter(|voter| voter.priority > own);
    preferred.map(|voter| (voter.priority, voter.id)).collect()
}

/// The number of election timeouts for which a voter with a higher priority must keep up before it
/// leads. A server that fails repeatedly would otherwise cause many leader changes.
const PREFERENCE_PAUSE: u32 = 5;
const MAX_DOUBLINGS: u32 = 8;
