//! Replaces the state of this server after a quorum has outvoted it.
//!
//! 1. This server stops applying entries. They could panic on the corrupt state, and the leader's
//!    next snapshot must be ahead of it. The state machine's task writes the old state to a file.
//! 2. This server requests the state of the leader, whose offers extend the pause.
//! 3. The state machine loads that snapshot, and continues with the entries after it.
//!
//! Raft knows nothing of this, and the log stays as it is. So this server votes and acknowledges
//! entries all the time, whereas raft-rs would refuse appends during its `request_snapshot`.
//!
//! If a leader makes no offers, the server continues to apply entries. Its log then stays short,
//! and it learns if a later comparison ends its finding.

use std::time::Instant;

use crate::common::id::NodeId;
use crate::driver::context::NodeContext;
use crate::driver::features::events::FeatureTask;
use crate::driver::peers::inbound::ReceivePermit;
use crate::storage::SnapshotMeta;
use crate::transport::probe::HealingMessage;

#[derive(Default)]
pub(crate) struct Healing {
    step: Step,
    /// The time at which the state machine continues, unless the leader repeats its offer.
    paused_until: Option<Instant>,
    /// A stored snapshot whose entries are not durable in the log yet.
    received: Option<(SnapshotMeta, ReceivePermit)>,
}

#[derive(Default)]
enum Step {
    #[default]
    Idle,
    /// The state that the comparison at this position has outvoted must be written to a file.
    MustKeep(u64),
    Keeping,
    /// The next request is due at this time, or at once.
    Requesting(Option<Instant>),
}

impl Healing {
    /// `fenced_since` is the comparison that has outvoted the state with which this server starts.
    pub(super) fn new(node: &NodeContext, fenced_since: Option<u64>) -> Self {
        let mut healing = Self::default();
        if let Some(since) = fenced_since {
            healing.step = Step::MustKeep(since);
            healing.pause(node);
        }
        healing
    }

    /// Begins, continues or ends the healing. Returns whether it has just begun.
    pub(super) fn tick(
        &mut self,
        node: &mut NodeContext,
        fenced_since: Option<u64>,
        must_apply: bool,
    ) -> bool {
        let may_pause = fenced_since.is_some() && may_wait(node, must_apply);
        let cannot_request =
            matches!(self.step, Step::MustKeep(_) | Step::Keeping) || node.core.leader().is_none();
        if may_pause && self.is_paused() && cannot_request {
            self.pause(node);
        }
        let has_expired = self.paused_until.is_some_and(|until| until <= node.now);
        if self.is_paused() && (has_expired || !may_pause || node.core.is_leader()) {
            self.resume(node);
        }

        match (&self.step, fenced_since) {
            (Step::Keeping, _) => {}
            (_, None) => self.step = Step::Idle,
            // A restart replays old findings, which may have ended long ago.
            (Step::Idle, Some(since)) if !node.shared.with_state(|it| it.is_catching_up) => {
                self.step = Step::MustKeep(since);
                if may_pause && !node.core.is_leader() {
                    self.pause(node);
                }
                return true;
            }
            (Step::Requesting(due_at), _) if due_at.is_none_or(|at| at <= node.now) => {
                self.request(node);
            }
            _ => {}
        }
        false
    }

    /// Takes the task that writes the outvoted state to a file, if that is due.
    pub(crate) fn take_task(&mut self) -> Option<FeatureTask> {
        let Step::MustKeep(since) = self.step else { return None };
        self.step = Step::Keeping;
        Some(FeatureTask::KeepState(since))
    }

    pub(super) fn state_kept(&mut self) {
        self.step = Step::Requesting(None);
    }

    /// Pauses the state machine, or extends its pause.
    pub(super) fn handle_offer(&mut self, node: &mut NodeContext, from: NodeId, must_apply: bool) {
        let is_wanted = matches!(self.step, Step::Requesting(_)) && node.shared.fence.is_closed();
        if !is_wanted || !may_wait(node, must_apply) || node.core.leader() != Some(from.to_raft()) {
            return;
        }

        let was_paused = self.is_paused();
        self.pause(node);
        if !was_paused {
            self.request(node);
        }
    }

    /// Keeps a stored snapshot that Raft has not installed, if it can replace the outvoted state.
    pub(crate) fn handle_snapshot(
        &mut self,
        node: &NodeContext,
        meta: SnapshotMeta,
        permit: ReceivePermit,
    ) {
        // The permit excludes other snapshots, so the log must not need one to reach this one.
        let position = meta.log_id.index;
        if self.is_paused() && node.core.applying() < position && position <= node.core.commit() {
            self.received = Some((meta, permit));
        }
    }

    /// Lets the core continue from the received snapshot, if it can. The caller must then restore
    /// the snapshot, and keep the returned permit until then.
    pub(crate) fn take_snapshot(&mut self, node: &mut NodeContext) -> Option<ReceivePermit> {
        let (_, permit) = self.received.take_if(|(meta, _)| node.core.skip_to_snapshot(meta))?;
        Some(permit)
    }

    pub(super) fn end_pause(&mut self, node: &NodeContext) {
        self.paused_until = None;
        node.shared.fence.set_paused_at(None);
    }

    /// Returns whether the state machine must get no entries.
    pub(crate) fn is_paused(&self) -> bool {
        self.paused_until.is_some()
    }

    fn request(&mut self, node: &mut NodeContext) {
        let Some(leader) = node.core.leader().filter(|_| !node.core.is_leader()) else { return };
        self.step = Step::Requesting(Some(node.now + node.env.config.election_timeout));
        let paused_at = node.shared.fence.paused_at();
        node.send_probe_to(leader, HealingMessage::Request { paused_at });
    }

    fn pause(&mut self, node: &NodeContext) {
        if !self.is_paused() {
            node.shared.fence.set_paused_at(Some(node.core.applying()));
        }
        self.paused_until = Some(node.now + OFFER_TIMEOUTS * node.env.config.election_timeout);
    }

    /// Lets the state machine continue, unless a snapshot is arriving. The state would overtake it.
    fn resume(&mut self, node: &NodeContext) {
        if let Some(_permit) = node.shared.reception.permit.try_lock() {
            self.end_pause(node);
        }
    }
}

/// Returns whether entries may wait for a paused state machine, without filling the disk.
fn may_wait(node: &NodeContext, must_apply: bool) -> bool {
    !must_apply && node.core.unapplied_bytes() < node.env.config.max_log_bytes
}

/// The number of election timeouts for which an offer pauses the state machine.
const OFFER_TIMEOUTS: u32 = 4;
