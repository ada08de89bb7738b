//! Metrics for the recorder that the application has installed with the crate `metrics`.
//!
//! A metric that hashicorp/raft has, too, has the same name and meaning. Durations are in
//! milliseconds. Each metric has the labels `node` and `group`, because an application may run
//! several nodes. All groups of a `Host` share the label `all`, and have no gauges: an exporter
//! needs about a megabyte for the durations of one group.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::{Label, counter, gauge, histogram};

use super::peer_gauges::{PeerGauges, label};
use crate::common::id::NodeId;
use crate::core::Core;
use crate::driver::env::Env;
use crate::driver::shared::SharedNode;
use crate::results::status::names::IS_READY;
use crate::results::status::{Counters, RaftRole, Status};
use crate::transport::Transport;

type Labels = Arc<[Label]>;

pub(crate) struct Metrics {
    labels: Labels,
    /// Whether the other groups of a `Host` have the same labels.
    has_shared_labels: bool,
    pub(crate) commit_time: Timer,
    /// The time for which the oldest of the commands in a proposal has waited.
    pub(crate) queue_time: Timer,
    pub(crate) write_time: Timer,
    /// The role at the end of the last turn.
    role: RaftRole,
    /// The counters that were published last.
    counters: Counters,
    peers: PeerGauges,
    peers_published: Option<Instant>,
}

/// Records the durations of an operation.
pub(crate) struct Timer {
    name: &'static str,
    labels: Labels,
}

impl Timer {
    /// Creates a timer for the calls of the state machine.
    pub(crate) fn for_apply(env: &Env) -> Self {
        Self { name: "raft.fsm.applyBatch", labels: labels(env) }
    }

    /// Creates a timer for the calls that capture the state.
    pub(crate) fn for_capture(env: &Env) -> Self {
        Self { name: "raft.fsm.snapshot", labels: labels(env) }
    }

    pub(crate) fn record(&self, duration: Duration) {
        self.record_many(duration, 1);
    }

    pub(crate) fn record_many(&self, duration: Duration, count: u64) {
        // An exporter may remove a histogram that was not used for a while, so it is not stored.
        let histogram = histogram!(self.name, Arc::clone(&self.labels));
        histogram.record_many(duration.as_secs_f64() * 1_000.0, count as usize);
    }
}

impl Metrics {
    pub(crate) fn new(env: &Env) -> Self {
        let labels = labels(env);
        Self {
            commit_time: Timer { name: "raft.commitTime", labels: Arc::clone(&labels) },
            queue_time: Timer { name: "raft.queueTime", labels: Arc::clone(&labels) },
            write_time: Timer { name: "raft.log.write", labels: Arc::clone(&labels) },
            labels,
            has_shared_labels: env.server.is_group(),
            role: RaftRole::Follower,
            counters: Counters::default(),
            peers: PeerGauges::default(),
            peers_published: None,
        }
    }

    /// Counts changes of the role.
    pub(crate) fn turn_ended(&mut self, core: &Core) {
        let role = core.role();
        if role == self.role {
            return;
        }
        self.role = role;

        let name = match role {
            // `Counters::elections` counts each attempt, also without a change of the role.
            RaftRole::Candidate => return,
            RaftRole::Follower => FOLLOWER,
            RaftRole::Leader => LEADER,
        };
        counter!(name, Arc::clone(&self.labels)).increment(1);
    }

    /// Exports the status of the node as metrics. Call this once per tick.
    pub(crate) fn publish(
        &mut self,
        now: Instant,
        shared: &SharedNode,
        transport: &dyn Transport,
        is_in_contact: &dyn Fn(NodeId) -> bool,
    ) {
        self.publish_counters(shared);

        // The Raft groups of a `Host` share their labels, so their gauges would overwrite each
        // other.
        if self.has_shared_labels {
            return;
        }

        // The gauges of peers are expensive to collect, so they are updated less often.
        if self.peers_published.is_none_or(|last| now >= last + PEERS_INTERVAL) {
            self.peers_published = Some(now);
            let status = shared.status.with_status(Status::clone);
            let connections = transport.stats().peers;
            let values = self.peers.measure(now, &status, &connections, is_in_contact);
            self.peers.publish(values, &self.labels);
        }

        for (name, value) in shared.status.with_status(Status::gauges) {
            gauge!(name, Arc::clone(&self.labels)).set(value);
        }

        // Export the counters of role changes from 0 on. If one first appeared with the value 1,
        // monitoring would see no increase, and miss the first election.
        for name in [FOLLOWER, LEADER] {
            counter!(name, Arc::clone(&self.labels)).increment(0);
        }
    }

    /// Adds to each counter what the node has counted since the last call.
    fn publish_counters(&mut self, shared: &SharedNode) {
        let current = shared.status.with_status(|status| status.counters);
        let previous = std::mem::replace(&mut self.counters, current);
        if self.has_shared_labels && current == previous {
            return;
        }

        for ((name, new), (_, old)) in current.named().into_iter().zip(previous.named()) {
            counter!(name, Arc::clone(&self.labels)).increment(new.saturating_sub(old));
        }
    }
}

impl Drop for Metrics {
    /// Reports that the node has stopped, for any reason.
    fn drop(&mut self) {
        if self.has_shared_labels {
            return;
        }
        let publish = || {
            gauge!(IS_READY, Arc::clone(&self.labels)).set(0.0);
            self.peers.publish(BTreeMap::new(), &self.labels);
        };
        // A second panic would end the process.
        let _ = catch_unwind(AssertUnwindSafe(publish));
    }
}

fn labels(env: &Env) -> Labels {
    let (node, group) = match env.server.host() {
        Some(host) => (host.name().to_owned(), "all".to_owned()),
        None => (label(env.id, &env.config.name), env.group.to_string()),
    };
    Arc::new([Label::new("node", node), Label::new("group", group)])
}

/// Counts the elections that this server has won.
const LEADER: &str = "raft.state.leader";
/// Counts the changes to the role of a follower.
const FOLLOWER: &str = "raft.state.follower";
/// The interval for the metrics of connections, which are expensive to collect.
const PEERS_INTERVAL: Duration = Duration::from_secs(1);
