//! The time that all servers of a cluster agree on.

use std::ops::{Add, AddAssign};
use std::sync::Arc;
use std::time::Duration;

use super::applying::{self, Applying};

/// A moment on the clock of the log, for keys that expire, leases and timeouts.
///
/// The clock is the same on all servers at the same position, and never goes back, unless a backup
/// replaces the state. It has nothing to do with dates: the leader adds to it what its monotonic
/// clock has measured.
///
/// **It may be slow, but is never fast**, so a lease may end late, but not early. It stands still
/// without a leader, until all servers support version 3 of kontiki's data, and while the state has
/// no [deadline](crate::StateMachine::next_deadline). [The guide](crate::guide::time) has the
/// details.
///
/// # The interval
///
/// A new leader continues the clock from the last time in the log, so a leader failure loses the
/// time since that entry. To bound this loss, an idle leader appends the time periodically. The
/// interval is a tenth of the time until the next deadline, but at least a second and at most a
/// minute. A quiesced group of a `Host` uses up to an hour.
///
/// For a new leader, the interval begins at ten seconds at most, and then doubles. A distant
/// deadline therefore expires even if each leader fails after a short time.
///
/// While there is a deadline, one small entry precedes each batch of commands, and the leader
/// appends one in each interval. Each of these entries ends a call of `apply`, so a database
/// commits more transactions. States without deadlines have no such cost.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use kontiki::{LogId, LogTime, State};
///
/// /// A light that switches itself off.
/// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// struct Light { on_until: Option<LogTime> }
///
/// impl State for Light {
///     type Command = Duration;
///     type Response = ();
///
///     fn apply(&mut self, _at: LogId, duration: Duration) {
///         self.on_until = Some(LogTime::now() + duration);
///     }
///
///     fn next_deadline(&self) -> Option<LogTime> {
///         self.on_until
///     }
///
///     fn expire(&mut self, _at: LogId, _now: LogTime) {
///         self.on_until = None;
///     }
/// }
///
/// // A test without a node.
/// let (mut light, minute) = (Light::default(), Duration::from_secs(60));
/// LogTime::ZERO.scope(|| light.apply(LogId::default(), minute));
/// assert_eq!(light.next_deadline(), Some(LogTime::ZERO + minute));
/// ```
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "typed", derive(serde::Deserialize, serde::Serialize), serde(transparent))]
#[doc(alias("TTL", "clock", "expiry"))]
pub struct LogTime(u64);

impl LogTime {
    /// The time of a new cluster.
    pub const ZERO: Self = Self(0);

    /// Returns the time of the current command.
    ///
    /// # Panics
    ///
    /// Panics outside of `apply` and `expire`, and on other threads than theirs. Put durations into
    /// commands, not times. Reads use [`Raft::log_time`](crate::Raft::log_time). Tests that call
    /// `apply` themselves use [`scope`](Self::scope).
    #[must_use]
    #[track_caller]
    pub fn now() -> Self {
        applying::time().expect(
            "`LogTime::now` works only inside `apply` and `expire`; reads use `Node::log_time`",
        )
    }

    /// Returns the time for a number that [`as_nanos`](Self::as_nanos) has returned.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the nanoseconds since [`ZERO`](Self::ZERO), for example to store them in a database.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time from `earlier` to this one, or zero if `earlier` is later.
    #[must_use]
    pub const fn saturating_duration_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Calls `f`, in which [`now`](Self::now) returns this time. For tests of a state.
    pub fn scope<T>(self, f: impl FnOnce() -> T) -> T {
        let applying = Arc::new(Applying::default());
        applying.set_time(Some(self));
        let _entered = applying::enter(Some(applying));
        f()
    }
}

/// The result is at most 584 years after [`LogTime::ZERO`], so no duration causes a panic.
impl Add<Duration> for LogTime {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration.as_nanos().try_into().unwrap_or(u64::MAX)))
    }
}

impl AddAssign<Duration> for LogTime {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arithmetic_saturates() {
        let (second, last) = (Duration::from_secs(1), LogTime::from_nanos(u64::MAX));
        assert_eq!(LogTime::ZERO + second + Duration::MAX, last);
        assert_eq!((LogTime::ZERO + second).saturating_duration_since(LogTime::ZERO), second);
        assert_eq!(LogTime::ZERO.saturating_duration_since(last), Duration::ZERO);
    }

    #[test]
    fn time_is_known_only_inside_a_scope() {
        let [one, two] = [1, 2].map(LogTime::from_nanos);
        assert_eq!(one.scope(|| (two.scope(LogTime::now), LogTime::now())), (two, one));
        assert!(std::panic::catch_unwind(LogTime::now).is_err());
    }
}
