//! Shows the findings of comparisons in the status, the counters and the events.

use std::time::{Duration, UNIX_EPOCH};

use crate::driver::comparison_record::{ComparisonRecord, Finding};
use crate::driver::context::NodeContext;
use crate::membership::Membership;
use crate::results::comparison::Comparison;
use crate::results::event::EventKind;

#[derive(Default)]
pub(super) struct Published {
    /// Whether the record has changed since the status was updated.
    pub(super) is_outdated: bool,
    /// The index of the membership for which the status was updated.
    membership_index: u64,
    /// The comparison in which this process takes part, until it is counted.
    uncounted: Option<u64>,
    /// The same, until a difference in it is counted.
    without_difference: Option<u64>,
    /// The description of the difference in the last event, while it lasts.
    difference: Option<String>,
}

impl Published {
    pub(super) fn took_part(&mut self, at: u64) {
        self.uncounted = Some(at);
        self.without_difference = Some(at);
    }

    /// Publishes `record` if it has changed, and its findings are final.
    pub(super) fn update(&mut self, node: &NodeContext, record: &ComparisonRecord, is_final: bool) {
        let is_fenced = record.fenced_since().is_some();
        let (was_fenced, is_catching_up) =
            node.shared.with_state(|state| (state.has_diverged, state.is_catching_up));

        // The finding of a removed member ends with its membership.
        self.is_outdated |=
            record.at > 0 && self.membership_index != node.core.membership().index();
        let is_due = self.is_outdated && is_final && !is_catching_up;
        if !is_due && is_fenced == was_fenced {
            return;
        }

        self.count(node, record);
        let difference = self.show(node, record);
        // A restart replays old findings, which may have ended long ago.
        if is_due {
            self.is_outdated = false;
            self.report(node, record.at, difference);
        }
    }

    /// Updates the status. Returns the description of the difference, if there is one.
    pub(super) fn show(&mut self, node: &NodeContext, record: &ComparisonRecord) -> Option<String> {
        let membership = node.core.membership();
        self.membership_index = membership.index();

        let comparison = (record.at > 0).then(|| describe(record, membership));
        let difference = comparison.as_ref().and_then(|it| it.describe_difference(membership));
        self.is_outdated |= difference.is_some();
        node.shared.status.publish(|state, status| {
            state.has_diverged = record.fenced_since().is_some();
            status.comparison = comparison;
            true
        });
        difference
    }

    fn count(&mut self, node: &NodeContext, record: &ComparisonRecord) {
        let Some(own) = record.fingerprint(node.core.raft_id()) else { return };
        let fingerprints = record.plan.members().filter_map(|member| record.fingerprint(member));
        let is_compared = fingerprints.filter(|other| other.version == own.version).count() > 1;

        if is_compared && self.uncounted.take_if(|at| *at == record.at).is_some() {
            node.shared.count(|counters| counters.state_comparisons += 1);
        }
        if record.has_difference()
            && self.without_difference.take_if(|at| *at == record.at).is_some()
        {
            node.shared.count(|counters| counters.state_differences += 1);
        }
    }

    fn report(&mut self, node: &NodeContext, at: u64, difference: Option<String>) {
        if self.difference == difference {
            return;
        }
        match &difference {
            Some(details) => {
                node.shared.record_with(EventKind::StatesDiffer { at }, details.clone());
            }
            None => node.shared.record(EventKind::StatesAgree { at }),
        }
        self.difference = difference;
    }
}

fn describe(record: &ComparisonRecord, membership: &Membership) -> Comparison {
    let began = UNIX_EPOCH.checked_add(Duration::from_secs(record.plan.unix_seconds));
    let mut comparison = Comparison::new(record.at, began.unwrap_or(UNIX_EPOCH));

    for member in record.plan.members().filter_map(|id| membership.by_raft_id(id)) {
        let id = member.id;
        match record.fingerprint(id.to_raft()) {
            Some(fingerprint) => drop(comparison.fingerprints.insert(id, fingerprint.hash)),
            None => comparison.missing.push(id),
        }
        match record.finding(id.to_raft()) {
            Some(Finding::Disputed) => comparison.disputed.push(id),
            Some(Finding::Outvoted { .. }) => comparison.outvoted.push(id),
            None => {}
        }
    }
    comparison
}
