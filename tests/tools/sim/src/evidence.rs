//! True and false evidence that the process of a server has ended.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use kontiki::runtime::Runtime as _;
use kontiki::transport::Inbox;

use crate::cluster::Cluster;
use crate::options::{Kind, Options};
use crate::plan::{Fault, Target, Timed};
use crate::random::{Stream, stream};
use crate::run::spawn;

/// The inbox that each machine has attached last.
#[derive(Default)]
pub(crate) struct Inboxes(Mutex<BTreeMap<u64, Weak<dyn Inbox>>>);

impl Inboxes {
    pub(crate) fn insert(&self, server: u64, inbox: &Arc<dyn Inbox>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(server, Arc::downgrade(inbox));
    }

    fn get(&self, server: u64) -> Option<Weak<dyn Inbox>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&server).cloned()
    }
}

impl Cluster {
    /// Lets the servers that reach `n` notice the end of its process, as connections would. In a
    /// third of the cases, the whole machine has failed, and they notice nothing.
    pub(crate) fn report_ended_process(&self, n: u64) {
        if self.options.fast_elections && !self.sim.process(0).random().is_multiple_of(3) {
            let reaches =
                |&other: &u64| !self.links.is_cut(n, other) && !self.links.is_cut(other, n);
            self.report_gone(n, self.options.servers().filter(reaches));
        }
    }

    /// Tells servers three times that `n` is gone, whether it is or not.
    pub(crate) fn report_gone(&self, n: u64, receivers: impl Iterator<Item = u64>) {
        let id = self.id(n);
        let max_delay = self.options.delay_us.max(1);
        for inbox in receivers.filter_map(|server| self.links.inboxes.get(server)) {
            let clock = self.sim.process(0);
            spawn(&self.sim.process(0), async move {
                for _ in 0..3 {
                    let delay = Duration::from_micros(clock.random() % max_delay);
                    clock.timer(clock.now() + delay).await;
                    if let Some(inbox) = inbox.upgrade() {
                        inbox.gone(id);
                    }
                }
            });
        }
    }
}

/// Draws false evidence for half of the runs with faults of the network.
pub(crate) fn draw(options: &Options) -> Vec<Timed> {
    let mut rng = stream(options.seed, Stream::Evidence);
    let is_possible = options.has(Kind::Message) || options.has(Kind::Partition);
    let max_count = 1 + options.faults_ms / options.fault_every_ms.max(1);
    let count = if is_possible && rng.bool() { rng.u64(1..=max_count) } else { 0 };

    let mut faults = Vec::new();
    for _ in 0..count {
        let about = match rng.u8(..4) {
            0 => Target::Server(rng.u64(options.servers())),
            _ => Target::Leader,
        };
        let servers = options.servers().filter(|_| rng.u8(..4) > 0).collect();
        let cuts = options.has(Kind::Partition) && rng.bool();
        let cut_ms = if cuts { rng.u64(..3 * options.election_ms()) } else { 0 };
        let fault = Fault::FalseEvidence { about, servers, cut_ms };
        faults.push(Timed { at_ms: rng.u64(..options.faults_ms.max(1)), fault });
    }
    faults
}

/// Draws a vanishing machine for half of the runs with crashes and partitions. In half of these, it
/// also had the name server.
pub(crate) fn draw_machine_losses(options: &Options) -> Vec<Timed> {
    let mut rng = stream(options.seed, Stream::MachineLosses);
    if !options.has(Kind::Crash) || !options.has(Kind::Partition) || rng.bool() {
        return Vec::new();
    }

    let at_ms = rng.u64(..options.faults_ms.max(1));
    let down_ms = rng.u64(1..6 * options.election_ms());
    let target = match rng.u8(..4) {
        0 => Target::Server(rng.u64(options.servers())),
        _ => Target::Leader,
    };

    let mut faults = vec![Timed { at_ms, fault: Fault::Vanish { target, down_ms } }];
    if rng.bool() {
        faults.push(Timed { at_ms, fault: Fault::LookupsFail { ms: 2 * down_ms } });
    }
    faults
}
