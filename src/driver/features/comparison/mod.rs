//! Finds servers whose states differ, and heals them.
//!
//! `schedule.rs` decides when this server begins a comparison. The task of the state machine
//! computes the fingerprint (`fingerprints.rs`), and keeps the [`ComparisonRecord`], which has the
//! findings. This file appends the server's report, and `publish.rs` shows the findings.
//!
//! An outvoted server serves nobody, but stays a normal member for Raft. It keeps its state in a
//! file (`outvoted_state.rs`), and requests the state of the leader (`healing.rs`). The leader
//! offers its state only if a quorum has confirmed it (`offers.rs`).
//!
//! Its other parts:
//!
//! - `src/driver/comparison_record.rs` derives the findings from the entries of the log.
//! - `src/typed/fingerprint.rs` encodes a typed state for its fingerprint.
//! - `src/driver/shared/fence.rs` lets the handles of an outvoted server reject their calls.

use std::time::{Duration, Instant};

use bytes::Bytes;

mod fingerprints;
mod healing;
pub(super) mod offers;
mod outvoted_state;
mod publish;
mod schedule;

use self::healing::Healing;
use self::offers::Offers;
use self::publish::Published;
use self::schedule::Schedule;
use crate::common::id::{NodeId, RaftId};
use crate::common::version::Version;
use crate::driver::commands::caller::{Presence, ProposeCaller};
use crate::driver::comparison_record::{ComparisonRecord, Plan, Report};
use crate::driver::context::NodeContext;
use crate::driver::features::events::ComparisonEvent;
use crate::driver::internal_entry::InternalEntry;
use crate::driver::responder::Responder;
use crate::storage::EntryKind;
use crate::transport::probe::HealingMessage;

pub(crate) struct Comparisons {
    /// Whether the state machine has fingerprints.
    takes_part: bool,
    /// A copy of the record in the task of the state machine.
    record: ComparisonRecord,
    schedule: Schedule,
    /// The comparison for which this server has last begun a report, or 0 if that is discarded.
    began_at: u64,
    /// The report of this server until the log has it, and the time of its next proposal.
    own_report: Option<(Report, Instant)>,
    published: Published,
    pub(crate) healing: Healing,
    offers: Offers,
    /// Whether this leader has got a request for its state, which no quorum has confirmed.
    has_refused_healing: bool,
}

impl Comparisons {
    /// `has_stored_state` is `false` for a founder that has never run, which has compared its state
    /// before forming.
    pub(crate) fn new(
        node: &NodeContext,
        record: ComparisonRecord,
        takes_part: bool,
        has_stored_state: bool,
    ) -> Self {
        let mut comparisons = Self {
            takes_part,
            schedule: Schedule::new(node.now, has_stored_state, record.cost),
            began_at: 0,
            own_report: None,
            published: Published::default(),
            healing: Healing::new(node, record.fenced_since()),
            offers: Offers::default(),
            has_refused_healing: false,
            record,
        };
        comparisons.published.show(node, &comparisons.record);
        comparisons
    }

    /// Records whether entries have changed the state since the last comparison.
    pub(crate) fn applied(&mut self, node: &NodeContext, has_changed: bool) {
        self.schedule.set_changed(node.now, has_changed);
    }

    /// Records that the state machine has loaded the state of another server.
    pub(crate) fn restored(&mut self, node: &NodeContext) {
        self.schedule.request(node.now);
        self.healing.end_pause(node);
    }

