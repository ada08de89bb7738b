//! The source for a state in a database that makes itself durable.
//!
//! Normally, each snapshot file is only a *checkpoint*: a log position that the database has
//! fsynced, and the client sessions. Transfers and backups read the database itself. A file
//! contains a full *copy* if it came from the leader, or if the database could not be streamed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::live::LiveState;
use super::need::SnapshotNeed;
use super::send::TransferBody;
use crate::common::id::LogId;
use crate::common::version::Version;
use crate::driver::context::NodeContext;
use crate::driver::messages::TakenSnapshot;
use crate::results::event::EventKind;
use crate::runtime::ByteReader;
use crate::storage::SnapshotMeta;

/// Tracks the checkpoints of a database, and the transfers that read it.
#[derive(Default)]
pub(super) struct Database {
    /// The position of the newest file if it is a checkpoint, or `None` if it is a copy.
    newest_checkpoint: Option<LogId>,
    /// The number of checkpoints that must follow before the store deletes the last copy. They are
    /// taken early, because a copy needs as much disk space as the database.
    checkpoints_due: u8,
    /// The captured states that are being sent, by the Raft ids of their receivers.
    transfers: BTreeMap<u64, LiveTransfer>,
}

/// A captured state of the database that is sent to one follower, in one or more attempts.
struct LiveTransfer {
    meta: SnapshotMeta,
    state: LiveState,
    /// Whether the next attempt has yet to begin.
    is_paused: bool,
    /// The bytes that the database had delivered at the end of the last attempt with progress.
    delivered_bytes: u64,
    /// The time at which the state is dropped, unless another attempt makes progress.
    expires_at: Instant,
}

impl Database {
    /// Returns the source for a node that starts at a checkpoint.
    pub(super) fn at_checkpoint(at: LogId) -> Self {
        // The file before this checkpoint may be a copy.
        Self { newest_checkpoint: Some(at), checkpoints_due: 1, ..Self::default() }
    }

    /// Lets the core remove old entries. The log stays much longer than with snapshot files,
    /// because a follower that needs a removed entry must receive the whole database.
    pub(super) fn compact_log(
        node: &mut NodeContext,
        TakenSnapshot { meta, oldest, .. }: TakenSnapshot,
    ) {
        node.core.handle_checkpoint_taken(meta, oldest.index, node.env.config.max_log_bytes);
    }

    pub(super) fn checkpoint_stored(&mut self, at: LogId) {
        self.newest_checkpoint = Some(at);
        self.checkpoints_due = self.checkpoints_due.saturating_sub(1);
    }

    pub(super) fn copy_stored(&mut self) {
        // The store keeps two files.
        (self.newest_checkpoint, self.checkpoints_due) = (None, 2);
    }

    /// Keeps a captured state for the follower `to`. [`resume`](Self::resume) begins to send it.
    pub(super) fn add_transfer(
        &mut self,
        node: &NodeContext,
        to: u64,
        meta: SnapshotMeta,
        state: ByteReader,
    ) {
        let state = LiveState::new(state, node.shared.limits.clone());
        let expires_at = node.now + RESUME_TIMEOUT;
        let transfer =
            LiveTransfer { meta, state, is_paused: true, delivered_bytes: 0, expires_at };
        self.transfers.insert(to, transfer);
    }

