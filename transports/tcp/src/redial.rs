//! Decides when to connect again, and whether a failure is evidence that the peer is gone.
//!
//! When a process ends, its system closes the connections, and refuses new ones. A proxy that
//! reloads also closes connections, but accepts the next one. So a check follows each connection
//! that a member has closed: a few attempts to connect in quick succession.

use std::io;
use std::time::Duration;

use kontiki::runtime::ConnectError;

pub(crate) struct Redial {
    rng: fastrand::Rng,
    /// The number of pauses since the last connection, without those of a check.
    pauses: u32,
    /// The number of failed attempts of the current check.
    check_attempt: Option<u32>,
    has_failed: bool,
}

/// The consequences of a failed attempt to connect.
pub(crate) struct Retry {
    /// The time until the next attempt.
    pub(crate) pause: Duration,
    /// Whether the failure is evidence that the process of the peer has ended.
    pub(crate) is_peer_gone: bool,
}

impl Redial {
    pub(crate) fn new(rng: fastrand::Rng) -> Self {
        Self { rng, pauses: 0, check_attempt: None, has_failed: false }
    }

    /// Returns the pause after the end of a connection that has lasted for the time `age`.
    pub(crate) fn handle_loss(
        &mut self,
        error: &io::Error,
        age: Duration,
        is_member: bool,
    ) -> Duration {
        self.pauses = 0;
        self.has_failed = false;

        // This server closes a connection after invalid data or a timeout, which is no evidence
        // that the peer is gone.
        let is_closed_locally =
            matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::TimedOut);
        if !is_member || is_closed_locally {
            self.check_attempt = None;
            return self.back_off();
        }

        // Begin a check. A peer that closes each connection at once must not cause a busy loop.
        self.check_attempt = Some(0);
        MIN_BACKOFF.saturating_sub(age)
    }

    /// Handles a failed attempt to connect. Returns the pause before the next one, and whether the
    /// process of the peer seems to have ended, which permits a fast failover.
    ///
    /// When a process ends, its system closes the open connections and refuses new ones. So after
    /// the peer has closed a connection, a liveness check makes a few attempts in quick succession.
    /// Only a refusal during that check shows that the peer is gone.
    pub(crate) fn handle_failure(&mut self, error: &ConnectError) -> Retry {
        self.has_failed = true;

        // Outside of a liveness check, use the normal backoff.
        let Some(attempt) = self.check_attempt else {
            return Retry { pause: self.back_off(), is_peer_gone: false };
        };
        let is_refused = match error {
            ConnectError::Connect { source, .. } => {
                source.kind() == io::ErrorKind::ConnectionRefused
            }
            _ => false,
        };

        // The check continues in two cases. The first attempt may have reached the listener of an
        // exiting process, and was then reset instead of refused. And a refusal must be reported
        // repeatedly, because a late message of the peer makes the node forget the report.
        let is_first_attempt = attempt == 0;
        let has_attempts_left = attempt + 1 < MAX_CHECK_ATTEMPTS;
        let pause = if is_first_attempt || (is_refused && has_attempts_left) {
            self.check_attempt = Some(attempt + 1);
            FIRST_CHECK_PAUSE * (1 << attempt)
        } else {
            self.check_attempt = None;
            self.back_off()
        };

        Retry { pause, is_peer_gone: is_refused }
    }

    /// Returns whether the next attempt is due even without a message.
    pub(crate) fn is_checking(&self) -> bool {
        self.check_attempt.is_some()
    }

    /// Returns whether the last attempt to connect has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed
    }

    fn back_off(&mut self) -> Duration {
        self.pauses = self.pauses.saturating_add(1);
        backoff(self.pauses - 1, &mut self.rng)
    }
}

/// Returns the pause before the next attempt. It doubles from [`MIN_BACKOFF`] to [`MAX_BACKOFF`]
/// and is reduced by a random part of up to half.
fn backoff(failures: u32, rng: &mut fastrand::Rng) -> Duration {
    let max_pause = MIN_BACKOFF.saturating_mul(1 << failures.min(16)).min(MAX_BACKOFF);
    max_pause.mul_f64(0.5 + rng.f64() / 2.0)
}

/// The maximum pause after the first failed attempt to connect.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
/// The maximum pause between two attempts to connect.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// The maximum number of attempts of a check. Its pauses double, and add up to a quarter second.
const MAX_CHECK_ATTEMPTS: u32 = 8;
const FIRST_CHECK_PAUSE: Duration = Duration::from_millis(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_the_limit_with_jitter() {
        let mut rng = fastrand::Rng::with_seed(1);
        for (failures, max) in [(0, 50), (1, 100), (4, 800), (6, 2_000), (u32::MAX, 2_000)] {
            let max = Duration::from_millis(max);
            let pauses: Vec<_> = (0..100).map(|_| backoff(failures, &mut rng)).collect();
            let (shortest, longest) = (pauses.iter().min(), pauses.iter().max());
            let (Some(&shortest), Some(&longest)) = (shortest, longest) else { unreachable!() };
            assert!(shortest >= max / 2 && longest <= max, "{shortest:?} to {longest:?}");
            assert!(longest - shortest > max / 3, "the pauses differ: {shortest:?} to {longest:?}");
        }
    }
}
