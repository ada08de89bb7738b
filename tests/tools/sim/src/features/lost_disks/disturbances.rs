//! Injects another fault when a server reaches a step on its way back.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use kontiki::runtime::Runtime as _;
use kontiki::{Change, LostDiskStep, Member, NodeId, Role};

use super::losses::DatabaseDisk;
use super::{Disturbance, LossStep};
use crate::cluster::Cluster;
use crate::plan::Fault;
use crate::run::Run;

/// A disturbance that waits for its step.
#[derive(Clone, Copy)]
pub(super) struct Aim {
    pub(super) server: u64,
    pub(super) step: LossStep,
    pub(super) disturbance: Disturbance,
}

impl Aim {
    /// Returns whether the step may begin and end within a few milliseconds.
    fn is_short(self) -> bool {
        matches!(self.step, LossStep::Deleting | LossStep::Moving)
    }

    /// Returns whether a server that returns after a lost disk has reached `self.step`, at which
    /// the simulator wants to inject another fault.
    ///
    /// The leader first waits for the old id, and then removes it, which leaves its voter slot
    /// vacant until the new id has caught up. If the old disk reappears, the server moves the old
    /// data aside, joins again, and finally deletes that data.
    fn is_reached(self, cluster: &Cluster) -> bool {
        let n = self.server;
        let leader_reports = |is_step: &dyn Fn(LostDiskStep) -> bool| {
            let leader = cluster.leader().and_then(|leader| cluster.raft(leader));
            leader
                .is_some_and(|raft| raft.status().lost_disks.iter().any(|disk| is_step(disk.step)))
        };
        let full_wait = cluster.options.replace_lost_after();
        let wait_ends_within = |max: Duration| {
            leader_reports(&|step| match step {
                LostDiskStep::Waiting { remaining } => remaining <= max,
                // The leader also waits while a group needs the old voter.
                step => step == LostDiskStep::GroupsNeedIt,
            })
        };
        let exists = |name| cluster.sim.exists(n, &format!("{}/{name}", cluster.data_dir(n)));

        match self.step {
            // The second half of the wait counts as `Waiting`, and its last quarter also as `Due`.
            LossStep::Waiting => wait_ends_within(full_wait / 2),
            LossStep::Due => wait_ends_within(full_wait / 4),
            LossStep::Vacant => leader_reports(&|step| step == LostDiskStep::Vacant),
            LossStep::CatchingUp => {
                cluster.raft(n).map(|raft| raft.status()).is_some_and(|status| {
                    let role = status.member().map(|member| member.role);
                    let has_joined = !status.cluster.is_nil();
                    has_joined && role != Some(Role::Voter)
                })
            }
            LossStep::Moving => exists("replaced.moving"),
            // The server must not be in the middle of opening or moving its data directory.
            LossStep::KeepsOldData => cluster.has_old_data(n) && !cluster.uses_path(n),
            LossStep::Deleting => exists("replaced.deleting"),
        }
    }
}

impl Run {
    /// Runs the simulation until `condition` is true, for at most `within`.
    ///
    /// `aim` is a fault that waits for a server to reach a certain step of its return after a lost
    /// disk. If that happens in the meantime, injects the fault and sets `aim` to `None`.
    pub(super) fn until_disturbed(
        &mut self,
        aim: &mut Option<Aim>,
        within: Duration,
        condition: impl Fn(&Self) -> bool,
    ) {
        let cluster = Arc::clone(&self.cluster);
        let end = cluster.sim.elapsed() + within;
        while let Some(pending) = *aim {
            if condition(self) || cluster.sim.elapsed() >= end || self.is_over() {
                return;
            }

            // Look more often for a step that could pass unnoticed within one interval.
            let polls = if pending.is_short() { 50 } else { 1 };
            for _ in 0..polls {
                cluster.sim.run_for(INTERVAL / polls);
                if pending.is_reached(&cluster) {
                    *aim = None;
                    self.disturb(pending);
                    break;
                }
            }

            // Unlike `sim.run_for`, this also restarts servers and injects the scheduled faults.
            self.run_for(Duration::from_millis(1));
        }
        self.until(end.saturating_sub(cluster.sim.elapsed()), condition);
    }

