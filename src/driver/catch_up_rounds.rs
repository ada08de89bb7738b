//! Measures whether servers keep up with the log.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::common::id::NodeId;
use crate::core::{Core, MemberProgress};

/// Measures in rounds how fast servers receive the log ([thesis], section 4.2.1).
///
/// A round lasts until the server has all entries that were committed when the round began. A
/// server whose round was shorter than an election timeout can vote without delaying commits for
/// long.
///
/// [thesis]: https://github.com/ongardie/dissertation
#[derive(Debug, Default)]
pub(crate) struct CatchUpRounds(BTreeMap<NodeId, Round>);

#[derive(Debug)]
struct Round {
    /// The round ends when the server has all entries up to this index.
    target: u64,
    began: Instant,
    /// Whether the previous round was short enough.
    is_ready: bool,
}

impl CatchUpRounds {
    /// Returns whether the server `id` replicates the log fast enough. Call this once per tick.
    ///
    /// This is measured in rounds. A round lasts until the server has all entries that were
    /// committed when the round began. The server keeps up if its last complete round, and the
    /// current one so far, are at most `max_duration` long.
    pub(crate) fn keeps_up(
        &mut self,
        id: NodeId,
        now: Instant,
        core: &Core,
        max_duration: Duration,
    ) -> bool {
        let target = core.commit();
        let round = self.0.entry(id).or_insert(Round { target, began: now, is_ready: false });
        let duration = now.duration_since(round.began);

        let MemberProgress { matched, responds, .. } =
            core.progress(id.to_raft()).unwrap_or_default();
        let is_short = responds && duration <= max_duration;

        // The next round begins when the server has reached the target of the current one.
        if matched >= round.target && !duration.is_zero() {
            *round = Round { target, began: now, is_ready: is_short };
        }
        if !is_short {
            round.is_ready = false;
        }
        round.is_ready
    }

    /// Forgets the servers for which `is_relevant` returns `false`.
    pub(crate) fn retain(&mut self, is_relevant: impl Fn(NodeId) -> bool) {
        self.0.retain(|id, _| is_relevant(*id));
    }
}
