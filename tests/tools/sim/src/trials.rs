//! Situations that random faults hardly ever produce. Some runs produce them at their end.

use std::collections::BTreeSet;

use fastrand::Rng;
use serde::{Deserialize, Serialize};

/// A situation at the end of a run.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[non_exhaustive]
pub enum Trial {
    /// The membership changes while no state machine returns.
    ChangesWhileBehind,
    /// The leadership is transferred again and again while a long lease is open.
    ChangingLeaders,
    /// A follower fails just before a leader with a stalled disk steps down.
    DeadSuccessor,
    /// A founder that has lost its disk forms the cluster again, with its old id.
    LostDisk,
    /// All servers start without their volumes.
    LostVolumes,
    /// A minority has a lasting fault after the members have changed, and just after a removal.
    MinorityAfterChanges,
    /// All servers return to disk images of different times.
    OldImages,
    /// All followers are paused until their leader has stepped down.
    PausedFollowers,
    /// The network refuses a command, but passes the heartbeats.
    RefusedCommand,
}

impl Trial {
    /// Draws the trials of a run. Many runs lack the conditions for those that are drawn often.
    pub(crate) fn draw(rng: &mut Rng) -> BTreeSet<Self> {
        let percentages = [
            (Self::ChangesWhileBehind, 50),
            (Self::ChangingLeaders, 30),
            (Self::DeadSuccessor, 50),
            (Self::LostDisk, 50),
            (Self::MinorityAfterChanges, 75),
            (Self::OldImages, 10),
            (Self::LostVolumes, 20),
            (Self::PausedFollowers, 75),
            (Self::RefusedCommand, 30),
        ];
        let drawn = percentages.into_iter().filter(|(_, percent)| rng.u8(..100) < *percent);
        drawn.map(|(trial, _)| trial).collect()
    }
}
