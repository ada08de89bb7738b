//! Retries of forwarded commands that the leader has rejected.

use std::time::{Duration, Instant};

use crate::transport::Rejection;

/// Decides when commands may be forwarded again after the leader rejected some, because it is
/// overloaded or transfers its leadership.
///
/// The leader receives one request at a time as a trial. The pause between two trials doubles up to
/// [`MAX_PAUSE`]. Without it, a follower would resend all pending commands continuously, and this
/// traffic alone would keep the leader overloaded.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    /// `None` while the leader accepts commands.
    rejected: Option<BackoffState>,
}

#[derive(Clone, Copy, Debug)]
struct BackoffState {
    /// The limit that the leader has reached, if it is overloaded.
    limit: Option<usize>,
    pause: Duration,
    next_trial: Instant,
    /// The number of the last request that was sent as a trial.
    trial: Option<u64>,
}

impl Backoff {
    /// Returns whether a request may be sent now. `is_pending` returns whether a request awaits its
    /// response.
    pub(super) fn allows(&self, now: Instant, is_pending: impl Fn(u64) -> bool) -> bool {
        let Some(state) = self.rejected else { return true };
        state.next_trial <= now && !state.trial.is_some_and(is_pending)
    }

    /// Returns the limit that the leader has reached, if it is overloaded.
    pub(super) fn overloaded(&self) -> Option<usize> {
        self.rejected?.limit
    }

    pub(super) fn sent(&mut self, request: u64) {
        if let Some(state) = &mut self.rejected {
            state.trial = Some(request);
        }
    }

    /// Handles an accepted request. Only a trial shows that the leader has capacity again: other
    /// requests may have been accepted before the first rejection.
    pub(crate) fn accepted(&mut self, request: u64) {
        if self.rejected.is_some_and(|state| state.trial == Some(request)) {
            self.rejected = None;
        }
    }

    /// Handles a rejected request. `tick` is the first pause.
    pub(crate) fn rejected(
        &mut self,
        request: u64,
        rejection: &Rejection,
        now: Instant,
        tick: Duration,
    ) {
        let pause = match self.rejected {
            None => tick,
            Some(state) if state.trial == Some(request) => (2 * state.pause).min(MAX_PAUSE),
            // This request was sent before the first rejection was known.
            Some(_) => return,
        };

        let limit = match rejection {
            Rejection::Overloaded { limit } => Some(*limit),
            _ => None,
        };
        self.rejected = Some(BackoffState { limit, pause, next_trial: now + pause, trial: None });
    }
}

/// The maximum pause between two trials.
const MAX_PAUSE: Duration = Duration::from_secs(1);