    /// Handles a result of the state machine's task.
    pub(crate) fn handle_event(&mut self, node: &NodeContext, event: ComparisonEvent) {
        match event {
            ComparisonEvent::Began(at) => {
                self.began_at = at;
                self.schedule.began();
                self.published.took_part(at);
            }
            ComparisonEvent::Computed(report) => {
                self.schedule.computed(node.now, report.cost);
                self.keep_report(report, node.now);
            }
            ComparisonEvent::Recorded(record) => {
                self.record = *record;
                // A restored backup discards all comparisons, so the report would never count.
                if self.record.at < self.began_at {
                    self.began_at = 0;
                    self.own_report = None;
                }
                self.schedule.recorded(node.now, self.record.cost);
                self.published.is_outdated = true;
                self.publish(node);
            }
            ComparisonEvent::Skipped(report) => {
                if self.takes_part {
                    self.schedule.request(node.now);
                }
                self.began_at = report.at;
                self.keep_report(report, node.now);
            }
            ComparisonEvent::StateKept => self.healing.state_kept(),
        }
    }

    /// Shows the findings, and continues a healing. Returns whether a snapshot is needed, so that
    /// this server knows of its fence as soon as it starts again. `must_apply` forbids a pause of
    /// the state machine.
    pub(crate) fn tick(&mut self, node: &mut NodeContext, must_apply: bool) -> bool {
        self.publish(node);
        self.healing.tick(node, self.record.fenced_since(), must_apply)
    }

    /// Returns the report of this server, or a new comparison, if either is due. `may_begin` says
    /// whether the cluster has room for a comparison.
    pub(crate) fn take_proposal(
        &mut self,
        node: &NodeContext,
        may_begin: bool,
        sleeps_soon: bool,
    ) -> Option<(Bytes, ProposeCaller)> {
        node.core.leader()?;
        let entry = match self.take_report(node) {
            Some(report) => InternalEntry::ReportState { report },
            None if may_begin && self.is_due(node, sleeps_soon) => {
                self.schedule.proposed(node.now + node.env.config.request_timeout);
                let plan = Plan::new(node.core.membership(), node.env.runtime.wall_clock());
                InternalEntry::CompareStates { plan: plan.directly_after(&self.record) }
            }
            None => return None,
        };
        Some((entry.encode(), internal_caller(node)?))
    }

    /// Handles a request for the state of this leader, or the offer of the leader. Returns the
    /// position after which the sender needs a state now.
    pub(crate) fn handle_message(
        &mut self,
        node: &mut NodeContext,
        from: NodeId,
        message: &HealingMessage,
        must_apply: bool,
    ) -> Option<u64> {
        match *message {
            HealingMessage::Offer => {
                self.healing.handle_offer(node, from, must_apply);
                None
            }
            HealingMessage::Request { paused_at } => {
                // A server that does not know of its removal must not get the state.
                node.core.membership().member(from)?;

                let can_heal = node.core.can_serve() && self.record.can_heal(from.to_raft());
                self.has_refused_healing |= !can_heal
                    && self.is_outvoted(from)
                    && self.record.has_report(node.core.raft_id());
                if !can_heal || !self.offers.may_offer(from.to_raft(), node.now) {
                    return None;
                }
                node.send_probe(from, HealingMessage::Offer);
                paused_at.filter(|_| self.offers.may_send(from.to_raft(), node.now))
            }
        }
    }

    /// Records the end of a snapshot transfer, which may have been meant to heal `peer`.
    pub(crate) fn snapshot_sent(&mut self, node: &NodeContext, peer: RaftId, arrived: bool) {
        self.offers.retain(|id| self.record.outvoted_since(id).is_some());
        if self.record.outvoted_since(peer).is_some() {
            self.offers.transfer_ended(node, peer, arrived);
        }
    }

    /// Returns the voter that should replace this leader, because a quorum has outvoted it, or
    /// because it cannot heal another member.
    pub(crate) fn take_successor(&mut self, node: &NodeContext) -> Option<NodeId> {
        let has_refused = std::mem::take(&mut self.has_refused_healing);
        let is_outvoted = self.is_outvoted(node.env.id);
        if !node.core.can_serve() || !(is_outvoted || has_refused) {
            return None;
        }

        let successor = node.core.successor(|voter| match is_outvoted {
            true => !self.is_outvoted(voter.id),
            false => self.record.is_confirmed(voter.id.to_raft()),
        })?;
        // A transfer pauses the commands of all servers until its target has the whole log.
        let has_log = node.core.progress(successor.to_raft())?.matched >= node.core.commit();
        (has_log && self.schedule.may_hand_over(node)).then_some(successor)
    }

