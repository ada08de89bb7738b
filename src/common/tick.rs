//! The time of the consensus core.

use std::ops::{Add, AddAssign, Sub};
use std::time::Duration;

/// A point in time, as the number of ticks since this node has started. Ticks stop while the node
/// sleeps, or its machine is suspended.
///
/// A length of time is a plain number of ticks, so `Tick + u64` is a `Tick`, and `Tick - Tick` is a
/// `u64`.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Tick(pub(crate) u64);

impl Tick {
    /// The start of the node.
    pub(crate) const START: Self = Self(0);

    pub(crate) fn saturating_add(self, ticks: u64) -> Self {
        Self(self.0.saturating_add(ticks))
    }

    /// Returns the time `ticks` earlier, but not before the start.
    pub(crate) fn saturating_sub(self, ticks: u64) -> Self {
        Self(self.0.saturating_sub(ticks))
    }

    /// Returns the number of ticks since `earlier`, or 0 if that time is in the future.
    pub(crate) fn saturating_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<u64> for Tick {
    type Output = Self;

    fn add(self, ticks: u64) -> Self {
        Self(self.0 + ticks)
    }
}

impl AddAssign<u64> for Tick {
    fn add_assign(&mut self, ticks: u64) {
        self.0 += ticks;
    }
}

impl Sub for Tick {
    type Output = u64;

    fn sub(self, earlier: Self) -> u64 {
        self.0 - earlier.0
    }
}

/// Returns the time that `count` ticks take.
pub(crate) fn duration_of_ticks(tick: Duration, count: u64) -> Duration {
    let nanos = tick.as_nanos().saturating_mul(count.into());
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}
