//! What users see of a node: its status, events and metrics. At the end of each turn, the event
//! loop lets `status.rs` compare the core with the last status. It writes the changes to
//! the shared status, which handles read without the event loop. `timings.rs` has durations for
//! `metrics.rs`, which `no_metrics.rs` replaces if the feature `metrics` is disabled.
//! `peer_gauges.rs` has the metrics about other members. `catch_up.rs` finds out when a restarted
//! server is ready, and `stalled.rs` when a state machine hangs.

mod catch_up;
#[cfg_attr(not(feature = "metrics"), path = "no_metrics.rs")]
pub(super) mod metrics;
#[cfg(feature = "metrics")]
mod peer_gauges;
mod removals;
pub(super) mod reporter;
mod stalled;
pub(super) mod status;
pub(super) mod timings;

use self::status::publish_status;
use self::timings::Timings;
use super::context::NodeContext;
use crate::common::id::NodeId;
use crate::common::tick::Tick;
use crate::membership::Member;
use crate::results::event::EventKind;
use crate::results::status::Progress;

impl NodeContext {
    /// Publishes the state of the core to the handles, and records its changes as events.
    pub(super) fn publish(&mut self) {
        let leader =
            self.core.leader().and_then(|id| self.network.peers.id(self.core.membership(), id));
        let malformed = std::mem::take(&mut self.core.output().malformed);
        let changed = publish_status(self, leader, malformed);
        self.reporter.report_leader(leader, &self.core, &self.shared);
        self.track_catch_up();

        // Disconnect removed members, and check whether this server is one of them.
        for id in changed.unwrap_or_default() {
            if self.core.membership().member(id).is_none() {
                self.network.transport().disconnect(self.env.group, id);
            }
            if id == self.env.id {
                self.shared.record_stored_removal();
            }
        }
    }

    /// Returns whether handles see the current membership. Until then, no response may
    /// depend on it: an operator who learns that a server was removed may delete that server.
    pub(super) fn is_membership_published(&self) -> bool {
        let published = self.shared.with_state(|node| node.membership.index());
        published == self.core.membership().index()
    }

    /// Publishes which members do not respond, and reports the changes. Called at every tick.
    pub(super) fn report_silence(&mut self) {
        for id in self.network.failed.drain(..) {
            self.core.observe().handle_attempt(id);
        }

        let is_removed = self.shared.check_member().is_err();
        let events = self.core.take_health_events(is_removed, self.witness_vote);
        let silent: Vec<NodeId> = self.core.health().silent().collect();
        let is_any_silent = !silent.is_empty();
        self.shared.show_quietly(|status| status.silent = silent);
        self.report_transport_errors(is_any_silent, !events.is_empty());

        // On a `Host`, the catalog reports a failed server once for all groups.
        if self.env.server.is_group() {
            return;
        }
        for event in events {
            if let EventKind::MemberSilent { id } = event
                && let Some(error) = self.network.errors().of(id)
            {
                let server = self.member_names(&[id]);
                tracing::warn!(parent: &self.shared.span, server, error, "the transport fails");
            }

            if let EventKind::MajorityLost { silent } = &event {
                let names = self.member_names(silent);
                self.shared.record_with(event, names);
            } else {
                self.shared.record(event);
            }
        }
    }

    /// Shows the errors of the transport that explain the silent members, or a missing leader.
    /// They are updated once per election timeout, and if the silent members have changed.
    fn report_transport_errors(&mut self, is_any_silent: bool, has_silence_changed: bool) {
        let ticks = self.core.now() - Tick::START;
        let timeout = self.env.ticks.election as u64;
        if !ticks.is_multiple_of(timeout) && !has_silence_changed {
            return;
        }

        self.network.expire_errors();
        let has_problem = is_any_silent || self.core.leader().is_none();
        let errors = if has_problem { self.network.errors() } else { Default::default() };
        let membership = self.core.membership();
        self.shared.show_quietly(|status| {
            status.transport_error = errors.describe(membership, &status.silent_without_cause());
        });
    }

    /// Publishes the progress of the members, the durations and the metrics. Called at every tick.
    pub(super) fn publish_progress(&mut self, progress: Vec<Progress>, timings: &Timings) {
        let is_confirmed = self.core.is_leader() && self.core.is_membership_confirmed();
        let health = self.core.health();
        self.shared.status.publish(|node, status| {
            if is_confirmed && !node.membership.is_joint() {
                node.confirmed_membership = node.membership.index();
            }

            let working = progress.iter().filter(|member| health.of(member.id.to_raft()).works());
            node.working_members.clear();
            node.working_members.extend(working.map(|member| member.id));

            status.progress = progress;
            timings.publish(&mut status.counters);
            false
        });

        let is_in_contact = |id: NodeId| health.is_heard(id.to_raft());
        self.metrics.publish(self.now, &self.shared, &**self.network.transport(), &is_in_contact);
    }

    /// Returns the display names of these members, separated by commas.
    fn member_names(&self, ids: &[NodeId]) -> String {
        let membership = self.core.membership();
        let members = ids.iter().filter_map(|id| membership.by_raft_id(id.to_raft()));
        members.map(Member::label).collect::<Vec<_>>().join(", ")
    }
}
