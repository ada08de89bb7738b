//! What this server knows about the machines of its peers. All groups share it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use futures::future::WeakShared;
use kontiki::NodeId;
use kontiki::runtime::BoxFuture;
use kontiki::transport::MachineState;

use crate::lock;
use crate::pieces::PieceLimit;

/// A machine is remembered while it has a connection or an outbox, so their limits apply.
#[derive(Default)]
pub(crate) struct Machines(Mutex<BTreeMap<NodeId, Weak<Machine>>>);

#[derive(Default)]
pub(crate) struct Machine {
    /// The number of reads from its connections. A part of a message is a sign of life, too.
    reads: AtomicUsize,
    /// Whether it has connected with the id of the cluster.
    is_identified: AtomicBool,
    /// The last round trips, which are measured about once per second.
    round_trips: Mutex<VecDeque<Duration>>,
    pub(crate) piece_limit: Mutex<PieceLimit>,
    pub(crate) test: Mutex<TestState>,
}

/// The state of the test in `vanished.rs`.
#[derive(Default)]
pub(crate) enum TestState {
    #[default]
    Idle,
    /// The test ends early if all its callers leave.
    Running(WeakShared<BoxFuture<'static, MachineState>>),
    /// The connection of the last test is still in the accept queue of the peer.
    Unaccepted,
    /// The last test has found no evidence, and its result holds until this time.
    Paused(Instant),
}

impl Machines {
    pub(crate) fn get(&self, id: NodeId) -> Option<Arc<Machine>> {
        lock(&self.0).get(&id)?.upgrade()
    }

    pub(crate) fn get_or_add(&self, id: NodeId) -> Arc<Machine> {
        let mut machines = lock(&self.0);
        if let Some(known) = machines.get(&id).and_then(Weak::upgrade) {
            return known;
        }

        machines.retain(|_, machine| machine.strong_count() > 0);
        let machine = Arc::default();
        machines.insert(id, Arc::downgrade(&machine));
        machine
    }

    pub(crate) fn is_identified(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(|machine| machine.is_identified.load(Ordering::Relaxed))
    }
}

impl Machine {
    pub(crate) fn identify(&self) {
        self.is_identified.store(true, Ordering::Relaxed);
    }

    pub(crate) fn count_read(&self) {
        self.reads.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn reads(&self) -> usize {
        self.reads.load(Ordering::Relaxed)
    }

    pub(crate) fn add_round_trip(&self, time: Duration) {
        let mut round_trips = lock(&self.round_trips);
        round_trips.truncate(MAX_ROUND_TRIPS - 1);
        round_trips.push_front(time);
    }

    /// Returns the second longest of the last round trips, or the only one. The longest may be a
    /// ping that has waited for the end of an outage, and would make all tests too slow.
    pub(crate) fn long_round_trip(&self) -> Option<Duration> {
        let mut round_trips = Vec::from(lock(&self.round_trips).clone());
        round_trips.sort_unstable();
        round_trips.get(round_trips.len().saturating_sub(2)).copied()
    }
}

const MAX_ROUND_TRIPS: usize = 16;
