//! The options and the faults of runs in which servers lose their disks.

use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::features::Feature;
use crate::options::{DiskKind, Kind, Options};
use crate::plan::{Fault, Timed};
use crate::random::{Stream, stream};

/// How many disks a run may lose.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[expect(clippy::exhaustive_enums, reason = "plans are edited by hand")]
pub enum LossLimit {
    /// As many as the cluster survives.
    Minority,
    /// Any number, but beyond what the cluster survives, directories are only hidden.
    OnlyHidden,
}

/// What happens to the disk or the address of a server.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[expect(clippy::exhaustive_enums, reason = "plans are edited by hand")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Loss {
    /// It is off for a while, and starts with an empty directory.
    Erased { off_ms: u64 },
    /// Its directory is deleted while it runs.
    ErasedWhileRunning,
    /// It and the next server start with empty directories, if they are a minority.
    ErasedWithNext,
    /// It and the next server exchange their addresses.
    ExchangedAddresses,
    /// It is off for a while, and its disk is mounted some time after its start.
    LateMount { off_ms: u64, mount_ms: u64 },
    /// The same for this number of servers, from this one on.
    LateMounts { count: u64, mount_ms: u64 },
    /// It is off, and a server with another name has its address.
    Stranger,
    /// It is cut off from the leader, which finds an empty server with its name at its address.
    Twin,
}

/// A step on the way back into the cluster.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[expect(clippy::exhaustive_enums, reason = "plans are edited by hand")]
pub enum LossStep {
    /// The server waits for its place.
    Waiting,
    /// The waiting time is almost over.
    Due,
    /// The old id was removed.
    Vacant,
    /// The server was accepted, and does not vote yet.
    CatchingUp,
    /// The server moves its old data.
    Moving,
    /// The server has old data, and is no member.
    KeepsOldData,
    /// The server deletes its old data.
    Deleting,
}

/// What happens in one step.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[expect(clippy::exhaustive_enums, reason = "plans are edited by hand")]
pub enum Disturbance {
    /// The server crashes.
    Crash,
    /// Another follower crashes.
    CrashFollower,
    /// The leader crashes.
    CrashLeader,
    /// The snapshot of the leader is damaged.
    DamageSnapshot,
    /// All other servers restart with empty directories.
    HideOthers,
    /// An operator sets a target that cannot be reached, and cancels it later. With groups,
    /// the operator moves them.
    SetTarget,
    /// Another server becomes the leader.
    Transfer,
}

impl Options {
    /// Draws the options of a short run in which servers lose their disks, and no operator helps.
    #[must_use]
    pub fn for_lost_disks(seed: u64, limit: LossLimit) -> Self {
        let mut rng = stream(seed, Stream::LostDisks);
        let has_groups = limit == LossLimit::Minority && rng.u8(..8) == 0;
        let mut options = Self {
            seed,
            lost_disks: Some(limit),
            voters: rng.choice([3, 3, 3, 4, 5, 5]).unwrap_or(3),
            groups: if has_groups { 2 } else { 0 },
            has_small_groups: has_groups && rng.bool(),
            // The library prefers one server of each group as its leader.
            priorities: has_groups,
            has_list: true,
            batches: true,
            disk: DiskKind::Bytes,
            clients: 2,
            faults_ms: 3_000,
            kinds: [Kind::Message, Kind::Wipe].into(),
            snapshot_after: rng.choice([10, 50]).unwrap_or(10),
            trailing: rng.choice([0, 5]).unwrap_or(0),
            segment_bytes: 4 << 10,
            loss_ppm: rng.choice([0, 0, 10_000, 50_000]).unwrap_or(0),
            duplication_ppm: rng.choice([0, 50_000]).unwrap_or(0),
            delay_us: rng.choice([1_000, 20_000]).unwrap_or(1_000),
            is_short: true,
            ..Self::default()
        };
        options.draw_features(&Feature::OF_STATE);
        options
    }
}

