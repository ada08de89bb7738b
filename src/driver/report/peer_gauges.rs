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
    round_trips: BTreeMap<NodeId, RoundTrip>,
}

struct RoundTrip {
    time: Duration,
    changed_at: Instant,
}

/// Values by the name of their gauge and the label of the peer.
type Values = BTreeMap<(&'static str, String), f64>;

impl PeerGauges {
    /// Returns the gauges for each other member: whether it is silent, and its round-trip time in
    /// milliseconds. `is_in_contact` states whether a member has sent a message recently.
    pub(super) fn measure(
        &mut self,
        now: Instant,
        status: &Status,
        connections: &[PeerStats],
        is_in_contact: &dyn Fn(NodeId) -> bool,
    ) -> Values {
        let mut values = Values::new();
        let previous_round_trips = std::mem::take(&mut self.round_trips);
        if status.removed.is_some() {
            return values;
        }

        for member in status.membership.members().filter(|member| member.id != status.id) {
            // The label of a gauge depends on the member's name. Skip a responding member until it
            // has announced itself, so that its gauges do not change their label.
            let is_silent = status.silent.contains(&member.id);
            let is_unannounced = member.name.is_empty() && member.version.is_unknown();
            if is_unannounced && !is_silent {
                continue;
            }
            let peer = label(member.id, &member.name);
            values.insert((IS_SILENT, peer.clone()), f64::from(is_silent));

            // Track when the round-trip time has last changed.
            let Some(rtt) = round_trip(member, connections) else { continue };
            let changed_at = match previous_round_trips.get(&member.id) {
                Some(previous) if previous.time == rtt => previous.changed_at,
                _ => now,
            };
            self.round_trips.insert(member.id, RoundTrip { time: rtt, changed_at });

            // Omit a stale value: a transport keeps the last measurement of a connection that is
            // idle or lost.
            if !is_silent && (is_in_contact(member.id) || now < changed_at + MAX_AGE) {
                values.insert((ROUND_TRIP, peer), rtt.as_secs_f64() * 1_000.0);
            }
        }
        values
    }

    /// Sets these gauges, and ends all others. `labels` are those of this node.
    pub(super) fn publish(&mut self, values: Values, labels: &[Label]) {
        let previous = std::mem::replace(&mut self.values, values);
        let ended = previous.keys().filter(|key| !self.values.contains_key(key));
        for (name, peer) in ended {
            set_gauge(name, labels, peer, f64::NAN);
        }
        for ((name, peer), value) in &self.values {
            set_gauge(name, labels, peer, *value);
        }
    }
}

/// Returns the label of a server.
pub(super) fn label(id: NodeId, name: &str) -> String {
    if name.is_empty() { id.to_string() } else { name.to_owned() }
}

fn set_gauge(name: &'static str, node_labels: &[Label], peer: &str, value: f64) {
    let mut labels = node_labels.to_vec();
    labels.push(Label::new("peer", peer.to_owned()));
    gauge!(name, labels).set(value);
}

fn round_trip(member: &Member, connections: &[PeerStats]) -> Option<Duration> {
    // The transport may also have a connection to an earlier address. Prefer the current one.
    let to_member = connections.iter().filter(|peer| peer.id == Some(member.id));
    let measured = to_member.filter(|peer| peer.round_trip.is_some());
    measured.max_by_key(|peer| peer.address == member.address)?.round_trip
}

const ROUND_TRIP: &str = "raft.roundTrip";
/// The time for which a measurement counts without a message of the member. The transport for TCP
/// measures every second while it has messages to send.
const MAX_AGE: Duration = Duration::from_secs(8);
