//! Reads with different guarantees.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::Raft;
use crate::common::version::Version;
use crate::driver::{Call, Responder};
use crate::error::NoLeader;
use crate::results::operations::{Freshness, ReadError};
use crate::results::status::Progress;
use crate::state::time::LogTime;

impl Raft {
    /// Waits until the state machine of this server has applied every command that was acknowledged
    /// before this call. A read of the state is linearizable afterwards. Returns the index up to
    /// which the log was applied.
    ///
    /// Every server can serve such reads. The leader confirms its leadership with a quorum, and
    /// this server waits until it has applied all entries that were committed before.
    ///
    /// # Errors
    ///
    /// See [`ReadError`]. A retry is always safe.
    pub async fn ensure_linearizable(&self) -> Result<u64, ReadError> {
        self.check_fence()?;
        match self.shared().load.permit_wait() {
            Ok(_permit) => {
                // The read may have waited for the entry that outvotes this server.
                let applied = self.read_barrier().await;
                self.check_fence().and(applied)
            }
            Err(no_leader) => {
                self.pause_before_refusal().await;
                self.advise(Err(no_leader.into()))
            }
        }
    }

    /// Returns an error if a quorum has outvoted the state of this server.
    #[inline]
    pub(crate) fn check_fence(&self) -> Result<(), ReadError> {
        if self.shared().fence.is_closed() { Err(ReadError::Diverged) } else { Ok(()) }
    }

    /// Like [`ensure_linearizable`](Self::ensure_linearizable), but waits for a leader however many
    /// calls do so. Operators and kontiki's own tasks must not compete with clients.
    pub(crate) async fn read_barrier(&self) -> Result<u64, ReadError> {
        let began = self.runtime().now();
        if self.shared().applying.is_on_this_thread() {
            return Err(ReadError::InsideApply);
        }

        let result = self.call(Call::Read, |limit| ReadError::Overloaded { limit }).await;
        if result.is_ok() {
            self.handle.last_read.record(began);
        }
        self.advise(result)
    }

    /// Returns an estimate of the current [time of the log](LogTime), for example to show how long
    /// a lease still lasts. It can be called inside a read, and never waits.
    ///
    /// The estimate is the time of the last entry that this server has applied, plus what has
    /// passed since. It differs slightly between servers, and goes back if the cluster had no
    /// leader for a while. Only [`LogTime::now`] in `apply` decides whether a lease has ended.
    #[must_use]
    pub fn log_time(&self) -> LogTime {
        let shared = self.shared();
        let has_clock =
            shared.with_state(|node| node.membership.version().kontiki >= Version::TIME);
        if has_clock { shared.log_time.at(self.runtime().now()) } else { LogTime::ZERO }
    }

    /// Returns the progress and the health of all members, as the leader knows them. Every server
    /// supports this call. Only a member's own status shows how much of its log it has applied.
    ///
    /// # Errors
    ///
    /// Returns an error if no leader responds within
    /// [`Config::request_timeout`](crate::Config::request_timeout).
    pub async fn progress(&self) -> Result<Vec<Progress>, ReadError> {
        let deadline = self.deadline();
        let mut watch = self.watch();
        loop {
            self.shared().check_member()?;

            let (responder, response) = Responder::local();
            self.send(Call::Progress(responder), |limit| ReadError::Overloaded { limit })?;
            if let Ok(Ok(progress)) = response.await {
                return Ok(progress);
            }

            let may_retry = self.wait_for_change(&mut watch, deadline).await;
            if !may_retry {
                return self.advise(Err(NoLeader::default().into()));
            }
        }
    }

    /// Waits until the state of this server is as current as `freshness` requires. Returns the
    /// index up to which the log was applied.
    ///
    /// # Errors
    ///
    /// See [`ReadError`]. A retry is always safe.
    pub async fn ensure_fresh(&self, freshness: Freshness) -> Result<u64, ReadError> {
        const UNREACHABLE_INDEX: u64 = u64::MAX;

        // A call from inside `apply` could wait for the state machine that it blocks.
        if self.shared().applying.is_on_this_thread() {
            return Err(ReadError::InsideApply);
        }

        // The watch and the deadline are created only if the call has to wait.
        let mut waiting = None;
        loop {
            let progress = self.shared().status.position();
            if progress.has_stopped {
                return Err(self.stop_reason().into());
            }
            self.check_fence()?;

            // Find the index to wait for, unless the state is fresh enough already.
            let required_index = match freshness {
                Freshness::AtIndex(index) => index,
                Freshness::MaxAge(max_age) if self.has_read_within(max_age) => {
                    return Ok(progress.applied);
                }
                Freshness::Current | Freshness::MaxAge(_) => {
                    return self.ensure_linearizable().await;
                }
                // Without a leader, no index is sufficient, so wait for a change of the status.
                Freshness::MaxLag(_) if !progress.has_leader => UNREACHABLE_INDEX,
                Freshness::MaxLag(max_lag) if progress.lag <= max_lag => {
                    return Ok(progress.applied);
                }
                Freshness::MaxLag(max_lag) => self.earliest_index_with_lag(max_lag),
            };
            if progress.applied >= required_index {
                return Ok(progress.applied);
            }

            // Wait until the state machine reaches that index, or the status changes.
            self.shared().check_member()?;
            let Some((watch, deadline)) = &mut waiting else {
                // Read the progress again after creating the watch, so that no change is missed.
                waiting = Some((self.watch(), self.deadline()));
                continue;
            };
            let change = self.until(*deadline, watch.changed_or_applied(required_index)).await;
            let has_timed_out = change.is_none();
            if has_timed_out {
                let error = if progress.has_leader {
                    ReadError::TimedOut
                } else {
                    NoLeader::default().into()
                };
                // Add advice on the cause if there is no leader.
                return self.advise(Err(error));
            }
        }
    }

    /// Returns whether a successful linearizable read began less than `max_age` ago.
    fn has_read_within(&self, max_age: Duration) -> bool {
        self.handle.last_read.is_recent(self.runtime().now(), max_age)
    }

    /// Returns the applied index at which the lag may have fallen to `max_lag`. The lag counts
    /// commands, and each command raises the index by at least one, so the caller must check again.
    fn earliest_index_with_lag(&self, max_lag: u64) -> u64 {
        self.with_state(|node| node.applied + node.lag.saturating_sub(max_lag))
    }
}

/// The beginning of the last linearizable read. The state of this server contains every command
/// that was acknowledged before this time. The last message of the leader would not prove this,
/// because it may have been delayed.
#[derive(Debug)]
pub(super) struct LastRead {
    epoch: Instant,
    /// The time since `epoch` in microseconds, plus one, or 0 if there was no read.
    micros: AtomicU64,
}

impl LastRead {
    pub(super) fn new(now: Instant) -> Self {
        Self { epoch: now, micros: AtomicU64::new(0) }
    }

    fn record(&self, began: Instant) {
        let micros = began.saturating_duration_since(self.epoch).as_micros();
        let micros = u64::try_from(micros).unwrap_or(u64::MAX - 1);
        self.micros.fetch_max(micros + 1, Ordering::Relaxed);
    }

    /// Returns whether the last read began less than `max_age` before `now`.
    fn is_recent(&self, now: Instant, max_age: Duration) -> bool {
        let Some(micros) = self.micros.load(Ordering::Relaxed).checked_sub(1) else {
            return false;
        };
        let began = self.epoch + Duration::from_micros(micros);
        now.saturating_duration_since(began) < max_age
    }
}
