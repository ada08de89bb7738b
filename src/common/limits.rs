//! The internal limits of a node.
//!
//! The defaults suit production. The simulator uses smaller values, so that its runs reach each
//! limit. To add a limit, add a line to the table below. The simulator then uses it too.

use std::sync::atomic::{AtomicU64, Ordering};

/// An internal limit. It counts how often it is reached.
#[derive(Debug)]
pub struct Limit {
    max: usize,
    /// The smallest permitted value.
    min: usize,
    reached: AtomicU64,
}

impl Limit {
    /// Returns the limit.
    #[must_use]
    pub fn max(&self) -> usize {
        self.max
    }

    /// Returns the smallest permitted value.
    #[must_use]
    pub fn min(&self) -> usize {
        self.min
    }

    /// Sets the limit. Values below the smallest permitted one are raised to it.
    pub fn set_max(&mut self, max: usize) {
        self.max = max.max(self.min);
    }

    /// Returns how often the limit was reached.
    #[must_use]
    pub fn reached(&self) -> u64 {
        self.reached.load(Ordering::Relaxed)
    }

    /// Returns the smaller of `wanted` and the limit.
    pub(crate) fn cap(&self, wanted: usize) -> usize {
        let capped = wanted.min(self.max);
        self.count_if(capped < wanted);
        capped
    }

    /// Returns whether `used` has reached the limit, so that no further item fits.
    pub(crate) fn is_full(&self, used: usize) -> bool {
        self.count_if(used >= self.max)
    }

    /// Returns whether `used` exceeds the limit.
    pub(crate) fn is_exceeded(&self, used: u64) -> bool {
        self.count_if(used > self.max as u64)
    }

    /// Counts that the limit was reached if `reached` is `true`. Returns `reached`.
    pub(crate) fn count_if(&self, reached: bool) -> bool {
        if reached {
            self.reached.fetch_add(1, Ordering::Relaxed);
        }
        reached
    }
}

/// Compares the limits only, not how often they were reached.
impl PartialEq for Limit {
    fn eq(&self, other: &Self) -> bool {
        self.max == other.max
    }
}

