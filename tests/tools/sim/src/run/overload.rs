//! Checks that an overload ends when its cause ends, although the clients continue.

use std::sync::Arc;
use std::time::Duration;

use super::Run;
use crate::checker::Invariant;
use crate::cluster::Cluster;
use crate::options::Options;
use crate::overload::{Interference, OpenLoop, Overload, Tally, Trigger};
use crate::plan::{Fault, Target};

impl Run {
    /// Makes the state machines of `group` slow, and overloads it with clients in an open loop.
    pub(super) fn overload(&mut self, group: Arc<Cluster>, fault: Overload) {
        let capacity = catch_up_capacity(&group.options).min(compaction_capacity(&group.options));
        if capacity <= u64::from(normal_writes(fault)) {
            return self.excuse(Invariant::Recovers, "the settings do not permit the normal load");
        }

        let election_timeout = group.options.election_timeout();
        group.checker.fault_began();
        group.apply_time.set(election_timeout / fault.capacity.max(1));
        self.set_max_descriptors(|_| usize::MAX);

        // Links, disks or limits of this run may permit less than the state machines. The cluster
        // must therefore first show that it can serve twice the normal load.
        let clients = OpenLoop::start(Arc::clone(&group), fault, 2 * normal_writes(fault));
        if self.observe_clients(&clients).is_normal() {
            match fault.trigger {
                Trigger::Outage => self.check_outage(&clients),
                Trigger::Spike(times) => self.check_spike(&clients, times),
            }
        } else {
            self.excuse(Invariant::Recovers, "the cluster fails at half of its capacity");
        }

        clients.stop();
        group.apply_time.set(Duration::ZERO);
        self.set_max_descriptors(|_| group.options.max_descriptors().unwrap_or(usize::MAX));
    }

    /// Offers a multiple of the capacity. Commands may be rejected, but their outcomes must be
    /// known, and reads must continue.
    fn check_spike(&mut self, clients: &OpenLoop, times: u32) {
        let OpenLoop { group, fault, .. } = clients;
        group.checker.sometimes("a spike exceeded the capacity");
        clients.set_writes(times * fault.capacity);
        let half = Duration::from_millis(fault.ms / 2);
        self.run_for(half);
        if let Some(interference) = fault.interference {
            self.interfere(group, interference, fault.ms / 2);
        }
        self.run_for(half);
        clients.set_writes(normal_writes(*fault));

        // A server that has missed half of the spike catches up with its spare capacity.
        let catching_up = 2 * half + group.options.max_connection_time();
        let allowance = if fault.interference.is_some() { catching_up } else { Duration::ZERO };
        let mut tallies = vec![clients.take_tally()];
        tallies.extend(self.check_recovery(clients, allowance));

        if fault.interference.is_none() {
            check_outcomes(clients, &tallies);
        }
    }

    /// Injects a fault into an overloaded group.
    fn interfere(&mut self, group: &Arc<Cluster>, interference: Interference, ms: u64) {
        let Some(leader) = group.leader() else { return };
        let follower = group.running_voters().into_iter().find(|&n| n != leader);
        group.checker.sometimes("an overload met another fault");

        let fault = match (interference, follower) {
            (Interference::IsolatedFollower, Some(n)) => {
                Fault::Isolate { target: Target::Server(n), ms }
            }
            (Interference::Transfer, Some(to)) if group.options.groups == 0 => {
                Fault::Transfer { via: leader, to }
            }
            _ => Fault::Pause { target: Target::Server(leader), ms },
        };
        self.fault(fault, self.now_ms());
    }

    /// Cuts all links under the normal load. The servers have descriptors for the calls that may
    /// wait without a leader, but not for all requests of a request timeout.
    fn check_outage(&mut self, clients: &OpenLoop) {
        let cluster = Arc::clone(&self.cluster);
        let options = &cluster.options;
        let max_calls = cluster.limits.max_leaderless_calls.max();
        let peer_connections = 2 * options.servers().count();
        self.set_max_descriptors(|n| {
            cluster.sim.open_files(n) + peer_connections + max_calls + SPARE_DESCRIPTORS
        });

        cluster.checker.fault_began();
        cluster.checker.sometimes("clients in an open loop met an outage");
        clients.set_writes(normal_writes(clients.fault));
        for from in options.servers() {
            for to in options.servers().filter(|&to| to != from) {
                cluster.cut(from, to);
            }
        }
        let duration = Duration::from_millis(clients.fault.ms);
        self.run_for(duration);

        // The leader of a pair continues with its witness, so the limit does not apply to it.
        let exempt = if options.witness { clients.group.leader() } else { None };
        let leaderless = options.servers().filter(|&n| Some(n) != exempt);
        let waiting = leaderless.map(|n| clients.waiting_calls(n)).max().unwrap_or(0);

        cluster.sim.heal();
        cluster.links.heal();
        clients.take_tally();
        self.check_recovery(clients, options.max_connection_time());

        // All calls of the first six election timeouts may wait until their deadline.
        let is_long = duration > 7 * options.election_timeout() + options.request_timeout();
        if is_long && waiting > max_calls {
            let what = format!("{waiting} calls waited without a leader, the limit is {max_calls}");
            report(clients, Invariant::Bounded, &what);
        }
    }

