//! Injects another fault when a server reaches a step on its way back.

use std::sync::Arc;
use std::time::Duration;

use kontiki::runtime::Runtime as _;
use kontiki::{Change, LostDiskStep, Member, NodeId, Role};

use super::world::World;
use super::{Disturbance, LossStep, OPERATOR, Run, WAIT_MS};

/// A disturbance that waits for its step.
#[derive(Clone, Copy)]
pub(super) struct Aim {
    pub(super) server: u64,
    pub(super) step: LossStep,
    pub(super) disturbance: Disturbance,
}

impl Aim {
    /// Returns whether the step may begin and end within a few milliseconds.
    pub(super) fn is_short(self) -> bool {
        matches!(self.step, LossStep::Deleting | LossStep::Moving)
    }

    pub(super) fn is_reached(self, world: &World) -> bool {
        let n = self.server;
        let is_in = |is_step: &dyn Fn(LostDiskStep) -> bool| {
            let leader = world.leader().map(|(_, status)| status.lost_disks).unwrap_or_default();
            leader.iter().any(|lost| is_step(lost.step))
        };
        let waits = |seconds| {
            is_in(&|step| match step {
                LostDiskStep::Waiting { remaining } => remaining.as_secs() <= seconds,
                _ => false,
            })
        };
        match self.step {
            LossStep::Waiting => waits(WAIT_MS / 2_000),
            LossStep::Due => waits(1),
            LossStep::Vacant => is_in(&|step| step == LostDiskStep::Vacant),
            LossStep::CatchingUp => world.status(n).is_some_and(|status| {
                let role = status.member().map(|own| own.role);
                !status.cluster.is_nil() && role != Some(Role::Voter)
            }),
            LossStep::Moving => world.sim.exists(n, "data/replaced.moving"),
            LossStep::KeepsOldData => world.with(n, |one| one.has_old_data && !one.is_busy),
            LossStep::Deleting => world.sim.exists(n, "data/replaced.deleting"),
        }
    }
}

impl Run {
    pub(super) fn disturb(&mut self, Aim { server, step, disturbance }: Aim) {
        let world = Arc::clone(&self.world);
        world.checker.note(|| format!("{disturbance:?} while machine {server} is at {step:?}"));
        let leader = world.leader().map(|(n, _)| n);
        let others: Vec<u64> = world.servers().filter(|n| *n != server).collect();
        let follower =
            self.rng.choice(others.iter().filter(|n| Some(**n) != leader).collect::<Vec<_>>());
        match (disturbance, leader, follower) {
            (Disturbance::Crash, ..) => {
                world.checker.sometimes(crash_in(step));
                self.crash(server);
            }
            (Disturbance::CrashFollower, _, Some(&follower)) => self.crash(follower),
            (Disturbance::CrashLeader, Some(leader), _) => {
                world.checker.sometimes("the leader changed while a disk was lost");
                self.crash(leader);
            }
            // A server with a damaged snapshot does not start, so it must not stop before it has
            // taken another one.
            (Disturbance::DamageSnapshot, Some(leader), _) if leader != server => {
                world.checker.sometimes("the leader had a damaged snapshot while a disk was lost");
                world.sim.process(leader).files("data/snapshots").flip_bit("snapshot-");
                self.damaged = world.status(leader).map(|status| (leader, status.last.index));
            }
            (Disturbance::HideOthers, ..) => {
                for n in others {
                    self.unmount(n);
                    world.start(n);
                }
            }
            (Disturbance::SetTarget, Some(leader), Some(&follower)) => {
                world.checker.sometimes("an operator set a target while a disk was lost");
                world.lock().has_operator = true;
                let operator = set_target(Arc::clone(&world), leader, follower);
                world.sim.process(OPERATOR).spawn(Box::pin(operator));
            }
            (Disturbance::Transfer, Some(leader), Some(&follower)) => {
                world.checker.sometimes("the leader changed while a disk was lost");
                let (from, to) = (world.handle(leader), world.with(follower, |one| one.id));
                let (Some(from), Some(to)) = (from, to) else { return };
                let transfer = async move { drop(from.raft().transfer_leadership(to).await) };
                world.sim.process(OPERATOR).spawn(Box::pin(transfer));
            }
            _ => {}
        }
    }

    /// Crashes a machine that is switched on.
    fn crash(&mut self, n: u64) {
        if self.world.with(n, |machine| machine.process.is_some()) {
            self.world.checker.count(|counts| counts.crashes += 1);
            self.world.kill(n);
            let back_at = self.world.sim.elapsed() + Duration::from_millis(self.rng.u64(1..3_000));
            self.world.with(n, |machine| machine.back_at = Some(back_at));
        }
    }
}

/// Orders that a server which never starts replaces the one on machine `leaving`. Cancels this
/// after more than the waiting time.
async fn set_target(world: Arc<World>, leader: u64, leaving: u64) {
    let clock = world.sim.process(OPERATOR);
    let (Some(leader), id) = (world.handle(leader), NodeId::from(clock.random() | 1)) else {
        return;
    };
    let (members, leaving) = (leader.raft().status().membership, format!("n{leaving}"));
    let staying = members.target().members().filter(|one| one.name != leaving).cloned().collect();
    let target = [staying, vec![Member::voter(id, format!("nowhere-{id}"))]].concat();
    // After an unknown outcome, the change may still take effect.
    let _ = leader.raft().change_membership_from(members.index(), Change::SetTarget(target)).await;
    clock.timer(clock.now() + Duration::from_millis(WAIT_MS * 3 / 2)).await;
    loop {
        let leader = world.leader().filter(|(_, status)| status.membership.member(id).is_some());
        if let Some(leader) = leader.and_then(|(n, _)| world.handle(n)) {
            let _ = leader.raft().change_membership(Change::Remove(id)).await;
        }
        clock.timer(clock.now() + world.options.election_timeout()).await;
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