/// Each line contains the smallest permitted value and the default.
macro_rules! limits {
    ($($(#[$doc:meta])+ $name:ident: $min:literal..=$default:expr,)+) => {
        /// The internal limits of a node.
        #[derive(Debug, PartialEq)]
        #[non_exhaustive]
        pub struct Limits {
            $($(#[$doc])+ pub $name: Limit,)+
        }

        impl Default for Limits {
            fn default() -> Self {
                Self {
                    $($name: Limit { max: $default, min: $min, reached: AtomicU64::new(0) },)+
                }
            }
        }

        impl Limits {
            /// Returns each limit with its name.
            #[must_use]
            pub fn all(&self) -> Vec<(&'static str, &Limit)> {
                vec![$((stringify!($name), &self.$name),)+]
            }

            /// Returns each limit with its name, for changes.
            #[must_use]
            pub fn all_mut(&mut self) -> Vec<(&'static str, &mut Limit)> {
                vec![$((stringify!($name), &mut self.$name),)+]
            }
        }
    };
}

limits! {
    /// Maximum size of the commands passed to the state machine at once, in bytes. A single larger
    /// command is still passed.
    max_apply_bytes: 1..=4 << 20,
    /// Maximum number of commands passed to the state machine at once.
    max_apply_entries: 1..=8_192,
    /// Maximum number of bytes that the state machine's task reads from the log at once, and for
    /// one job. A single larger entry is still read.
    max_apply_read_bytes: 1..=4 << 20,
    /// Maximum number of commands in one proposal or forwarded request.
    max_bundle_commands: 1..=4_096,
    /// Maximum number of concurrent reads of entries that are not in memory. The engine retries the
    /// others.
    max_fetches: 1..=16,
    /// Maximum size of forwarded commands without a response from the leader, in bytes. A single
    /// larger request is still sent. These commands share a connection with the acknowledgements of
    /// this server and must not delay them for longer than an election timeout. An overloaded
    /// leader keeps as many pending commands of each server.
    max_forwarded_bytes: 1..=4 << 20,
    /// Maximum number of messages from peers that the event loop processes in one turn, so that
    /// ticks and requests are not delayed.
    max_inbound_per_turn: 1..=256,
    /// Maximum number of messages with which the leader contacts servers that want to join, before
    /// they respond. The oldest is dropped first, and its server causes another one.
    max_joiner_contacts: 4..=256,
    /// Maximum number of messages that wait for one write. The oldest is dropped first. A candidate
    /// must be able to request a vote from each member.
    max_messages_per_write: 16..=1_024,
    /// Maximum number of responses kept for callers whose index is not known yet. If a response is
    /// dropped, its caller gets an unknown outcome. `max_pending_bytes` limits their size.
    max_recent_responses: 1..=16_384,
    /// Maximum number of senders whose reported address is remembered because it differs from the
    /// membership. The oldest is dropped first, members last. Several members may change their
    /// address at the same time.
    max_remembered_senders: 4..=16,
    /// Maximum number of paths whose request numbers are tracked to deduplicate requests. The least
    /// recently used path is dropped first. A duplicate on a dropped path is executed again if the
    /// leader is still the same, so every path in use must fit.
    max_request_paths: 128..=1_024,
    /// Maximum number of requests on one path that may arrive out of order.
    max_requests_out_of_order: 1..=1_024,
    /// Maximum number of bytes of a received snapshot that are written at once.
    max_stream_chunk_bytes: 1..=64 << 10,
    /// Maximum number of unapplied commands. The leader accepts no further ones until then.
    max_unapplied_entries: 1..=1 << 17,
    /// Maximum size of entries that are not durable yet. They can become one write, whose length
    /// must be below 4 GiB. The leader accepts no further commands until then.
    max_unwritten_bytes: 1..=1 << 30,
    /// Maximum number of commands in one entry of the log.
    max_entry_commands: 1..=4_096,
    /// Maximum size of the entries in one write to the log. The entries of one message or proposal
    /// stay together, even if they are larger. Most disks write this in the time of an fsync.
    max_write_bytes: 1..=2 << 20,
    /// Maximum number of sent bytes of a database that stay in memory, so that an interrupted
    /// transfer can continue. It must exceed what a connection loses: with a proxy, Linux buffers
    /// up to 36 MiB.
    max_resent_bytes: 1..=40 << 20,
    /// The number of commands after which a small state gets a snapshot, with the default of
    /// `Config::snapshot_after_entries`.
    max_commands_after_snapshot: 1..=8_192,
    /// Maximum size of a state whose snapshots do not wait until the log is as expensive.
    max_small_state_bytes: 1..=1 << 20,
    /// Maximum number of new commands and linearizable reads that wait at a member that has had no
    /// leader for several election timeouts. The groups of a `Host` share this limit.
    max_leaderless_calls: 1..=128,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_count_how_often_they_are_reached() {
        let mut limits = Limits::default();
        let limit = &mut limits.max_fetches;
        limit.set_max(0);
        assert_eq!(limit.max(), 1, "the smallest permitted value");
        limit.set_max(3);
        assert_eq!((limit.cap(3), limit.is_full(2), limit.is_exceeded(3)), (3, false, false));
        assert_eq!(limit.reached(), 0);
        assert_eq!((limit.cap(4), limit.is_full(3), limit.is_exceeded(4)), (3, true, true));
        assert_eq!(limit.reached(), 3);
    }

    #[test]
    fn defaults_are_permitted() {
        for (name, limit) in Limits::default().all() {
            assert!(limit.max() >= limit.min() && limit.min() > 0, "{name}: {limit:?}");
        }
    }
}
