//! Autopilot: judges the health of the servers, and decides which failed ones leave the cluster.
//!
//! Each decision depends only on the membership, which contains the settings, and on what the
//! leader observes. Tests can therefore run thousands of random failures in a second.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::{Change, Member, Membership, Role};
use crate::common::id::NodeId;

/// How the leader judges and maintains the servers of the cluster. All servers store these
/// settings. Change them with [`Change::SetAutopilot`].
///
/// The names are those of Nomad's autopilot.
#[derive(Clone, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "users set fields with the update syntax")]
pub struct AutopilotConfig {
    /// Removes servers that have not responded for
    /// [`dead_server_timeout`](Self::dead_server_timeout). Defaults to `false`, because a removed
    /// server must receive the whole state again when it returns. With an odd number of voters, the
    /// cluster does not survive more failures after the removal of a failed one.
    ///
    /// A voter is removed only while a quorum of all voters responds.
    pub cleanup_dead_servers: bool,
    /// The time without a response after which a server counts as permanently failed. It begins
    /// again with each new leader, and is six times as long for a server that was shut down.
    /// Defaults to 10 minutes. The minimum is 5 seconds.
    pub dead_server_timeout: Duration,
    /// A server that has not responded for longer is unhealthy. Defaults to 200 ms. A time below
    /// two [heartbeats](crate::Config::heartbeat_interval) and a tick has the effect of these.
    pub last_contact_threshold: Duration,
    /// A server that lacks more log entries is unhealthy. Defaults to 250.
    pub max_trailing_logs: u64,
    /// Failed voters are not removed if fewer voters would remain. Defaults to 0, which keeps
    /// three: a cluster of two tolerates no failure, and a second voter may have failed unnoticed.
    pub min_quorum: u64,
    /// The time for which a learner must be healthy before it becomes a voter. Defaults to 0: it
    /// becomes a voter when it has caught up.
    pub server_stabilization_time: Duration,
    /// Keeps one voter per zone. The zone of a server is the entry `zone` of its
    /// [metadata](Member::metadata). Other servers of the zone wait as learners, and one of them
    /// becomes a voter when that voter is removed. With
    /// [`cleanup_dead_servers`](Self::cleanup_dead_servers), it replaces a failed voter in one
    /// step. Existing voters stay.
    pub enable_redundancy_zones: bool,
    /// Has no effect. It is stored for Nomad's tools.
    pub disable_upgrade_migration: bool,
    /// Has no effect. It is stored for Nomad's tools.
    pub enable_custom_upgrades: bool,
}

impl Default for AutopilotConfig {
    fn default() -> Self {
        Self {
            cleanup_dead_servers: false,
            dead_server_timeout: Duration::from_secs(600),
            last_contact_threshold: Duration::from_millis(200),
            max_trailing_logs: 250,
            min_quorum: 0,
            server_stabilization_time: Duration::ZERO,
            enable_redundancy_zones: false,
            disable_upgrade_migration: false,
            enable_custom_upgrades: false,
        }
    }
}

impl AutopilotConfig {
    /// Limits all times. Longer ones could not be encoded.
    fn limited(&self) -> Self {
        let limited = |time: Duration| time.min(MAX_TIME);
        Self {
            dead_server_timeout: limited(self.dead_server_timeout.max(MIN_DEAD_SERVER_TIMEOUT)),
            last_contact_threshold: limited(self.last_contact_threshold),
            server_stabilization_time: limited(self.server_stabilization_time),
            ..self.clone()
        }
    }
}

impl Membership {
    /// Returns whether the settings of autopilot are still those of a new cluster.
    pub(super) fn has_first_autopilot(&self) -> bool {
        self.autopilot_index == Self::FIRST_INDEX && self.autopilot == AutopilotConfig::default()
    }

    /// Returns whether a learner waits until the voter of its zone is removed, or until it replaces
    /// a voter of a two-server cluster with a witness.
    pub(crate) fn is_standby(&self, id: NodeId) -> bool {
        let has_voter_in_zone =
            |member| self.voters().any(|voter| self.is_in_zone_of(voter, member));
        self.keeps_pair() || self.member(id).is_some_and(has_voter_in_zone)
    }

    fn is_in_zone_of(&self, member: &Member, peer: &Member) -> bool {
        let zone = member.metadata.get(ZONE);
        self.autopilot.enable_redundancy_zones && zone.is_some() && zone == peer.metadata.get(ZONE)
    }

    pub(super) fn set_autopilot(&mut self, config: &AutopilotConfig) {
        let config = config.limited();
        if config != self.autopilot {
            self.autopilot = config;
            self.autopilot_index = Self::PENDING_INDEX;
        }
    }
}

