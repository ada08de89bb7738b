//! Faults with which a server is half alive, and which last while an operator acts.

use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::options::{DiskKind, Kind, Options};
use crate::plan::{Fault, Target, Timed};
use crate::random::{Stream, one_in, stream};

/// What is broken.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Defect {
    /// The followers reach only the leader.
    FollowersApart,
    /// The disk is full.
    FullDisk,
    /// The disk does not respond.
    HungDisk,
    /// No message reaches the port of the server, but its own connections work.
    Ingress,
    /// The server reaches no port, but the connections of the others work.
    Egress,
    /// Packets to one other server are lost.
    OneWayLink,
    /// An fsync takes more than an election timeout.
    SlowDisk,
}

/// A lasting fault, and what an operator tries in the meantime.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct HalfBroken {
    /// What is broken.
    pub defect: Defect,
    /// The broken server, or `None` for all.
    pub victim: Option<Target>,
    /// Whether the clients pause until the operator has acted.
    pub is_idle: bool,
    /// The server that the operator stops, if this is permitted.
    pub stops: Target,
    /// Whether the operator removes that server instead.
    pub removes: bool,
}

/// Draws a gray failure: a server runs with a broken disk or link, while an operator tries to stop
/// or remove a server. Only a quarter of the runs that permit such a defect get one.
pub(crate) fn draw(options: &Options) -> Option<Timed> {
    let mut rng = stream(options.seed, Stream::HalfBroken);
    let mut possible = DEFECTS.to_vec();
    possible.retain(|&(_, kind)| {
        let needs_files = kind == Kind::DiskFailure;
        options.has(kind) && (!needs_files || options.disk == DiskKind::Bytes)
    });
    let (defect, kind) = rng.choice(possible)?;

    let victim = draw_target(options, &mut rng);
    let server_to_stop = draw_target(options, &mut rng);
    // A defect of the disks may hit all servers at once.
    let affects_all = kind != Kind::Partition && one_in(&mut rng, 3);
    let fault = Fault::HalfBroken(HalfBroken {
        defect,
        victim: if affects_all { None } else { Some(victim) },
        is_idle: rng.bool(),
        stops: server_to_stop,
        removes: options.has(Kind::Membership) && options.groups == 0 && rng.bool(),
    });

    if !one_in(&mut rng, 4) {
        return None;
    }
    Some(Timed { at_ms: rng.u64(..options.faults_ms.max(1)), fault })
}

fn draw_target(options: &Options, rng: &mut Rng) -> Target {
    if one_in(rng, 3) { Target::Leader } else { Target::Server(rng.u64(1..=options.voters)) }
}

const DEFECTS: [(Defect, Kind); 7] = [
    (Defect::Egress, Kind::Partition),
    (Defect::FollowersApart, Kind::Partition),
    (Defect::FullDisk, Kind::DiskFailure),
    (Defect::HungDisk, Kind::SlowDisk),
    (Defect::Ingress, Kind::Partition),
    (Defect::OneWayLink, Kind::Partition),
    (Defect::SlowDisk, Kind::SlowDisk),
];
