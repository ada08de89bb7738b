//! Finds the size of the writes that reach a peer.
//!
//! Over HTTP or a broker, each write becomes a request or a message. If a proxy refuses the large
//! ones, heartbeats still pass, so the leader stays, but no command after a large one ever commits.
//! The refusal can be any error, or silence. The only evidence is therefore that connections end
//! after a large write, again and again.
//!
//! If two connections in a row end after a large write, the transport writes pieces of a quarter of
//! that size, down to 512 bytes. It tries large writes again after ten minutes.

use std::time::{Duration, Instant};

/// The limit on the writes to one peer. It outlasts the connections.
#[derive(Default)]
pub(crate) struct PieceLimit {
    /// The maximum size of a write, and the time until which it applies.
    limit: Option<(usize, Instant)>,
    /// The size of a write that has ended a connection, and when, until one as large has arrived.
    suspect: Option<(usize, Instant)>,
}

impl PieceLimit {
    /// Records that a write of this size has arrived.
    pub(crate) fn handle_arrival(&mut self, bytes: usize) {
        self.suspect.take_if(|(suspect_bytes, _)| *suspect_bytes <= bytes);
    }

    /// Records that a connection with these writes has ended. Returns the new limit, if this lowers
    /// it.
    pub(crate) fn handle_loss(&mut self, sizes: &PieceSizes, now: Instant) -> Option<usize> {
        let bytes = sizes.unconfirmed()?;

        // One loss has other causes, such as a restart of the peer, which ends all its connections.
        let earlier_loss = self.suspect.map(|(_, at)| at).filter(|at| now < *at + MAX_LOSS_GAP);
        if earlier_loss.is_some_and(|at| sizes.opened_at < at) {
            return None;
        }
        self.suspect = Some((bytes, now));
        earlier_loss?;

        let max_bytes = (bytes / SHRINK_FACTOR).max(MIN_BYTES).min(self.max_bytes(now));
        self.limit = Some((max_bytes, now + LIMIT_DURATION));
        self.suspect = Some((max_bytes, now));
        Some(max_bytes)
    }

    /// Returns the maximum size of the next write.
    pub(crate) fn max_bytes(&self, now: Instant) -> usize {
        match self.limit {
            Some((max_bytes, until)) if now < until => max_bytes,
            _ => usize::MAX,
        }
    }
}

/// What the writes of one connection have shown.
pub(crate) struct PieceSizes {
    opened_at: Instant,
    largest_written: usize,
    /// The largest write before the pending ping.
    largest_before_ping: usize,
    largest_arrived: usize,
}

impl PieceSizes {
    pub(crate) fn new(opened_at: Instant) -> Self {
        Self { opened_at, largest_written: 0, largest_before_ping: 0, largest_arrived: 0 }
    }

    pub(crate) fn handle_write(&mut self, bytes: usize) {
        self.largest_written = self.largest_written.max(bytes);
    }

    /// Records that a ping follows all writes so far.
    pub(crate) fn handle_ping(&mut self) {
        self.largest_before_ping = self.largest_written;
    }

    /// Records the response to that ping. Returns the size of the largest write that has arrived.
    pub(crate) fn handle_pong(&mut self) -> usize {
        self.largest_arrived = self.largest_before_ping;
        self.largest_arrived
    }

    /// Records that all writes have arrived. Returns the size of the largest one.
    pub(crate) fn confirm_all(&mut self) -> usize {
        self.handle_ping();
        self.handle_pong()
    }

    /// Returns the size of the largest write, if no similar one is known to have arrived.
    pub(crate) fn unconfirmed(&self) -> Option<usize> {
        (self.largest_written > self.largest_arrived.max(MIN_BYTES)).then_some(self.largest_written)
    }
}

/// With the headers of all layers, this fits into one packet of any network.
const MIN_BYTES: usize = 512;
/// Each step costs a connection, and commands wait for all steps.
const SHRINK_FACTOR: usize = 4;
/// A refusal repeats itself as soon as the leader repeats its append.
const MAX_LOSS_GAP: Duration = Duration::from_secs(120);
/// The time after which large writes are tried again, because the network may have been repaired.
const LIMIT_DURATION: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use kontiki::runtime::{Runtime as _, Smol};

    use super::*;

    fn written(bytes: usize, opened_at: Instant) -> PieceSizes {
        let mut sizes = PieceSizes::new(opened_at);
        sizes.handle_write(bytes);
        sizes
    }

    #[test]
    fn one_outage_is_no_refusal_and_neither_are_two_distant_ones() {
        let (mut limit, opened_at) = (PieceLimit::default(), Smol::new().now());
        let now = opened_at + Duration::from_secs(1);
        for _ in 0..3 {
            assert_eq!(limit.handle_loss(&written(2_000, opened_at), now), None);
        }
        assert_eq!(limit.handle_loss(&written(2_000, now), now + MAX_LOSS_GAP), None);
    }

    #[test]
    fn repeated_losses_lower_the_limit_for_some_time() {
        let (mut limit, now) = (PieceLimit::default(), Smol::new().now());
        assert_eq!(limit.handle_loss(&written(64_000, now), now), None);
        assert_eq!(limit.handle_loss(&written(64_000, now), now), Some(16_000));
        assert_eq!(limit.handle_loss(&written(16_000, now), now), Some(4_000));
        assert_eq!(limit.handle_loss(&written(1_000, now), now), Some(MIN_BYTES));
        assert_eq!(limit.handle_loss(&written(MIN_BYTES, now), now), None);

        assert_eq!(limit.max_bytes(now), MIN_BYTES);
        assert_eq!(limit.max_bytes(now + LIMIT_DURATION), usize::MAX);
    }

    #[test]
    fn only_the_arrival_of_a_large_write_ends_a_suspicion() {
        let (mut limit, now) = (PieceLimit::default(), Smol::new().now());
        limit.handle_loss(&written(64_000, now), now);
        limit.handle_arrival(64_000);
        assert_eq!(limit.handle_loss(&written(64_000, now), now), None);

        limit.handle_arrival(100);
        assert_eq!(limit.handle_loss(&written(64_000, now), now), Some(16_000));
    }
}
