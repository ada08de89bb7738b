//! The kinds of faults that a run can have.

use serde::{Deserialize, Serialize};

/// A kind of fault that can be switched off.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[non_exhaustive]
pub enum Kind {
    /// Errors of the application: commands that no server can apply, states that cannot be read
    /// back, and state machines that hang.
    Application,
    /// Crashes at critical moments.
    AimedCrash,
    /// Damage of stored data.
    BitFlip,
    /// Clocks that run fast or slow, or jump.
    Clock,
    /// Crashes at any moment.
    Crash,
    /// Disks that are full, or fail to sync or read.
    DiskFailure,
    /// Servers that are added, promoted, demoted, removed or replaced.
    Membership,
    /// Lost, duplicated and late messages.
    Message,
    /// Slow state machines, and clients in an open loop that retry after a spike or an outage.
    Overload,
    /// Network partitions.
    Partition,
    /// Paused processes.
    Pause,
    /// Servers that are shut down and started again.
    Restart,
    /// Backups that replace the state of the running cluster.
    Restore,
    /// Disks that are slow.
    SlowDisk,
    /// Leadership transfers.
    Transfer,
    /// Servers that are upgraded to another release, or return to an old one.
    Upgrade,
    /// Servers that lose all data and return with a new id.
    Wipe,
}

impl Kind {
    /// All kinds of faults.
    pub const ALL: [Self; 17] = [
        Self::Application,
        Self::AimedCrash,
        Self::BitFlip,
        Self::Clock,
        Self::Crash,
        Self::DiskFailure,
        Self::Membership,
        Self::Message,
        Self::Overload,
        Self::Partition,
        Self::Pause,
        Self::Restart,
        Self::Restore,
        Self::SlowDisk,
        Self::Transfer,
        Self::Upgrade,
        Self::Wipe,
    ];
}