    /// Checks that the service becomes normal again. Returns the results up to then.
    fn check_recovery(&mut self, clients: &OpenLoop, reconnecting: Duration) -> Vec<Tally> {
        self.checks(Invariant::Recovers);
        let options = &clients.group.options;
        // Until the clients from the time of the fault have used up their retries, the load may
        // still exceed the capacity.
        let retrying = (clients.fault.retries + 1) * options.request_timeout();
        let settling = 4 * options.request_timeout();
        let restoring = Duration::from_millis(4 * options.snapshot_ms);
        let within = reconnecting + retrying + settling + restoring;
        let deadline = self.cluster.sim.elapsed() + within;

        let mut tallies = Vec::new();
        while !self.is_over() && !tallies.last().is_some_and(Tally::is_normal) {
            if self.cluster.sim.elapsed() >= deadline {
                let what = format!("no recovery within {within:?}: {:?}", tallies.last());
                report(clients, Invariant::Recovers, &what);
                break;
            }
            tallies.push(self.observe_clients(clients));
        }
        tallies
    }

    /// Returns the results of the next request timeout, in which each pending call must end.
    fn observe_clients(&mut self, clients: &OpenLoop) -> Tally {
        self.run_for(self.cluster.options.request_timeout());
        let tally = clients.take_tally();
        self.cluster.checker.note(|| format!("clients in an open loop: {tally:?}"));
        tally
    }

    fn set_max_descriptors(&self, max_of: impl Fn(u64) -> usize) {
        for n in self.cluster.options.servers() {
            self.cluster.sim.set_max_descriptors(n, max_of(n));
        }
    }
}

/// Checks that all outcomes during a spike were known, and that reads continued.
fn check_outcomes(clients: &OpenLoop, tallies: &[Tally]) {
    let Cluster { options, checker, .. } = &*clients.group;
    let unknown: u32 = tallies.iter().map(|tally| tally.unknown).sum();
    let failed_reads: u32 = tallies.iter().map(|tally| tally.failed_reads).sum();

    let lag = catch_up_capacity(options) < u64::from(clients.fault.capacity);
    let lag = lag.then_some("the spike exceeds what a lagging follower can get");
    let loss = !options.keeps_responses() || !options.keeps_messages();
    let loss = loss.then_some("a low limit drops responses or messages");
    // If the leader's own reads reach a low `max_pending_requests`, those of followers fail.
    let limit = options.has_low_request_limit().then_some("a low limit rejects reads");

    let judge = |invariant, failures: u32, excuse: Option<&'static str>, what: &str| match excuse {
        Some(reason) if failures > 0 => checker.excuse(invariant, reason),
        None if failures > 0 => report(clients, invariant, &format!("{failures} {what}")),
        _ => checker.checks(invariant),
    };
    judge(Invariant::OutcomeKnown, unknown, lag.or(loss), "outcomes are unknown");
    judge(Invariant::Available, failed_reads, lag.or(limit), "reads have failed");
}

/// Returns the new commands in an election timeout. If all of them are retried five times, they
/// exceed the capacity.
fn normal_writes(fault: Overload) -> u32 {
    fault.capacity / 4
}

/// Returns how many commands a lagging follower gets in an election timeout. The leader reads them
/// from its disk, so tiny appends and slow reads can make this less than the normal load.
fn catch_up_capacity(options: &Options) -> u64 {
    let command_bytes = (options.command_bytes as u64).max(MIN_COMMAND_BYTES);
    let per_read = (APPENDS_PER_READ * options.append_bytes / command_bytes).max(1);
    let reads = 1_000 * options.election_ms() / options.read_us.max(1);
    let sharing_followers = if options.limits.contains_key("max_fetches") { 2 } else { 1 };
    per_read.saturating_mul(reads) / sharing_followers
}

/// Returns how many commands a small volume takes in an election timeout, in the long run. Each one
/// needs twice its size, and keeps that space for two snapshots.
fn compaction_capacity(options: &Options) -> u64 {
    let Some(volume_bytes) = options.volume_bytes() else { return u64::MAX };
    let command_bytes = (options.command_bytes as u64).max(MIN_COMMAND_BYTES);
    volume_bytes / (4 * command_bytes) * options.election_ms() / options.snapshot_ms.max(1)
}

fn report(clients: &OpenLoop, invariant: Invariant, what: &str) {
    let OpenLoop { group, fault, .. } = clients;
    group.checker.violated(invariant, format!("{what}, after {fault:?}\n{}", group.describe()));
}

/// The descriptors for snapshots, new segments, unknown hosts, and calls that end promptly.
const SPARE_DESCRIPTORS: usize = 12;
/// The size of a command without padding, in its entry.
const MIN_COMMAND_BYTES: u64 = 64;
/// The appends that the leader reads at once for a lagging follower.
const APPENDS_PER_READ: u64 = 64;
