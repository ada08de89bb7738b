//! The measured points, and the schedule of a run.

use std::fmt;
use std::time::Duration;

/// One point: a system, the cost of a command, and the offered load.
#[derive(Clone, Copy)]
pub(super) struct Case {
    pub(super) system: System,
    /// The duration of `apply` for one command. With SQLite, it is approximate.
    pub(super) apply_ms: f64,
    /// The load of the spike, as a multiple of the capacity.
    pub(super) load: f64,
}

impl Case {
    /// Returns all points, in the order in which they take turns.
    pub(super) fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for apply_ms in APPLY_MS {
            for load in LOADS {
                all.extend(System::ALL.map(|system| Self { system, apply_ms, load }));
            }
        }

        // With a cheap statement, the clients would take much of the CPU time that SQLite needs.
        all.retain(|case| !case.system.is_sqlite() || case.apply_ms >= 1.0);
        all
    }

    /// Returns the number of clients that measure the capacity. Their commands together take so
    /// long to apply that the pause for their replication is negligible.
    pub(super) fn clients(self) -> usize {
        (250.0 / self.apply_ms).round() as usize
    }

    /// Returns whether the point needs so little CPU time that it can run beside others.
    pub(super) fn is_mostly_idle(self) -> bool {
        self.apply_ms >= 10.0 && !self.system.is_sqlite()
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms, {}x, {}", self.apply_ms, self.load, self.system)
    }
}

/// hashicorp/raft, or a way to use kontiki.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum System {
    ExactlyOnce,
    Hashicorp,
    Kontiki,
    Spread,
    Sqlite,
    SqliteSpread,
}

impl System {
    pub(super) const ALL: [Self; 6] = [
        Self::Kontiki,
        Self::Hashicorp,
        Self::Spread,
        Self::ExactlyOnce,
        Self::Sqlite,
        Self::SqliteSpread,
    ];

    pub(super) fn is_sqlite(self) -> bool {
        matches!(self, Self::Sqlite | Self::SqliteSpread)
    }

    /// Returns whether the clients use all servers in turn, instead of only the leader.
    pub(super) fn is_spread(self) -> bool {
        matches!(self, Self::Spread | Self::SqliteSpread)
    }
}

impl fmt::Display for System {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ExactlyOnce => "exactly-once",
            Self::Hashicorp => "hashicorp",
            Self::Kontiki => "kontiki",
            Self::Spread => "spread",
            Self::Sqlite => "sqlite",
            Self::SqliteSpread => "sqlite-spread",
        })
    }
}

pub(super) const APPLY_MS: [f64; 3] = [0.1, 1.0, 10.0];
pub(super) const LOADS: [f64; 5] = [0.5, 1.0, 2.0, 3.0, 5.0];
/// The load for which kontiki has goals.
pub(super) const GOAL_LOAD: f64 = 3.0;
/// The load after the spike.
pub(super) const NORMAL_LOAD: f64 = 0.5;

/// The duration of a closed loop that measures the capacity.
pub(super) const CAPACITY_TIME: Duration = Duration::from_secs(2);
/// The best of these loops counts, because a capacity that is too low would improve all results.
pub(super) const CAPACITY_LOOPS: usize = 3;
pub(super) const SPIKE: Duration = Duration::from_secs(20);
/// The time after the spike at which a run gives up waiting for normal latency.
pub(super) const MAX_RECOVERY: Duration = Duration::from_secs(20);
/// The deadline of a command, which is kontiki's default `request_timeout`.
pub(super) const DEADLINE: Duration = Duration::from_secs(10);
