//! Deadlines in the state.

use std::sync::Arc;
use std::time::Duration;

use super::Plugin;
use crate::checker::Invariant;
use crate::run::Run;
use crate::trials::Trial;

pub(super) const PLUGIN: Plugin = Plugin {
    percent: 35,
    switch_on: |options, rng| {
        options.lease_every = rng.choice([4, 8, 100]).unwrap_or(8);
        options.batches = true;
    },
    is_on: |options| options.lease_every > 0,
    evidence: &["a lease expired"],
    check_after_healing: check_expiry_across_leaders,
    ..Plugin::PLAIN
};

/// Checks that a lease (a TTL in the state) expires in an idle cluster whose leader keeps changing.
///
/// Leases expire by a clock in the log, which the leader advances with periodic entries. Here, each
/// leader is replaced before one such period has passed.
fn check_expiry_across_leaders(run: &mut Run) {
    let cluster = Arc::clone(&run.cluster);
    let options = &cluster.options;
    // The clock stands still between two leaders. On slow links, that would be most of the time.
    let is_fast = options.is_fast() && options.delay_us <= 20_000;
    if !run.has_trial(Trial::ChangingLeaders) || options.groups > 0 || !is_fast {
        return;
    }

    // Begin one long lease in a cluster that has no others, and no clients.
    run.stop_clients();
    run.end_leases(&[Arc::clone(&cluster)]);
    let duration = Duration::from_millis(options.max_lease_ms);
    let voters = cluster.running_voters();
    cluster.checker.request_lease(duration);
    // `commits` writes a command, which should begin the requested lease.
    if voters.len() < 2 || !run.commits() || cluster.checker.longest_lease() != Some(duration) {
        return;
    }

    // Pass the leadership around. The deadline leaves a margin for the gaps between leaders.
    let deadline = cluster.sim.elapsed() + 3 * duration + 20 * options.election_timeout();
    for &to in voters.iter().cycle() {
        if cluster.sim.elapsed() >= deadline {
            break;
        }

        let operator = Arc::clone(&cluster);
        cluster.operate(async move { operator.transfer(to, operator.id(to)).await });
        if run.until(TRANSFER_INTERVAL, |run| run.cluster.checker.longest_lease().is_none()) {
            return cluster.checker.sometimes("a lease expired while the leader kept changing");
        }
    }

    let what = format!("a lease of {duration:?} does not expire while the leader keeps changing");
    run.violated(Invariant::Progress, &what);
}

/// The time between two transfers. The shortest interval is a second.
const TRANSFER_INTERVAL: Duration = Duration::from_millis(700);