    /// Returns whether a member should not get the leadership for its priority.
    pub(crate) fn has_outvoted_member(&self, node: &NodeContext) -> bool {
        node.core.membership().members().any(|member| self.is_outvoted(member.id))
    }

    /// Returns whether a comparison or a healing is in progress, or must precede a sleep.
    pub(crate) fn is_busy(&self, node: &NodeContext) -> bool {
        self.own_report.is_some()
            || self.schedule.is_computing()
            || self.published.is_outdated
            || self.record.fenced_since().is_some()
            || self.is_due(node, true)
    }

    /// Returns the time until a sleeping node must begin a comparison that was too costly before.
    pub(crate) fn time_to_next(&self, node: &NodeContext) -> Option<Duration> {
        Some(self.next_at(node, true)?.saturating_duration_since(node.now))
    }

    fn keep_report(&mut self, report: Report, now: Instant) {
        if report.at == self.began_at {
            self.own_report = Some((report, now));
        }
    }

    /// Returns the report of this server if it must be proposed, for the first time or again.
    fn take_report(&mut self, node: &NodeContext) -> Option<Report> {
        let record = &self.record;
        self.own_report.take_if(|(report, _)| {
            let is_recorded = report.at == record.at && record.has_report(report.server);
            is_recorded || report.at < record.at || node.shared.check_member().is_err()
        });

        let (report, due_at) = self.own_report.as_mut()?;
        if node.now < *due_at {
            return None;
        }
        *due_at = node.now + node.env.config.request_timeout;
        Some(*report)
    }

    fn publish(&mut self, node: &NodeContext) {
        // Without a quorum that agrees, a missing report may still change the findings.
        let is_final = self.record.is_decided() || self.schedule.has_waited(node);
        self.published.update(node, &self.record, is_final);
    }

    fn is_due(&self, node: &NodeContext, sleeps_soon: bool) -> bool {
        self.next_at(node, sleeps_soon).is_some_and(|due_at| due_at <= node.now)
    }

    /// Returns when this server begins the next comparison, if it has a reason for one.
    fn next_at(&self, node: &NodeContext, sleeps_soon: bool) -> Option<Instant> {
        if !self.takes_part || self.own_report.is_some() {
            return None;
        }

        // Earlier releases would ignore the entries, and could not read the record in a snapshot.
        let membership = node.core.membership();
        let is_active = membership.version().kontiki >= Version::EXACT_VALUES;
        // A server that was recovered alone needs a comparison to end its finding.
        let has_others = membership.members().nth(1).is_some() || self.is_outvoted(node.env.id);
        let is_current = node.shared.with_state(|state| {
            state.has_joined && !state.is_catching_up && state.removed.is_none()
        });
        if !is_active || !has_others || !is_current || self.healing.is_paused() {
            return None;
        }

        let awaits_report = self.record.plan.members().any(|member| {
            let is_other = member != node.core.raft_id();
            is_other && !self.record.has_report(member) && node.core.responds(member)
        });
        self.schedule.next_at(node.core.is_leader(), awaits_report, sleeps_soon)
    }

    fn is_outvoted(&self, id: NodeId) -> bool {
        self.record.outvoted_since(id.to_raft()).is_some()
    }
}

/// Returns the caller of an entry whose result nobody awaits.
fn internal_caller(node: &NodeContext) -> Option<ProposeCaller> {
    Some(ProposeCaller {
        responder: Responder::None,
        deadline: Some(node.now + node.env.config.request_timeout),
        // Each proposal needs a permit for its pending bytes. This small entry counts as none.
        permit: node.shared.budget.take(0).ok()?,
        kind: EntryKind::System,
        may_take_long: false,
        continues_atomic_batch: false,
        has_entry_index: false,
        follows_unknown: false,
        presence: Presence::default(),
    })
}
