//! Lets the leader promote learners that have caught up, and remove servers that have failed.
//!
//! It observes the members in each tick, and selects at most one change. The rules for failed
//! servers are in `src/membership/autopilot`.

use std::time::{Duration, Instant};

use crate::common::id::NodeId;
use crate::common::tick::{Tick, duration_of_ticks};
use crate::config::Config;
use crate::core::{Core, MemberProgress};
use crate::driver::catch_up_rounds::CatchUpRounds;
use crate::driver::context::NodeContext;
use crate::membership::{Change, Membership, Observation, Observations, ServerHealth};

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
    /// Returns whether this leader will change the members without a call.
    pub(crate) fn has_duties(node: &NodeContext) -> bool {
        let membership = node.core.membership();

        // A change that waits for a failed server continues when the server returns.
        let has_change = !membership.leaving.is_empty()
            || membership.staging.iter().any(|id| !membership.is_standby(*id));
        let is_blocked = membership.staging.iter().any(|id| node.has_failed(*id));

        let will_remove = membership.autopilot.cleanup_dead_servers
            && membership.members().any(|member| node.has_failed(member.id));
        (has_change && !is_blocked) || will_remove
    }

    /// Records the current state of the members, if this server leads.
    pub(crate) fn observe(&mut self, NodeContext { core, env, .. }: &NodeContext) {
        // Observations count only for one term. A server can lose its leadership and win it again
        // between two calls.
        let led_term = core.is_leader().then(|| core.term());
        if self.led_term.is_some() && self.led_term != led_term {
            self.observations.clear();
        }
        self.led_term = led_term;
        if led_term.is_none() {
            return;
        }

        let tick = env.config.tick;
        let now = duration_of_ticks(tick, core.now() - Tick::START);
        let max_silence = 2 * env.config.heartbeat_interval + tick;
        let observe = |id| observe(core, id, &env.config);
        self.observations.update(now, max_silence, core.membership(), observe);
    }

    /// Returns the next change, if the leader should make one. Call this once per tick.
    pub(crate) fn next_change(&mut self, node: &NodeContext) -> Option<Change> {
        self.observe(node);

        if let Some(promotion) = self.next_promotion(node) {
            return Some(promotion);
        }
        if !node.core.can_serve() {
            return None;
        }
        self.observations.next_removal(node.core.membership())
    }

    /// Returns the change that promotes learners that have caught up.
    ///
    /// Normally, learners are promoted one at a time. If they are to replace members that are
    /// marked as `leaving`, one change (`ReachTarget`) promotes and removes all of them together.
    fn next_promotion(&mut self, node: &NodeContext) -> Option<Change> {
        let core = &node.core;
        let membership = core.membership();

        // Only a serving leader tracks the learners that are to become voters ("staging").
        let can_serve = core.can_serve();
        self.rounds.retain(|id| can_serve && membership.is_staging(id));
        if !can_serve {
            self.next_warning = None;
            return None;
        }

        let learners = self.measure_learners(node);
        self.warn_if_late(&learners.lagging, node.now);

        if membership.leaving.is_empty() {
            let learner = learners.caught_up.into_iter().find(|&id| self.may_promote(core, id))?;
            Some(Change::Promote(learner))
        } else {
            next_step_to_replace_leaving(membership, &learners)
        }
    }

    /// Measures which of the learners that are to become voters keep up with the log.
    fn measure_learners(&mut self, node: &NodeContext) -> Learners {
        let membership = node.core.membership();
        let mut learners = Learners::default();
        for &id in &membership.staging {
            // A standby is a spare, which stays a learner until a voter leaves.
            if membership.leaving.is_empty() && membership.is_standby(id) {
                continue;
            }
            if self.rounds.keeps_up(id, node.now, &node.core, node.env.config.election_timeout) {
                learners.caught_up.push(id);
            } else {
                learners.lagging.push(id);
            }
        }
        learners
    }

    /// Returns whether the settings permit the promotion of a learner, and the learner is healthy.
    /// The core may reject an unhealthy one, which would then hold up all other changes.
    fn may_promote(&self, core: &Core, learner: NodeId) -> bool {
        self.observations.may_promote(core.membership(), learner)
            && core.health().of(learner.to_raft()).works()
    }

    /// Logs a warning after each [`WARNING_INTERVAL`] for which learners have not kept up.
    fn warn_if_late(&mut self, waiting: &[NodeId], now: Instant) {
        if waiting.is_empty() {
            self.next_warning = None;
            return;
        }

        let warn_at = *self.next_warning.get_or_insert(now + WARNING_INTERVAL);
        if now >= warn_at {
            self.next_warning = Some(now + WARNING_INTERVAL);
            tracing::warn!(
                ?waiting,
                "these servers do not catch up, so they are not promoted yet; check their logs, \
                 and raise max_trailing_bytes if they receive one snapshot after another"
            );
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

/// The learners that are to become voters, by whether they keep up with the log.
#[derive(Default)]
struct Learners {
    caught_up: Vec<NodeId>,
    lagging: Vec<NodeId>,
}

/// Returns the next change that replaces the leaving members, once all learners have caught up.
fn next_step_to_replace_leaving(membership: &Membership, learners: &Learners) -> Option<Change> {
    if !learners.lagging.is_empty() {
        return None;
    }

    let any_voter_stays =
        membership.voters().any(|voter| !membership.leaving.contains_key(&voter.id));
    if any_voter_stays {
        return Some(Change::ReachTarget);
    }

    // If no voter stays, a new one is promoted first, so that this leader has a successor.
    learners.caught_up.first().copied().map(Change::Promote)
}

/// Returns the current state of a member. Time is counted in ticks, because these stop while this
/// machine is suspended. Otherwise, all servers would seem to have failed afterwards.
fn observe(core: &Core, id: NodeId, config: &Config) -> Option<Observation> {
    let tick = config.tick;
    let raft_id = id.to_raft();
    let MemberProgress { matched, receives_snapshot, .. } = core.progress(raft_id)?;

    // One missing entry is too much if it blocks all commands.
    let blocks_commits =
        matched <= core.commit() && core.health().is_commit_stalled(config.hang_timeout());
    let trailing = if receives_snapshot || blocks_commits {
        u64::MAX
    } else {
        core.commands_between(matched, core.last().index)
    };

    Some(Observation {
        silent_for: duration_of_ticks(tick, core.health().unheard_ticks(raft_id)),
        unresponsive_for: duration_of_ticks(tick, core.health().unresponsive_ticks(raft_id)),
        trailing,
        is_usable: core.health().of(raft_id).acknowledges() && !receives_snapshot,
    })
}

/// The minimum time between two warnings about learners that do not keep up.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
