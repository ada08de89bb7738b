//! Measures the round-trip time of an outgoing connection, and notices when it is dead.
//!
//! TCP and HTTP/2 only notice a failure of the first hop. A proxy continues to acknowledge data
//! although it no longer reaches the peer, so only a frame of the peer proves anything.

use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kontiki::transport::frame::{FRAME_HEAD_LEN, frame};

use crate::TcpConfig;
use crate::handshake::{KIND_PING, KIND_PONG, KIND_PROGRESS};

/// Sends a ping with the next messages from time to time, and waits for the response.
#[derive(Default)]
pub(crate) struct RoundTrip {
    ping: Option<Ping>,
    next_at: Option<Instant>,
    /// How much of the data since the last ping the peer may receive without any response.
    silent_bytes: usize,
    /// The data after the last ping that has a response.
    unconfirmed_bytes: usize,
    /// The beginning of a frame of the peer.
    received: Vec<u8>,
}

struct Ping {
    sent_at: Instant,
    /// The last sign of life, or the end of the write with the ping. `None` during that write.
    silent_since: Option<Instant>,
    silent_bytes: usize,
    /// The data that its response confirms.
    bytes_before: usize,
}

impl RoundTrip {
    /// Lets the next ping follow as soon as none is pending.
    pub(crate) fn hurry(&mut self) {
        self.next_at = None;
    }

    /// Adds a ping to the data of a write if one is due. Returns whether it has.
    pub(crate) fn add_to(&mut self, parts: &mut Vec<Bytes>, now: Instant) -> bool {
        let bytes: usize = parts.iter().map(Bytes::len).sum();
        self.unconfirmed_bytes = self.unconfirmed_bytes.saturating_add(bytes);
        // The peer reports its progress, but gRPC and HTTP deliver a write in large pieces, or as a
        // whole.
        self.silent_bytes = self.silent_bytes.max(bytes).min(PIECE_BYTES);

        let is_ping_due = self.ping.is_none() && self.next_at.is_none_or(|next| now >= next);
        if is_ping_due {
            parts.push(frame(KIND_PING, &[]));
            let silent_bytes = std::mem::take(&mut self.silent_bytes);
            let bytes_before = self.unconfirmed_bytes;
            self.ping = Some(Ping { sent_at: now, silent_since: None, silent_bytes, bytes_before });
            self.next_at = Some(now + INTERVAL);
        }
        is_ping_due
    }

    /// Starts to measure the silence of the peer if the write that has ended contained a ping.
    pub(crate) fn write_ended(&mut self, now: impl FnOnce() -> Instant) {
        if let Some(ping) = &mut self.ping {
            ping.silent_since.get_or_insert_with(now);
        }
    }

    /// Handles the next bytes of a frame from the peer. Returns the round-trip time if they
    /// complete the response to the pending ping, and otherwise `None`.
    pub(crate) fn receive(&mut self, bytes: &[u8], now: Instant) -> io::Result<Option<Duration>> {
        self.received.extend_from_slice(bytes);

        // The peer sends only pongs, and progress reports while a ping waits behind other data.
        // Neither has a payload, so the bytes so far must be a prefix of one of two fixed frames.
        let is_start_of = |kind| frame(kind, &[]).starts_with(&self.received);
        let is_pong = self.is_waiting() && is_start_of(KIND_PONG);
        let is_expected = is_pong || is_start_of(KIND_PROGRESS);
        if !is_expected {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected data"));
        }
        if self.missing() > 0 {
            return Ok(None);
        }
        self.received.clear();

        // A progress report is a sign of life, but the ping stays pending.
        if !is_pong {
            if let Some(ping) = &mut self.ping {
                ping.silent_since = Some(now);
            }
            return Ok(None);
        }

        // The pong proves that all data before the ping has arrived.
        let Some(ping) = self.ping.take() else { return Ok(None) };
        self.unconfirmed_bytes -= ping.bytes_before;
        Ok(Some(now.saturating_duration_since(ping.sent_at)))
    }

    /// Returns an error if the peer has been silent after a ping for longer than a slow link
    /// explains.
    pub(crate) fn check(&self, config: &TcpConfig, now: Instant) -> io::Result<()> {
        let Some(Ping { silent_since: Some(since), silent_bytes, .. }) = self.ping else {
            return Ok(());
        };

        let silence = now.saturating_duration_since(since);
        if silence >= max_silence(config, silent_bytes) {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "no response to a ping"));
        }
        Ok(())
    }

    /// Returns how long a write may make no progress. Over HTTP, a dead connection blocks the next
    /// write at once, and with it the ping.
    pub(crate) fn stall_timeout(&self, config: &TcpConfig) -> Duration {
        max_silence(config, self.unconfirmed_bytes).min(config.stall_timeout)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.ping.is_some()
    }

    /// Returns the number of bytes that complete the next frame of the peer.
    pub(crate) fn missing(&self) -> usize {
        PONG_LEN - self.received.len()
    }
}

/// Returns the time in which the slowest link delivers this much data and a response.
fn max_silence(config: &TcpConfig, bytes: usize) -> Duration {
    let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
    let for_data = (config.stall_timeout / PIECE_BYTES as u32).saturating_mul(bytes);
    config.handshake_timeout.max(MIN_TIMEOUT).saturating_add(for_data)
}

/// The minimum time between two pings.
const INTERVAL: Duration = Duration::from_secs(1);
/// Well above the interval in which the peer reports its progress.
const MIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The data that the slowest link carries in one `stall_timeout`.
const PIECE_BYTES: usize = 128 << 10;
pub(crate) const PONG_LEN: usize = FRAME_HEAD_LEN;
