//! Observes the members, and selects the changes that the leader makes itself. The rules for failed
//! servers are in `src/membership/autopilot`.

use std::time::{Duration, Instant};

use crate::common::id::NodeId;
use crate::common::tick::Tick;
use crate::core::{Core, MemberProgress};
use crate::driver::catch_up_rounds::CatchUpRounds;
use crate::driver::context::NodeContext;
use crate::membership::{Change, Observation, Observations, ServerHealth};

/// Promotes learners that have caught up, and removes servers that have failed.
#[derive(Debug, Default)]
pub(crate) struct Autopilot {
    observations: Observations,
    /// The term of the observations, if this server was the leader at the last one.
    led_term: Option<u64>,
    rounds: CatchUpRounds,
    /// The time of the next warning about learners that do not keep up.
    next_warning: Option<Instant>,
}

impl Autopilot {
    /// Records the current state of the members.
    pub(crate) fn observe(&mut self, NodeContext { core, env, .. }: &NodeContext) {
        // A server can lose its leadership and win it again between two calls.
        let term = core.is_leader().then(|| core.term());
        if std::mem::replace(&mut self.led_term, term).is_some_and(|old| Some(old) != term) {
            self.observations.clear();
        }
        if term.is_none() {
            return;
        }
        let tick = env.config.tick;
        let max_silence = 2 * env.config.heartbeat_interval + tick;
        let observe = |id| observe(core, id, tick);
        self.observations.update(
            duration_of_ticks(tick, core.now() - Tick::START),
            max_silence,
            core.membership(),
            observe,
        );
    }

    /// Returns the next change, if the leader should make one. Call this once per tick.
    pub(crate) fn next_change(&mut self, node: &NodeContext) -> Option<Change> {
        self.observe(node);
        let promotion = self.next_promotion(node);
        if promotion.is_some() || !node.core.can_serve() {
            return promotion;
        }
        self.observations.next_removal(node.core.membership())
    }

    /// Returns the change that promotes learners that have caught up.
    ///
    /// If some members are to leave at the same time, all learners are promoted in one change.
    /// Otherwise, the settings of autopilot may let a learner wait.
    fn next_promotion(&mut self, node: &NodeContext) -> Option<Change> {
        let (now, core, max_duration) = (node.now, &node.core, node.env.config.election_timeout);
        let membership = core.membership();
        let can_serve = core.can_serve();
        self.rounds.retain(|id| can_serve && membership.is_staging(id));
        if !can_serve {
            self.next_warning = None;
            return None;
        }
        let has_target = !membership.leaving.is_empty();
        let staging = membership.staging.iter().copied();
        let staging = staging.filter(|id| has_target || !membership.is_standby(*id));
        let (ready, waiting): (Vec<NodeId>, Vec<NodeId>) =
            staging.partition(|&id| self.rounds.keeps_up(id, now, core, max_duration));
        self.warn_if_late(&waiting, now);
        if !has_target {
            let may_promote = |id: &NodeId| self.observations.may_promote(membership, *id);
            // The guard may refuse a broken learner, which would then hold up all other changes.
            let may_promote =
                |id: &NodeId| may_promote(id) && core.health().of(id.to_raft()).works();
            return ready.into_iter().find(may_promote).map(Change::Promote);
        }
        if !waiting.is_empty() {
            return None;
        }
        // If no voter stays, a new one is promoted first, so that this leader has a successor.
        let stays = membership.voters().any(|voter| !membership.leaving.contains_key(&voter.id));
        if stays { Some(Change::ReachTarget) } else { ready.first().copied().map(Change::Promote) }
    }

    fn warn_if_late(&mut self, waiting: &[NodeId], now: Instant) {
        if waiting.is_empty() {
            self.next_warning = None;
        } else if now >= *self.next_warning.get_or_insert(now + WARNING_INTERVAL) {
            self.next_warning = Some(now + WARNING_INTERVAL);
            tracing::warn!(?waiting, "these servers do not catch up, so they are not promoted yet");
        }
    }

    /// Records that a member shuts down.
    pub(crate) fn shutdown_announced(
        &mut self,
        NodeContext { core, env, .. }: &NodeContext,
        id: NodeId,
    ) {
        let now = duration_of_ticks(env.config.tick, core.now() - Tick::START);
        self.observations.shutdown_announced(id, now, core.membership());
    }

    /// Returns the health of a member, and for how long it has been healthy or unhealthy.
    pub(crate) fn health(&self, id: NodeId) -> (ServerHealth, Duration) {
        self.observations.health(id).unwrap_or((ServerHealth::Silent, Duration::ZERO))
    }
}

/// Returns the duration of a number of ticks.
pub(crate) fn duration_of_ticks(tick: Duration, count: u64) -> Duration {
    let nanos = tick.as_nanos().saturating_mul(count.into());
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// Returns the current state of a member. Time is counted in ticks, because these stop while this
/// machine is suspended. Otherwise, all servers would seem to have failed afterwards.
fn observe(core: &Core, id: NodeId, tick: Duration) -> Option<Observation> {
    let raft_id = id.to_raft();
    let MemberProgress { matched, receives_snapshot, .. } = core.progress(raft_id)?;
    Some(Observation {
        silent_for: duration_of_ticks(tick, core.health().unheard_ticks(raft_id)),
        unresponsive_for: duration_of_ticks(tick, core.health().unresponsive_ticks(raft_id)),
        trailing: if receives_snapshot {
            u64::MAX
        } else {
            core.commands_between(matched, core.last().index)
        },
        is_usable: core.health().of(raft_id).acknowledges() && !receives_snapshot,
    })
}

/// The minimum time between two warnings about learners that do not keep up.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