/// The health of a server, by the limits of the [`AutopilotConfig`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum ServerHealth {
    /// The server lacks more log entries than allowed, or one that keeps the cluster from
    /// [committing](crate::Health::CommitsStalled).
    Behind = 0,
    /// The server responds and has almost all log entries.
    Healthy = 1,
    /// The server has not responded for longer than allowed.
    Silent = 2,
}

impl fmt::Display for ServerHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Behind => "behind",
            Self::Healthy => "healthy",
            Self::Silent => "silent",
        })
    }
}

/// What a leader observes about a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    /// The time since the last message, or since the start of the leader if there was none.
    pub(crate) silent_for: Duration,
    /// Like `silent_for`, but only responses count.
    pub(crate) unresponsive_for: Duration,
    /// The number of log entries that the member lacks.
    pub(crate) trailing: u64,
    /// Whether the member acknowledges entries and is not receiving a snapshot.
    pub(crate) is_usable: bool,
}

/// The health of all members, as this leader has observed it.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// The time of the last update, counted from the start of this node.
    now: Duration,
    members: BTreeMap<NodeId, Observed>,
    /// The times at which members announced their shutdown, until they return. Followers record
    /// this too, because one of them may lead later.
    away: BTreeMap<NodeId, Duration>,
}

#[derive(Debug)]
struct Observed {
    latest: Observation,
    health: ServerHealth,
    /// The time at which the member became healthy or unhealthy.
    since: Duration,
    /// The time of the first observation. The member may be new.
    first_seen: Duration,
}

impl Observations {
    /// Forgets all members. A new leader begins without observations.
    pub(crate) fn clear(&mut self) {
        self.members.clear();
    }

    /// Records what the leader observes about each member, and judges its health.
    ///
    /// A silence of up to `max_silence` never makes a member unhealthy, because members send
    /// nothing between two heartbeats.
    pub(crate) fn update(
        &mut self,
        now: Duration,
        max_silence: Duration,
        membership: &Membership,
        observe: impl Fn(NodeId) -> Option<Observation>,
    ) {
        self.now = now;
        let config = &membership.autopilot;
        self.members.retain(|id, _| membership.member(*id).is_some());
        self.forget_shutdowns(config, max_silence, &observe);

        let contact_threshold = config.last_contact_threshold.max(max_silence);
        for member in membership.members() {
            let Some(observation) = observe(member.id) else { continue };
            let health = if observation.unresponsive_for > contact_threshold {
                ServerHealth::Silent
            } else if observation.trailing > config.max_trailing_logs {
                ServerHealth::Behind
            } else {
                ServerHealth::Healthy
            };
            self.record(member.id, observation, health);
        }
    }

    /// Records that a member shuts down, so it is expected to return.
    pub(crate) fn shutdown_announced(
        &mut self,
        id: NodeId,
        now: Duration,
        membership: &Membership,
    ) {
        self.away.insert(id, now);
        // Followers do not call `update`.
        self.away.retain(|id, _| membership.member(*id).is_some());
    }

    /// Returns the health of a member, and for how long it has been healthy or unhealthy.
    pub(crate) fn health(&self, id: NodeId) -> Option<(ServerHealth, Duration)> {
        self.members.get(&id).map(|observed| (observed.health, self.now - observed.since))
    }

    /// Returns whether a learner that has caught up may become a voter.
    pub(crate) fn may_promote(&self, membership: &Membership, id: NodeId) -> bool {
        let wait = membership.autopilot.server_stabilization_time;
        let is_stable = |(health, time)| health == ServerHealth::Healthy && time >= wait;
        wait.is_zero() || self.health(id).is_some_and(is_stable)
    }

    /// Forgets the announced shutdowns of members that have returned, or may have.
    fn forget_shutdowns(
        &mut self,
        config: &AutopilotConfig,
        max_silence: Duration,
        observe: impl Fn(NodeId) -> Option<Observation>,
    ) {
        let max_age = config.dead_server_timeout.saturating_mul(SHUTDOWN_FACTOR);
        self.away.retain(|id, announced_at| {
            // After an old announcement, the member may have returned under an earlier leader, and
            // failed since.
            let first_seen = self.members.get(id).map_or(self.now, |known| known.first_seen);
            if first_seen.saturating_sub(*announced_at) > max_age {
                return false;
            }

            // The last messages before the shutdown may have arrived after the announcement.
            let Some(observation) = observe(*id) else { return false };
            let last_heard = self.now - observation.silent_for;
            last_heard <= *announced_at + max_silence
        });
    }

