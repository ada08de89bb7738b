//! Progress during faults. A minority has a lasting fault, and the other servers must serve
//! requests under a stable leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fastrand::Rng;
use kontiki::{Change, MembershipError};

use super::Run;
use crate::checker::Invariant;
use crate::cluster::Cluster;
use crate::features::witness::is_changing;
use crate::options::{Kind, Options};
use crate::plan::{Fault, MessageKind, Target};
use crate::random::{Stream, stream};
use crate::trials::Trial;

impl Run {
    /// Gives a minority of the voters a lasting fault, and checks that the others serve requests.
    pub(super) fn disturb_minority(&mut self) {
        let options = self.cluster.options.clone();
        let mut rng = stream(options.seed, Stream::Minority);

        // Half of the runs have this trial.
        if rng.bool() {
            return;
        }
        if self.may_majority_be_slow() {
            return self.excuse(Invariant::Progress, "even a healthy majority may be too slow");
        }
        let voters = self.settled_voters();
        if voters.len() < 3 {
            return;
        }

        let minority = draw_minority(&voters, &mut rng);
        let faults: Vec<Fault> =
            minority.iter().flat_map(|&n| lasting_faults(&options, n, &mut rng)).collect();
        let description = format!("{faults:?}");
        let disturbed = Self::disturbed_servers(&minority, &faults);

        for fault in faults {
            self.fault(fault, self.now_ms());
        }
        self.cluster.checker.fault_began();
        self.cluster.checker.sometimes("a minority had a lasting fault");
        self.check_majority(voters.len() as u64, &disturbed, &description);
    }

    /// Returns whether the options of the run can make even a healthy majority slow.
    fn may_majority_be_slow(&self) -> bool {
        let options = &self.cluster.options;
        // If each command of a burst needs an append of its own, reordering causes many
        // retransmissions.
        let has_large_bursts =
            options.burst >= 20 && options.command_bytes as u64 > options.append_bytes;
        // With slow lookups of host names, the majority may not be connected yet.
        let has_slow_lookups = options.lookup_ms >= 1_000;
        options.is_overloaded || has_large_bursts || has_slow_lookups
    }

    /// Returns the `minority`, and the other end of each link that its `faults` break, because
    /// either end may be cut off from the leader.
    fn disturbed_servers(minority: &[u64], faults: &[Fault]) -> Vec<u64> {
        let other_ends = faults.iter().filter_map(|fault| match fault {
            Fault::Bridge { c: other, .. } | Fault::Flap { b: other, .. } => Some(*other),
            _ => None,
        });
        minority.iter().copied().chain(other_ends).collect()
    }

    /// Checks that the servers other than `disturbed` serve requests, with few elections.
    fn check_majority(&mut self, voters: u64, disturbed: &[u64], faults: &str) {
        let timeout = self.cluster.options.election_timeout();
        // A leader with a fault is replaced first.
        self.run_for(20 * timeout);

        let before = self.cluster.checker.newest_term();
        if !self.serves(disturbed) {
            let what = format!("the majority does not serve requests during {faults}");
            return self.violated(Invariant::Progress, &what);
        }

        self.run_for(20 * timeout);
        let terms = self.cluster.checker.newest_term() - before;
        // Each server tries once whether a preferred leader can win, which takes two terms.
        let attempts = if self.cluster.options.priorities { 2 * voters } else { 0 };
        if terms > MAX_TERMS + attempts {
            let what = format!("there were {terms} new terms during {faults}");
            self.violated(Invariant::Progress, &what);
        }
    }

    /// Kills a minority of the voters for the rest of the run, in half of the runs with crashes.
    ///
    /// If the run has membership changes, first removes another voter, and kills the minority as
    /// soon as that removal is reported.
    pub(super) fn keep_minority_down(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        let mut rng = stream(cluster.options.seed, Stream::Loop);
        if !cluster.options.has(Kind::Crash) || rng.bool() {
            return;
        }

        let mut voters = self.settled_voters();
        if cluster.options.has(Kind::Membership) && voters.len() >= 4 {
            let removed = voters.swap_remove(rng.usize(..voters.len()));
            rng.shuffle(&mut voters);
            let removing = Arc::clone(&cluster);
            cluster.operate(async move { removing.remove_and_fail(removed, voters).await });
            let is_done = |run: &Self| run.cluster.operators.load(Ordering::Relaxed) == 0;
            if !self.until(200 * cluster.options.election_timeout(), is_done) {
                self.violated(Invariant::Progress, "a voter cannot be removed");
            }
            return;
        }

        for n in draw_minority(&voters, &mut rng) {
            cluster.kill(n);
            cluster.checker.sometimes("a minority stayed down");
        }
    }

