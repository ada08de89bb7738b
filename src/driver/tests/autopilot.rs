//! Random failures of servers, and the changes that autopilot makes.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;

use super::server::{TICK, leader};
use crate::common::id::NodeId;
use crate::common::version::Version;
use crate::membership::{
    AutopilotConfig, Change, Member, Membership, Observation, Observations, Role,
};
use crate::transport::{MessageBody, RaftKind, RaftMessage};

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(10);

fn member(id: u64, zone: u8) -> Member {
    Member {
        version: Version::FIRST,
        metadata: [("zone".to_owned(), zone.to_string())].into(),
        ..Member::voter(NodeId::from(id), format!("10.0.0.{id}:1"))
    }
}

fn observation(silent_for: Duration) -> Observation {
    Observation {
        silent_for,
        unresponsive_for: silent_for,
        trailing: 0,
        is_usable: silent_for < SECOND,
    }
}

/// Servers crash, return and join at random. After that, every failed server must leave, unless too
/// few voters would remain.
#[cfg(feature = "slow-tests")]
#[test]
fn random_failures_never_cost_the_quorum() {
    let (mut removed, mut promoted) = (0, 0);
    for seed in 0..10_000 {
        let mut timeline = Timeline::new(seed);
        for _ in 0..60 {
            timeline.change_servers();
            timeline.step();
        }
        for _ in 0..60 {
            timeline.step();
        }
        timeline.check_convergence();
        removed += timeline.removed;
        promoted += timeline.promoted;
    }
    assert!(removed > 10_000 && promoted > 10_000, "removed {removed}, promoted {promoted}");
}

#[test]
fn leader_that_returns_within_one_tick_observes_the_members_anew() {
    let server = leader();
    for _ in 0..10 {
        server.ticks(1);
        server.run();
    }
    server.become_follower(&[]);
    let term = server.raft.status().term;
    let now = RaftMessage { kind: RaftKind::TimeoutNow, term, ..RaftMessage::default() };
    server.deliver(2, MessageBody::Raft(now));
    server.run();
    assert!(server.raft.status().can_serve);
    server.ticks(1);
    let progress = server.wait_for(&mut server.call(|raft| async move { raft.progress().await }));
    let longest = progress.unwrap().iter().map(|member| member.unchanged_for).max();
    assert!(longest.unwrap() < 5 * TICK, "{longest:?}");
}

struct Timeline {
    seed: u64,
    rng: Rng,
    membership: Membership,
    observations: Observations,
    now: Duration,
    /// The time for which each server has been down.
    down: BTreeMap<NodeId, Duration>,
    next_id: u64,
    removed: u64,
    promoted: u64,
}

impl Timeline {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let voters = rng.u64(1..=7);
        let config = AutopilotConfig {
            min_quorum: rng.u64(0..=5),
            server_stabilization_time: rng.u32(0..5) * SECOND,
            enable_redundancy_zones: rng.bool(),
            cleanup_dead_servers: true,
            dead_server_timeout: TIMEOUT,
            ..AutopilotConfig::default()
        };
        let membership = Membership::first((1..=voters).map(|id| member(id, rng.u8(..3))));
        let membership = Membership { autopilot: config, ..membership };
        Self {
            seed,
            rng,
            membership,
            observations: Observations::default(),
            now: Duration::ZERO,
            down: BTreeMap::new(),
            next_id: voters + 1,
            removed: 0,
            promoted: 0,
        }
    }

    /// Crashes or starts a server, or lets a new one join.
    fn change_servers(&mut self) {
        let ids: Vec<NodeId> = self.membership.members.keys().copied().collect();
        let id = ids[self.rng.usize(..ids.len())];
        match self.rng.u8(..8) {
            0 => drop(self.down.insert(id, Duration::ZERO)),
            1 | 2 => drop(self.down.remove(&id)),
            3 if ids.len() < 9 && self.has_leader() => {
                let new = member(self.next_id, self.rng.u8(..3));
                self.next_id += 1;
                self.make(&Change::Add(new));
            }
            _ => {}
        }
    }

    fn has_leader(&self) -> bool {
        self.membership.has_majority(|id| !self.down.keys().any(|down| down.to_raft() == id))
    }

    /// Lets a second pass, and makes the changes of the leader.
    fn step(&mut self) {
        self.now += SECOND;
        self.down.values_mut().for_each(|time| *time += SECOND);
        if !self.has_leader() {
            return self.observations.clear();
        }
        let silent = |id| self.down.get(&id).copied().unwrap_or_default();
        let observe = |id| Some(observation(silent(id)));
        self.observations.update(self.now, SECOND, &self.membership, observe);
        let mut staging = self.membership.staging.iter().copied();
        let promoted = staging.find(|id| {
            !self.down.contains_key(id)
                && !self.membership.is_standby(*id)
                && self.observations.may_promote(&self.membership, *id)
        });
        if let Some(id) = promoted {
            self.promoted += 1;
            return self.make(&Change::Promote(id));
        }
        let Some(change) = self.observations.next_removal(&self.membership) else { return };
        let (Change::Remove(id) | Change::Replace { old: id, .. }) = change else {
            panic!("{change:?}")
        };
        let seed = self.seed;
        assert!(silent(id) > TIMEOUT, "seed {seed}: {id} was removed too early");
        let voters = self.membership.voters().count() as u64;
        let is_voter = self.membership.is_voter(id);
        self.removed += 1;
        self.make(&change);
        let remaining = self.membership.voters().count() as u64;
        let is_enough = remaining >= self.membership.autopilot.min_quorum || remaining == voters;
        assert!(!is_voter || is_enough, "seed {seed}: {id} was removed from {voters} voters");
        assert!(self.has_leader(), "seed {seed}: the cluster has no quorum without {id}");
    }

    fn make(&mut self, change: &Change) {
        let record = self.membership.plan(change).unwrap().unwrap();
        let next = self.membership.index + 1;
        self.membership = self.membership.after(Some(&record), next).unwrap();
        if self.membership.is_joint() {
            self.membership = self.membership.after(None, next + 1).unwrap();
        }
    }

    fn check_convergence(&self) {
        if !self.has_leader() {
            return;
        }
        let (seed, voters) = (self.seed, self.membership.voters().count() as u64);
        let min = match self.membership.autopilot.min_quorum {
            0 => 3,
            count => count,
        };
        let failed = self.membership.members().filter(|member| self.down.contains_key(&member.id));
        for member in failed {
            assert!(member.role == Role::Voter && voters <= min, "seed {seed}: {member:?} stays");
        }
        let mut waiting = self.membership.staging.iter();
        assert!(
            waiting.all(|id| self.membership.is_standby(*id)),
            "seed {seed}: a learner waits although its zone has no voter"
        );
    }
}
