//! The transfers that read a captured state of a database instead of a snapshot file.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::live::LiveState;
use super::observed_bytes::ObservedBytes;
use super::send::TransferBody;
use crate::common::id::RaftId;
use crate::driver::context::NodeContext;
use crate::results::event::EventKind;
use crate::runtime::ByteReader;
use crate::storage::SnapshotMeta;

/// Keeps each captured state until its follower has it. Newer snapshot files do not affect it.
#[derive(Default)]
pub(crate) struct LiveTransfers {
    /// By the Raft ids of the followers.
    transfers: BTreeMap<RaftId, LiveTransfer>,
}

/// A captured state of the database that is sent to one follower, in one or more attempts.
struct LiveTransfer {
    meta: SnapshotMeta,
    state: LiveState,
    /// Whether the follower needs the state although its log has all entries.
    replaces_state: bool,
    /// Whether the next attempt has yet to begin.
    is_paused: bool,
    /// The bytes that the database had delivered at the end of the last attempt with progress.
    delivered_bytes: u64,
    /// The time at which the state is dropped, unless another attempt makes progress.
    expires_at: Instant,
    /// The bytes that the database had delivered at the last tick, and since when.
    progress: ObservedBytes,
}

impl LiveTransfers {
    /// Keeps a captured state for the follower `to`. [`resume`](Self::resume) begins to send it.
    pub(super) fn add(
        &mut self,
        node: &NodeContext,
        to: RaftId,
        meta: SnapshotMeta,
        state: ByteReader,
    ) {
        let transfer = LiveTransfer {
            meta,
            state: LiveState::new(state, node.shared.limits.clone()),
            replaces_state: false,
            is_paused: true,
            delivered_bytes: 0,
            expires_at: node.now + RESUME_TIMEOUT,
            progress: ObservedBytes::new(0, node.now),
        };
        self.transfers.insert(to, transfer);
    }

    /// Returns what the next attempt sends to `to`, or `None` if it needs a newly captured state.
    pub(super) fn resume(
        &mut self,
        node: &mut NodeContext,
        to: RaftId,
    ) -> Option<(SnapshotMeta, TransferBody)> {
        let Some(transfer) = self.transfers.get_mut(&to).filter(|transfer| transfer.is_paused)
        else {
            // A captured state has only one read position, so two attempts cannot share it.
            self.cancel(to);
            return None;
        };

        transfer.is_paused = false;
        // Checkpoints continue during the transfer. If they compacted the log past the captured
        // state, the follower would need the whole database again after each transfer.
        node.core.keep_log_for(to, transfer.meta.log_id.index);
        Some((transfer.meta.clone(), TransferBody::Live(transfer.state.source())))
    }

    /// Handles the end of an attempt. After an interruption, it keeps the captured state and the
    /// log after it. Otherwise, a large database would never arrive over an unreliable link.
    pub(super) fn attempt_ended(&mut self, node: &mut NodeContext, to: RaftId, arrived: bool) {
        let Some(mut transfer) = self.transfers.remove(&to) else { return };

        // Each attempt that made progress extends the deadline.
        if transfer.state.written() > transfer.delivered_bytes {
            transfer.delivered_bytes = transfer.state.written();
            transfer.expires_at = node.now + RESUME_TIMEOUT;
        }

        // This state may never fit on a full follower, but one from after a deletion does.
        if node.core.health().full_disk(to).is_some_and(|disk| disk.is_lasting) {
            transfer.expires_at = transfer.expires_at.min(node.now + FULL_DISK_TIMEOUT);
        }

        if !arrived && !transfer.state.cannot_resume() && node.now < transfer.expires_at {
            transfer.is_paused = true;
            node.core.keep_log_for(to, transfer.meta.log_id.index);
            self.transfers.insert(to, transfer);
        }
    }

    /// Keeps the log after the state that is captured for `to`, if there is one.
    pub(super) fn keep_log(&self, node: &mut NodeContext, to: RaftId) {
        if let Some(transfer) = self.transfers.get(&to) {
            node.core.keep_log_for(to, transfer.meta.log_id.index);
        }
    }

    /// Drops the snapshot transfers that can no longer help their followers. Each one holds a
    /// point-in-time view of the database, which keeps the database from reusing disk space.
    pub(super) fn expire(&mut self, node: &mut NodeContext) {
        self.transfers.retain(|&to, transfer| {
            transfer.progress.update(transfer.state.written(), node.now);

            // The follower cannot catch up from a state whose following entries were compacted,
            // unless it has stored them itself.
            let at = transfer.meta.log_id;
            let base = node.core.base().index;
            let has_entries = transfer.replaces_state
                && node.core.progress(to).is_some_and(|progress| progress.matched >= base);
            let is_log_compacted = at.index < base && !has_entries;
            if is_log_compacted {
                let reason = format!(
                    "the transfer of the state at {at} is too slow: the commands since then \
                     exceed Config::max_log_bytes, or a million entries"
                );
                node.shared.record(EventKind::SnapshotFailed { reason });
            }

            // An interrupted transfer is paused until the next attempt. Give it up at its deadline,
            // or if the follower has caught up, and stop retaining log entries for it.
            let is_needed = transfer.replaces_state
                || node.core.progress(to).is_some_and(|progress| progress.matched < at.index);
            let is_unused = transfer.is_paused && (node.now >= transfer.expires_at || !is_needed);
            if is_unused {
                node.core.release_log(to);
            }

            !is_log_compacted && !is_unused
        });
    }

    /// Keeps the state that is captured for `to` after an interruption, whatever its log has.
    pub(crate) fn keep_despite_log(&mut self, to: RaftId) {
        if let Some(transfer) = self.transfers.get_mut(&to) {
            transfer.replaces_state = true;
        }
    }

    pub(super) fn cancel(&mut self, to: RaftId) {
        self.transfers.remove(&to);
    }

    pub(super) fn cancel_all(&mut self) {
        self.transfers.clear();
    }

    /// Returns whether another transfer must wait. A stalled one does not count, because the quorum
    /// may need the follower that waits.
    pub(super) fn is_full(&self, now: Instant) -> bool {
        let is_active =
            |transfer: &&LiveTransfer| now < transfer.progress.changed_at() + STALL_TIMEOUT;
        self.transfers.values().filter(is_active).count() >= MAX_TRANSFERS
    }

    pub(super) fn contains(&self, to: RaftId) -> bool {
        self.transfers.contains_key(&to)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.transfers.is_empty()
    }
}

/// The time for which an interrupted transfer can continue.
const RESUME_TIMEOUT: Duration = Duration::from_secs(300);
/// The same, if the disk of the follower is full.
const FULL_DISK_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of transfers that read the database at the same time. Each may occupy a
/// thread, and keeps up to `max_resent_bytes` in memory.
const MAX_TRANSFERS: usize = 2;
/// The time without progress after which a transfer no longer counts.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