    /// Returns the voters when no change is in progress and all of them know the membership.
    /// Returns none if this run cannot be expected to survive the loss of a minority.
    fn settled_voters(&mut self) -> Vec<u64> {
        let options = &self.cluster.options;
        if options.has(Kind::BitFlip) || self.has_loss() {
            // "Fault model" in Guarantees: a corrupt or lost disk counts towards the minority, and
            // corruption may appear later.
            return Vec::new();
        }
        if !options.has(Kind::Membership) && !options.has(Kind::Wipe) {
            return (1..=options.voters).collect();
        }

        let within = 40 * options.election_timeout();
        let is_settled = self.has_trial(Trial::MinorityAfterChanges)
            && self.until(within, |run| run.cluster.has_settled_members());
        if is_settled { self.cluster.running_voters() } else { Vec::new() }
    }
}

impl Cluster {
    /// Returns whether no change is pending, and all voters run and know the leader and the
    /// members.
    pub(crate) fn has_settled_members(&self) -> bool {
        let members = self.checker.membership();
        let voters = self.running_voters();
        let leader = self.leader().map(|n| self.id(n));
        let is_current = |n: &u64| {
            let status = self.raft(*n).map(|raft| raft.status());
            status.is_some_and(|status| status.membership == members && status.leader == leader)
        };

        self.operators.load(Ordering::Relaxed) == 0
            && leader.is_some()
            && !is_changing(&members)
            && voters.len() == members.voters().count()
            && voters.iter().all(is_current)
    }

    /// Removes a voter, and then immediately kills it and the largest minority of the `others`,
    /// including the leader. The survivors have a quorum only if they know of the removal.
    async fn remove_and_fail(&self, removed: u64, mut others: Vec<u64>) {
        let change = Change::Remove(self.id(removed));
        self.checker.change_requested(&change);

        // Retry until the removal is confirmed. `NotFound` means that the voter is already gone.
        loop {
            // A leader that is removed first transfers its leadership.
            self.checker.transfer_requested();
            if let Some(raft) = self.raft(others[0])
                && let Ok(_) | Err(MembershipError::NotFound { .. }) =
                    raft.change_membership(change.clone()).await
            {
                break;
            }
            self.wait_election_timeout().await;
        }

        self.checker.removal_reported(self.id(removed));
        self.checker.fault_began();
        self.checker.sometimes("a minority stayed down after a removal");

        // Sort the leader to the front, so that it belongs to the minority.
        let leader = self.leader();
        others.sort_by_key(|n| Some(*n) != leader);
        for n in others.iter().take((others.len() - 1) / 2).chain([&removed]) {
            self.kill(*n);
        }
    }
}

/// Returns the largest minority of the voters.
fn draw_minority(voters: &[u64], rng: &mut Rng) -> Vec<u64> {
    let mut minority = voters.to_vec();
    rng.shuffle(&mut minority);
    minority.truncate(voters.len().saturating_sub(1) / 2);
    minority
}

/// Draws one way in which server `n` is disturbed until the faults end.
fn lasting_faults(options: &Options, n: u64, rng: &mut Rng) -> Vec<Fault> {
    let others = options.servers().filter(|&other| other != n);
    let neighbour = n % options.voters + 1;
    match rng.u8(..10) {
        0 => others.map(|to| Fault::OneWay { from: n, to, ms: LONG_MS }).collect(),
        1 => others.map(|from| Fault::OneWay { from, to: n, ms: LONG_MS }).collect(),
        2 => vec![Fault::Bridge { a: n, c: neighbour, ms: LONG_MS }],
        3 => vec![Fault::Flap { a: n, b: neighbour, period_ms: rng.u64(10..2_000), ms: LONG_MS }],
        4 => vec![Fault::DiskStuck { server: n, ms: LONG_MS }],
        5 => vec![Fault::SlowDisk { server: n, times: 1 << rng.u32(2..10), ms: LONG_MS }],
        6 => vec![Fault::Pause { target: Target::Server(n), ms: LONG_MS }],
        7 => vec![Fault::CrashLoop { server: n, times: 100, period_ms: rng.u64(50..3_000) }],
        8 => vec![Fault::Isolate { target: Target::Server(n), ms: LONG_MS }],
        _ => match MessageKind::ALL[rng.usize(..MessageKind::ALL.len())] {
            // A leader whose heartbeats arrive continues to lead. Real connections carry both, so
            // heartbeats cannot pass a lost append.
            MessageKind::Appends => {
                others.map(|to| Fault::OneWay { from: n, to, ms: LONG_MS }).collect()
            }
            speech => vec![Fault::Mute { server: n, speech, ms: LONG_MS }],
        },
    }
}

/// Longer than the rest of the run.
const LONG_MS: u64 = 1_000_000_000;
/// The maximum number of elections while a minority has a lasting fault.
const MAX_TERMS: u64 = 3;
