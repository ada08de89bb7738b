//! The gauges that a node has for each other member.
//!
//! The crate `metrics` cannot remove a gauge. A gauge without a current value is therefore set to
//! NaN once, and is then left alone, so that an exporter can drop it as idle.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use metrics::{Label, gauge};

use crate::common::id::NodeId;
use crate::membership::Member;
use crate::results::status::Status;
use crate::results::status::names::IS_SILENT;
use crate::transport::PeerStats;

#[derive(Default)]
pub(super) struct PeerGauges {
    /// The gauges that have a value.
    values: Values,
    /// The last round trip to each member, and the time at which it has changed.
    round_trips: BTreeMap<NodeId, (Duration, Instant)>,
}

/// Values by the name of their gauge and the label of the peer.
type Values = BTreeMap<(&'static str, String), f64>;

impl PeerGauges {
    /// Returns the current values. `is_in_contact` states whether a member has sent a message
    /// recently.
    pub(super) fn measure(
        &mut self,
        now: Instant,
        status: &Status,
        connections: &[PeerStats],
        is_in_contact: &dyn Fn(NodeId) -> bool,
    ) -> Values {
        let (mut values, before) = (Values::new(), std::mem::take(&mut self.round_trips));
        let others = status.membership.members().filter(|member| member.id != status.id);
        for member in others.filter(|_| status.removed.is_none()) {
            let is_silent = status.silent.contains(&member.id);
            // It announces its name and its version together, and its label changes then.
            if member.name.is_empty() && member.version.is_unknown() && !is_silent {
                continue;
            }
            let peer = label(member.id, &member.name);
            values.insert((IS_SILENT, peer.clone()), f64::from(u8::from(is_silent)));
            let Some(time) = round_trip(member, connections) else { continue };
            let same = before.get(&member.id).filter(|(last, _)| *last == time);
            let changed_at = same.map_or(now, |(_, changed_at)| *changed_at);
            self.round_trips.insert(member.id, (time, changed_at));
            // A transport keeps its last measurement, also of a connection that is idle or lost.
            if !is_silent && (is_in_contact(member.id) || now < changed_at + MAX_AGE) {
                values.insert((ROUND_TRIP, peer), time.as_secs_f64() * 1_000.0);
            }
        }
        values
    }

    /// Sets these gauges, and ends all others. `labels` are those of this node.
    pub(super) fn publish(&mut self, values: Values, labels: &[Label]) {
        let before = std::mem::replace(&mut self.values, values);
        let ended = before.keys().filter(|key| !self.values.contains_key(key));
        for ((name, peer), value) in ended.map(|key| (key, &f64::NAN)).chain(&self.values) {
            let mut labels = labels.to_vec();
            labels.push(Label::new("peer", peer.clone()));
            gauge!(*name, labels).set(*value);
        }
    }
}

/// Returns the label of a server.
pub(super) fn label(id: NodeId, name: &str) -> String {
    if name.is_empty() { id.to_string() } else { name.to_owned() }
}

fn round_trip(member: &Member, connections: &[PeerStats]) -> Option<Duration> {
    // The transport may also have a connection to an earlier address.
    let all = connections.iter().filter(|peer| peer.id == Some(member.id));
    let measured = all.filter(|peer| peer.round_trip.is_some());
    measured.max_by_key(|peer| peer.address == member.address)?.round_trip
}

const ROUND_TRIP: &str = "raft.roundTrip";
/// The time for which a measurement counts without a message of the member. The transport for TCP
/// measures every second while it has messages to send.
const MAX_AGE: Duration = Duration::from_secs(8);
