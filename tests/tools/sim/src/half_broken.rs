//! Faults with which a server is half alive, and which last while an operator acts.

use serde::{Deserialize, Serialize};

use crate::options::{DiskKind, Kind, Options};
use crate::plan::{Fault, Target, Timed};
use crate::random::{Stream, stream};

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

/// Draws such a fault for a quarter of the runs that have a fitting kind of faults.
pub(crate) fn draw(options: &Options) -> Option<Timed> {
    let mut rng = stream(options.seed, Stream::HalfBroken);
    let has_kind = |(_, kind): &(Defect, Kind)| {
        options.has(*kind) && (*kind != Kind::DiskFailure || options.disk == DiskKind::Bytes)
    };
    let (defect, kind) = rng.choice(DEFECTS.into_iter().filter(has_kind).collect::<Vec<_>>())?;
    let [victim, stops] = [(); 2].map(|()| match rng.u8(..3) {
        0 => Target::Leader,
        _ => Target::Server(rng.u64(1..=options.voters)),
    });
    let fault = Fault::HalfBroken(HalfBroken {
        defect,
        victim: (kind == Kind::Partition || rng.u8(..3) > 0).then_some(victim),
        is_idle: rng.bool(),
        stops,
        removes: options.has(Kind::Membership) && options.groups == 0 && rng.bool(),
    });
    (rng.u8(..4) == 0).then(|| Timed { at_ms: rng.u64(..options.faults_ms.max(1)), fault })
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