    /// Injects a further fault while `server` returns after a lost disk. Does nothing if the fault
    /// does not fit this run, or needs a leader or a follower and there is none.
    fn disturb(&mut self, Aim { server, step, disturbance }: Aim) {
        let cluster = Arc::clone(&self.cluster);
        let now = self.now_ms();
        cluster.checker.note(|| format!("{disturbance:?} while server {server} is at {step:?}"));

        // The low byte of one random number selects a follower, and the rest a time for restarts.
        let leader = cluster.leader();
        let random = cluster.sim.process(0).random();
        let mut followers = cluster.running_voters();
        followers.retain(|&n| n != server && Some(n) != leader);
        let follower = followers.get(usize::from(random as u8) % followers.len().max(1)).copied();
        let back_ms = now + 1 + (random >> 8) % (6 * cluster.options.election_ms());

        match (disturbance, leader, follower) {
            (Disturbance::Crash, ..) => {
                cluster.checker.sometimes(crash_in(step));
                self.crash(server, back_ms);
            }
            (Disturbance::CrashFollower, _, Some(follower)) => self.crash(follower, back_ms),
            (Disturbance::CrashLeader, Some(leader), _) => {
                cluster.checker.sometimes("the leader changed while a disk was lost");
                self.crash(leader, back_ms);
            }
            (Disturbance::DamageSnapshot, Some(_), _) if cluster.options.groups == 0 => {
                cluster
                    .checker
                    .sometimes("the leader had a damaged snapshot while a disk was lost");
                self.fault(Fault::SnapshotDamaged, now);
            }
            (Disturbance::HideOthers, ..) if self.may_lose_quorum() => {
                for n in cluster.options.servers().filter(|&n| n != server) {
                    self.unmount(n, DatabaseDisk::Same);
                    cluster.start(n);
                }
            }
            (Disturbance::SetTarget, Some(_), Some(follower)) if cluster.options.groups == 0 => {
                cluster.checker.sometimes("an operator set a target while a disk was lost");
                cluster.note_operator();
                cluster.operate(Arc::clone(&cluster).set_unreachable_target(follower));
            }
            // In a run with groups, the operator moves the groups instead.
            (Disturbance::SetTarget, ..) if cluster.running_members().len() >= 3 => {
                let mut rng = Rng::with_seed(random);
                for group in 1..=cluster.options.groups {
                    let servers = rng.choose_multiple(cluster.running_members().iter().copied(), 3);
                    self.fault(Fault::PlaceGroup { group, servers }, now);
                }
            }
            (Disturbance::Transfer, Some(via), Some(to)) => {
                cluster.checker.sometimes("the leader changed while a disk was lost");
                self.fault(Fault::Transfer { via, to }, now);
            }
            _ => {}
        }
    }
}

impl Cluster {
    /// Orders that a server which never starts replaces the one on machine `leaving`. Cancels this
    /// after more than the waiting time.
    async fn set_unreachable_target(self: Arc<Self>, leaving: u64) {
        let clock = self.sim.process(0);
        let members = self.checker.membership();
        let Some(raft) = self.leader().and_then(|n| self.raft(n)) else { return };
        let id = NodeId::from(clock.random() | 1);
        let target = members.target();
        let staying = target.members().filter(|member| member.id != self.id(leaving)).cloned();
        let change = Change::SetTarget(staying.chain([Member::voter(id, "nowhere:1")]).collect());
        self.checker.change_requested(&change);

        // After an unknown outcome, the change may still take effect.
        self.call(raft.id(), "change", raft.change_membership_from(members.index(), change)).await;
        clock.timer(clock.now() + self.options.replace_lost_after() * 3 / 2).await;
        self.remove_lost_member(id).await;
    }
}

fn crash_in(step: LossStep) -> &'static str {
    match step {
        LossStep::Waiting | LossStep::Due => "a server crashed while it waited for its place",
        LossStep::Vacant => "a server crashed while its place was vacant",
        LossStep::CatchingUp => "a server crashed before it voted again",
        LossStep::Moving => "a server crashed while it moved its old data",
        LossStep::KeepsOldData => "a server crashed while it kept its old data",
        LossStep::Deleting => "a server crashed while it deleted its old data",
    }
}

/// The time between two turns of the supervisor.
const INTERVAL: Duration = Duration::from_millis(25);