    /// Returns what the next attempt sends to `to`, or `None` if it needs a newly captured state.
    pub(super) fn resume(
        &mut self,
        node: &mut NodeContext,
        to: u64,
    ) -> Option<(SnapshotMeta, TransferBody)> {
        let Some(transfer) = self.transfers.get_mut(&to).filter(|it| it.is_paused) else {
            // A captured state has only one read position, so two attempts cannot share it.
            self.cancel_transfer(to);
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
    pub(super) fn attempt_ended(&mut self, node: &mut NodeContext, to: u64, arrived: bool) {
        let Some(mut transfer) = self.transfers.remove(&to) else { return };
        if transfer.state.written() > transfer.delivered_bytes {
            transfer.delivered_bytes = transfer.state.written();
            transfer.expires_at = node.now + RESUME_TIMEOUT;
        }
        if !arrived && !transfer.state.cannot_resume() && node.now < transfer.expires_at {
            transfer.is_paused = true;
            node.core.keep_log_for(to, transfer.meta.log_id.index);
            self.transfers.insert(to, transfer);
        }
    }

    /// Drops the captured states that can no longer help their followers. Each of them keeps the
    /// database from reusing space, so its files would grow without a limit.
    pub(super) fn expire_transfers(&mut self, node: &mut NodeContext) {
        self.transfers.retain(|&to, transfer| {
            let at = transfer.meta.log_id;
            let is_log_compacted = at.index < node.core.base().index;
            if is_log_compacted {
                let reason = format!(
                    "the transfer of the state at {at} is too slow: the commands since then \
                     exceed Config::max_log_bytes, or a million entries"
                );
                node.shared.record(EventKind::SnapshotFailed { reason });
            }
            let is_needed = node.core.progress(to).is_some_and(|(matched, ..)| matched < at.index);
            let is_unused = transfer.is_paused && (node.now >= transfer.expires_at || !is_needed);
            if is_unused {
                node.core.release_log(to);
            }
            !is_log_compacted && !is_unused
        });
    }

    pub(super) fn cancel_transfer(&mut self, to: u64) {
        self.transfers.remove(&to);
    }

    pub(super) fn cancel_transfers(&mut self) {
        self.transfers.clear();
    }

    /// Returns the Raft ids of the followers for which a state is captured.
    pub(super) fn receivers(&self) -> impl Iterator<Item = u64> {
        self.transfers.keys().copied()
    }

    /// Returns whether the newest snapshot of the core is a checkpoint. The core may already have
    /// installed a snapshot of the leader, which the state machine has not restored yet.
    pub(super) fn is_at_checkpoint(&self, node: &NodeContext) -> bool {
        node.core.snapshot().is_some_and(|newest| self.newest_checkpoint == Some(newest.log_id))
    }

    /// Returns whether a checkpoint should be taken earlier than the schedule says.
    pub(super) fn need(&self, node: &NodeContext) -> SnapshotNeed {
        // A checkpoint is cheap, so it does not wait for `min_snapshot_interval`. Large commands
        // could fill the disk in that time.
        let max_bytes = node.env.config.snapshot_after_bytes;
        let is_log_long = self.is_at_checkpoint(node)
            && max_bytes > 0
            && node.core.bytes_since_snapshot() >= max_bytes;
        if is_log_long && takes_checkpoints(node) {
            SnapshotNeed::Requested
        } else if self.checkpoints_due > 0 && takes_checkpoints(node) {
            SnapshotNeed::Due
        } else {
            SnapshotNeed::Scheduled
        }
    }

    /// Returns the size of the log up to which the next file waits for a transfer, or `None` if the
    /// transfer reads no file.
    pub(super) fn max_log_during_transfer(&self, node: &NodeContext) -> Option<u64> {
        let config = &node.env.config;
        match self.newest_checkpoint {
            _ if self.is_at_checkpoint(node) => None,
            Some(_) => Some(config.max_trailing_bytes),
            // Two cheap checkpoints would delete the copy while a follower is reading it.
            None => Some(config.max_trailing_bytes.max(config.max_log_bytes)),
        }
    }
}

/// Returns whether automatic snapshots are enabled, and the active version permits checkpoints.
/// Before that version, each early snapshot would write the whole database.
fn takes_checkpoints(NodeContext { core, env, .. }: &NodeContext) -> bool {
    env.config.snapshot_after_entries > 0
        && core.membership_at(core.applied().index).version().kontiki >= Version::CHECKPOINTS
}

/// The time for which an interrupted transfer can continue.
const RESUME_TIMEOUT: Duration = Duration::from_secs(300);