    /// Stores the latest observation of a member, and since when it has been healthy or unhealthy.
    fn record(&mut self, id: NodeId, mut latest: Observation, health: ServerHealth) {
        let mut first_seen = self.now;
        let mut since = self.now;
        if let Some(previous) = self.members.get(&id) {
            first_seen = previous.first_seen;
            let was_healthy = previous.health == ServerHealth::Healthy;
            let is_healthy = health == ServerHealth::Healthy;
            if was_healthy == is_healthy {
                since = previous.since;
            }
        }

        // Followers do not send messages to each other, so a new leader begins to count again.
        latest.silent_for = latest.silent_for.min(self.now - first_seen);
        self.members.insert(id, Observed { latest, health, since, first_seen });
    }

    /// Returns the learner that can replace a failed voter of the same zone, or of a pair.
    fn replacement(&self, membership: &Membership, failed: &Member) -> Option<Member> {
        let standby = membership.members().find(|member| {
            membership.is_staging(member.id)
                && (membership.has_witness() || membership.is_in_zone_of(member, failed))
                && self.is_usable(member.id)
                && self.may_promote(membership, member.id)
        })?;
        Some(Member { role: Role::Voter, ..standby.clone() })
    }

    fn is_usable(&self, id: NodeId) -> bool {
        self.members.get(&id).is_some_and(|observed| observed.latest.is_usable)
    }

    /// Returns the change that removes or replaces a failed server, if that is safe.
    ///
    /// No server is removed while an operator's change still has members that are `leaving`. No
    /// voter is removed while another one has lost its disk and is not replaced yet (`vacant`).
    pub(crate) fn next_removal(&self, membership: &Membership) -> Option<Change> {
        let config = &membership.autopilot;
        let is_busy = membership.is_joint() || !membership.leaving.is_empty();
        if !config.cleanup_dead_servers || is_busy {
            return None;
        }

        let may_change_voters = self.has_usable_quorum(membership) && membership.vacant.is_none();

        for failed in membership.members().filter(|member| self.is_dead(membership, member)) {
            if failed.role == Role::Learner {
                return Some(Change::Remove(failed.id));
            }
            if !may_change_voters {
                continue;
            }

            // Prefer a replacement, which keeps the number of voters.
            if let Some(standby) = self.replacement(membership, failed) {
                return Some(Change::Replace { old: failed.id, new: standby });
            }
            if has_spare_voter(membership) {
                return Some(Change::Remove(failed.id));
            }
        }
        None
    }

    /// Returns whether the usable voters are a quorum, which they remain after the removal of a
    /// failed voter. With a witness (a tiebreaker), the leader needs no other voter for its quorum.
    fn has_usable_quorum(&self, membership: &Membership) -> bool {
        let voters = membership.voters().count();
        let usable_voters = membership.voters().filter(|voter| self.is_usable(voter.id)).count();
        membership.has_witness() || usable_voters > voters / 2
    }

    /// Returns whether a member has permanently failed. Members that have not joined yet are
    /// expected to do so later.
    fn is_dead(&self, membership: &Membership, member: &Member) -> bool {
        let has_joined = !member.version.is_unknown();
        if !has_joined || self.is_usable(member.id) {
            return false;
        }
        let Some(observed) = self.members.get(&member.id) else { return false };

        // A member that has announced its shutdown is expected to return, and gets more time.
        let mut timeout = membership.autopilot.dead_server_timeout;
        if self.away.contains_key(&member.id) {
            timeout = timeout.saturating_mul(SHUTDOWN_FACTOR);
        }
        observed.latest.silent_for > timeout
    }
}

/// Returns whether a voter may be removed without a replacement. `min_quorum` is the fewest voters
/// to keep, and a witness needs exactly two.
fn has_spare_voter(membership: &Membership) -> bool {
    let voters = membership.voters().count() as u64;
    let min_voters = match membership.autopilot.min_quorum {
        0 => DEFAULT_MIN_VOTERS,
        count => count,
    };
    voters > min_voters && !membership.has_witness()
}

const DEFAULT_MIN_VOTERS: u64 = 3;
/// How many times as long a server may be silent after it has announced its shutdown.
/// The documentation of [`AutopilotConfig::dead_server_timeout`] contains this number.
const SHUTDOWN_FACTOR: u32 = 6;
/// The longest time of Nomad's tools, about 292 years.
const MAX_TIME: Duration = Duration::from_nanos(i64::MAX as u64);
/// With a shorter time, servers that restart would be removed.
pub(crate) const MIN_DEAD_SERVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The key of the zone in the metadata of a server.
const ZONE: &str = "zone";

#[cfg(test)]
mod tests;