/// Draws the disk losses of a run. Each comes with a second fault (the disturbance), and with the
/// step of the server's return at which that fault strikes.
pub(super) fn draw_faults(options: &Options) -> Vec<Timed> {
    let Some(limit) = options.lost_disks else { return Vec::new() };
    let mut rng = stream(options.seed, Stream::Losses);
    let count = if limit == LossLimit::Minority { rng.u64(1..=2) } else { rng.u64(1..=3) };
    // The time after which the leader replaces a voter that has lost its disk.
    let wait_ms = 10 * options.election_ms();

    let mut faults = Vec::new();
    for _ in 0..count {
        let at_ms = rng.u64(..options.faults_ms.max(1));
        let loss = draw_loss(options, limit, wait_ms, &mut rng);
        let step = draw_step(loss, wait_ms, &mut rng);
        let disturbance = draw_disturbance(options, limit, &mut rng);
        let server = rng.u64(options.servers());
        faults.push(Timed { at_ms, fault: Fault::Loss { server, loss, step, disturbance } });
    }
    faults
}

/// Draws the step of a server's return at which the second fault strikes. Only a server whose old
/// disk returns after more than `wait_ms` has old data to move.
fn draw_step(loss: Loss, wait_ms: u64, rng: &mut Rng) -> LossStep {
    let has_old_data = matches!(loss, Loss::LateMount { mount_ms, .. } if mount_ms > wait_ms);
    let steps = if has_old_data { STEPS_WITH_OLD_DATA } else { STEPS_WITHOUT_OLD_DATA };
    rng.choice(steps).copied().unwrap_or(LossStep::Waiting)
}

/// Draws the second fault of a loss. Half of the time, it is a crash of the returning server.
fn draw_disturbance(options: &Options, limit: LossLimit, rng: &mut Rng) -> Disturbance {
    let alternatives_to_crash: &[_] = match limit {
        LossLimit::OnlyHidden => &[Disturbance::HideOthers],
        // Runs with groups omit the first one, which corrupts a snapshot.
        LossLimit::Minority if options.groups > 0 => &OTHER_DISTURBANCES[1..],
        LossLimit::Minority => &OTHER_DISTURBANCES,
    };
    match rng.choice(alternatives_to_crash) {
        Some(other) if rng.bool() => *other,
        _ => Disturbance::Crash,
    }
}

fn draw_loss(options: &Options, limit: LossLimit, wait_ms: u64, rng: &mut Rng) -> Loss {
    let off_ms = if rng.u8(..4) == 0 { rng.u64(wait_ms..2 * wait_ms) } else { rng.u64(..1_000) };
    let mount_ms = match rng.u8(..5) {
        0 => rng.u64(..wait_ms),
        _ => rng.u64(wait_ms..2 * wait_ms),
    };

    // A group with two replicas needs an operator if one of them is erased.
    let may_erase = !options.has_small_groups;
    match (limit, rng.u8(..16)) {
        (LossLimit::OnlyHidden, 0..8) => {
            Loss::LateMounts { count: rng.u64(2..=options.voters.max(2)), mount_ms }
        }
        (LossLimit::Minority, 0..2) if may_erase => Loss::Erased { off_ms },
        (LossLimit::Minority, 2) if may_erase => Loss::ErasedWhileRunning,
        (LossLimit::Minority, 3..5) if may_erase => Loss::ErasedWithNext,
        (LossLimit::Minority, 5) => Loss::ExchangedAddresses,
        (LossLimit::Minority, 6) => Loss::Stranger,
        (LossLimit::Minority, 7) => Loss::Twin,
        _ => Loss::LateMount { off_ms, mount_ms },
    }
}

const STEPS_WITHOUT_OLD_DATA: &[LossStep] =
    &[LossStep::Waiting, LossStep::Due, LossStep::Vacant, LossStep::CatchingUp];
const STEPS_WITH_OLD_DATA: &[LossStep] = &[
    LossStep::Vacant,
    LossStep::CatchingUp,
    LossStep::Moving,
    LossStep::KeepsOldData,
    LossStep::Deleting,
];
/// Runs with groups omit the first one.
const OTHER_DISTURBANCES: [Disturbance; 5] = [
    Disturbance::DamageSnapshot,
    Disturbance::CrashFollower,
    Disturbance::CrashLeader,
    Disturbance::Transfer,
    Disturbance::SetTarget,
];
