//! Checks that the healed pair is quiet, and continues whenever the rules permit it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use kontiki::{Change, DiskSpace, Status, WitnessStatus};

use super::store::{MAX_DELAY_TIMEOUTS, Record};
use super::{TIMEOUTS_PER_CHECK, VERSION, WitnessFault, is_changing};
use crate::checker::Invariant;
use crate::cluster::Cluster;
use crate::random::{Stream, stream};
use crate::run::Run;

impl Run {
    /// Checks two voters and their witness (a tiebreaker in an external store) after all faults
    /// have ended. The witness must become ready, and must then let the pair survive one failure.
    pub(super) fn check_healed_pair(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        // A store without a working compare-and-swap never becomes a witness.
        if cluster.options.store_ignores_conditions {
            return cluster.checker.sometimes("the store ignored conditions");
        }

        if self.stays_in_sync_under_load() {
            self.expect_ready_pair("under load");
            self.check_return_under_load();
        } else {
            self.excuse(Invariant::Progress, "the follower of a pair may lag under load");
        }

        self.stop_clients();
        self.reaches_agreement();
        let Some((_, follower)) = self.expect_ready_pair("without load") else {
            // The present members have no witness, so an earlier one must have been retired.
            return self.check_witness_is_retired();
        };

        // An idle pair must rarely use the store, also after a leadership transfer.
        let mut rng = stream(cluster.options.seed, Stream::WitnessStore);
        if rng.bool() {
            self.witness_fault(follower, WitnessFault::Transfer, 0);
            self.run_for(2 * cluster.options.election_timeout());
        }
        self.check_quiet_store();
        self.check_one_failure(&mut rng);
    }

    /// Returns whether the follower must stay in sync under load, as a ready witness requires. It
    /// must keep up with the clients, and a round trip must be below the lag that the guide
    /// permits.
    fn stays_in_sync_under_load(&self) -> bool {
        let options = &self.cluster.options;
        let max_lag = options.election_timeout() * 7 / 10 - Duration::from_millis(options.tick_ms);
        options.is_fast() && 2 * Duration::from_micros(options.min_delay_us) < max_lag
    }

    /// Injects one random failure into two voters whose witness (their tiebreaker) is ready. The
    /// cluster must continue to commit commands.
    fn check_one_failure(&mut self, rng: &mut Rng) {
        let cluster = Arc::clone(&self.cluster);
        let Some((leader, follower)) = self.expect_ready_pair("after its check") else { return };
        let failure = Failure::draw(rng);
        let either = if rng.bool() { leader } else { follower };

        match failure {
            Failure::Crash => self.crash_until_healed(either),
            Failure::CutLink => self.witness_fault(leader, WitnessFault::CutLink, LONG_MS),
            Failure::CutStore => cluster.objects().cut.extend([leader, follower]),
            Failure::OnlyOneReturns => {
                self.crash_until_healed(leader);
                self.crash_until_healed(follower);
                cluster.start(either);
            }
            Failure::RemovedFollower => self.remove_failed(follower),
            Failure::StoreLostWhileAlone => self.lose_store_while_alone(follower, rng.bool()),
            Failure::WrongOneReturns => self.restart_outdated_server_first(leader, follower),
        }
        if !self.commits() {
            self.violated(Invariant::Progress, "the pair does not survive one failure");
        }

        self.heal();
        if failure == Failure::RemovedFollower {
            // If the witness has left with the follower, it must grant no more votes.
            self.check_witness_is_retired();
        }
    }

    /// Returns the leader and the other voter once the witness is ready. No fault may be active.
    pub(crate) fn wait_for_pair(&mut self) -> Option<(u64, u64)> {
        let cluster = Arc::clone(&self.cluster);
        let timeout = cluster.options.election_timeout();
        self.until((MAX_DELAY_TIMEOUTS + 2) * timeout, |run| run.cluster.objects().is_idle());

        let end = cluster.sim.elapsed()
            + 10 * TIMEOUTS_PER_CHECK * timeout
            + cluster.options.max_start_time();
        while cluster.sim.elapsed() < end && cluster.may_have_witness() && !self.is_over() {
            if !cluster.checker.membership().has_witness() {
                // A removal may take effect after its caller has given up.
                let cluster = Arc::clone(&cluster);
                self.cluster.operate(async move { drop(cluster.change(Change::AddWitness).await) });
            }
            let is_decided = |run: &Self| run.cluster.ready_pair().is_some();
            if self.until(4 * timeout, is_decided) {
                break;
            }
        }
        cluster.ready_pair()
    }

    /// Like [`wait_for_pair`](Self::wait_for_pair), but a witness that should become ready and does
    /// not is a violation. `when` completes its message.
    fn expect_ready_pair(&mut self, when: &str) -> Option<(u64, u64)> {
        let pair = self.wait_for_pair();
        if pair.is_none() && self.cluster.may_have_witness() {
            self.violated(
                Invariant::Progress,
                &format!("the witness does not become ready {when}"),
            );
        }
        pair
    }

    /// Cuts the link between two voters for a while, so that one continues alone with the witness.
    /// Afterwards, the pair must get in sync again, although a busy client ensures that the
    /// follower always lacks the newest entries.
    fn check_return_under_load(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        // Test all pairs with a distant link, and an eighth of the others.
        let is_selected = cluster.options.min_delay_us > 0
            || stream(cluster.options.seed, Stream::Minority).u8(..8) == 0;
        let Some((leader, _)) = cluster.ready_pair() else { return };
        if !is_selected {
            return;
        }

        let is_done = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&is_done);
        let mut client = cluster.new_old_client();
        self.witness_fault(leader, WitnessFault::CutLink, 2 * cluster.options.election_ms());
        self.cluster.operate(async move {
            while !stop.load(Ordering::Relaxed) {
                if let Some(raft) = cluster.leader().and_then(|n| cluster.raft(n)) {
                    client.write(&raft).await;
                }
                client.pause(cluster.options.tick_ms / 2).await;
            }
        });

        self.run_for(2 * self.cluster.options.election_timeout());
        // On a distant link, a small disk may not hold the commands of a few round trips. Such a
        // follower catches up only without the load, which the caller checks next.
        if self.wait_for_pair().is_none() && self.cluster.may_have_witness() {
            let is_short = |status: Status| status.disk_space != DiskSpace::Enough;
            let is_distant = self.cluster.options.min_delay_us >= DISTANT_US;
            if !(is_distant && self.cluster.statuses().any(is_short)) {
                let what = "the witness does not become ready after an outage under load";
                self.violated(Invariant::Progress, what);
            }
        }
        is_done.store(true, Ordering::Relaxed);
    }

    /// Checks how two idle voters use the object store of their witness (their tiebreaker).
    ///
    /// The leader periodically rewrites the witness's record with the end of its log, and all
    /// servers periodically read the record. The recorded end must advance, the store must see
    /// hardly any other operations, and all members must report the witness as ready.
    fn check_quiet_store(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        if self.expect_ready_pair("after a transfer").is_none() {
            return;
        }

        // A new leader's first write must not be counted below.
        self.wait_for_record_of_current_term();

        // Commit a command, so that the next rewrite has a new end to record.
        let old_record = cluster.objects().record();
        let term = cluster.checker.newest_term();
        let _has_committed = self.commits();
        self.expect_ready_pair("after some commands");

        // Watch the store for a little longer than the interval between two rewrites.
        let servers = cluster.running_members();
        let period = (TIMEOUTS_PER_CHECK + 2) * cluster.options.election_timeout();
        let operations_before = cluster.objects().operations_of(&servers);
        // A restarted server reads the record more often until it is connected to a leader.
        let has_leader =
            |&n: &u64| cluster.raft(n).is_some_and(|raft| raft.status().leader.is_some());
        let all_have_leader = servers.iter().all(has_leader);
        self.run_for(period);
        let new_record = cluster.objects().record();
        let operations = cluster.objects().operations_of(&servers) - operations_before;

        if !self.has_pair_stayed_idle(term, new_record) {
            return self.excuse(Invariant::Quiet, "the pair has not stayed idle");
        }
        self.checks(Invariant::Quiet);

        if all_have_leader && operations > Self::max_idle_operations(&servers, period) {
            self.violated(Invariant::Quiet, &format!("{operations} operations"));
        }

        // A server counts the interval in ticks, and misses those during which a snapshot occupies
        // its threads.
        let may_miss_ticks = cluster.options.threads > 0 && cluster.options.snapshot_ms > 0;
        let delay = if may_miss_ticks { period } else { Duration::ZERO };
        let end_of = |record: Option<Record>| record.map(|record| record.end);
        let has_moved = |run: &Self| end_of(run.cluster.objects().record()) > end_of(old_record);
        if !self.until(delay, has_moved) {
            self.violated(Invariant::WitnessTruthful, "the end of the record does not move");
        }

        let all_report_ready =
            |run: &Self| servers.iter().all(|&n| run.cluster.has_ready_witness(n));
        if !self.until(period + 2 * READ_INTERVAL, all_report_ready) {
            self.violated(Invariant::ReportedResults, "a member does not report the witness");
        }
    }

    /// Waits until the witness's record has the newest term. A new leader reports a ready witness
    /// earlier, while the record is still that of its predecessor.
    fn wait_for_record_of_current_term(&mut self) {
        let has_current_term = |run: &Self| {
            let term = run.cluster.checker.newest_term();
            run.cluster.objects().record().is_some_and(|record| record.term == term)
        };
        let within = (MAX_DELAY_TIMEOUTS + 2) * self.cluster.options.election_timeout();
        if !self.until(within, has_current_term) {
            self.violated(Invariant::Quiet, "the leader has not closed the record in its term");
        }
    }

    /// Returns whether the two voters count as idle since `term`, given the witness's present
    /// `record`.
    fn has_pair_stayed_idle(&self, term: u64, record: Option<Record>) -> bool {
        let cluster = &self.cluster;
        // A server with a higher priority may take over, and a comparison may block a thread.
        let options = &cluster.options;
        let may_block = options.compare_states && options.threads > 0 && options.snapshot_ms > 0;
        if cluster.checker.newest_term() != term || may_block {
            return false;
        }

        // A slow follower may fall behind, so that the leader commits alone.
        let is_degraded = record.is_some_and(|record| record.is_open);
        cluster.options.is_fast() || !is_degraded
    }

    /// Returns how many operations idle `servers` may send to the store in `period`. In each round,
    /// every server reads the record, and the leader also looks for the record of a removed
    /// witness.
    fn max_idle_operations(servers: &[u64], period: Duration) -> u64 {
        let read_rounds = 1 + period.as_secs() / READ_INTERVAL.as_secs();
        (servers.len() as u64 + 1) * read_rounds + MAX_REWRITE_OPERATIONS
    }

    /// Checks that the object of a removed witness gets a final record. Otherwise, it would elect
    /// an old image of a disk.
    fn check_witness_is_retired(&mut self) {
        self.checks(Invariant::RecordKept);
        let is_final = |run: &Self| {
            run.cluster.checker.membership().has_witness()
                || run.cluster.objects().record().is_none_or(|record| record.server == 0)
        };
        let within =
            4 * TIMEOUTS_PER_CHECK * self.cluster.options.election_timeout() + 2 * READ_INTERVAL;
        if !self.until(within + self.cluster.options.max_start_time(), is_final) {
            self.violated(Invariant::RecordKept, "a removed witness has no final record");
        }
    }

    /// Kills a server and removes it. This needs the vote of the witness in the old half of the
    /// joint configuration.
    fn remove_failed(&mut self, failed: u64) {
        let cluster = Arc::clone(&self.cluster);
        let id = cluster.id(failed);
        let timeout = cluster.options.election_timeout();
        self.crash_until_healed(failed);
        self.run_for(2 * timeout);
        self.cluster.operate(async move { cluster.remove_lost_member(id).await });

        let has_left = |run: &Self| {
            let members = run.cluster.checker.membership();
            !members.is_joint() && members.member(id).is_none()
        };
        if !self.until(40 * timeout + self.cluster.options.max_start_time(), has_left) {
            self.violated(Invariant::Progress, "a failed server cannot leave with the witness");
        }
    }

    /// The disk of the follower stalls, and then the store fails. The leader that already works
    /// alone must continue.
    fn lose_store_while_alone(&mut self, follower: u64, loses_object: bool) {
        let cluster = Arc::clone(&self.cluster);
        let timeout = cluster.options.election_timeout();
        self.witness_fault(follower, WitnessFault::Stall, LONG_MS);
        if !self.commits() || !cluster.works_alone() {
            return;
        }

        if loses_object {
            cluster.objects().lose_newest();
        } else {
            cluster.objects().cut.extend(cluster.options.servers());
        }
        self.run_for(2 * TIMEOUTS_PER_CHECK * timeout);
    }

    /// The server that has worked alone fails, and the other one returns first.
    fn restart_outdated_server_first(&mut self, leader: u64, follower: u64) {
        let cluster = Arc::clone(&self.cluster);
        let timeout = cluster.options.election_timeout();
        self.crash_until_healed(follower);
        self.until(5 * timeout, |run| run.cluster.works_alone());
        let alone = cluster.objects().record().filter(|record| record.is_open);
        if alone.is_none_or(|record| record.server != cluster.id(leader).raft_id()) {
            return;
        }

        self.crash_until_healed(leader);
        cluster.start(follower);
        let waits = Some(WitnessStatus::Waits { server: format!("n{leader}") });
        let says_why = |run: &Self| {
            run.cluster.raft(follower).is_some_and(|raft| raft.status().witness == waits)
        };
        if !self.until(10 * timeout + cluster.options.max_start_time(), says_why) {
            self.violated(Invariant::ReportedResults, "the server does not say why it waits");
        }
        cluster.start(leader);
    }
}

impl Cluster {
    pub(crate) fn works_alone(&self) -> bool {
        self.objects().record().is_some_and(|record| record.is_open)
    }

    /// Returns the leader and the other voter, if no change is in progress and either may fail.
    pub(crate) fn ready_pair(&self) -> Option<(u64, u64)> {
        let leader = self.leader_of_ready_pair()?;
        let members = self.checker.membership();
        let follower = self.running_voters().into_iter().find(|n| *n != leader)?;
        let knows = self.raft(follower)?.status().membership.index() == members.index();
        let is_idle = self.objects().is_idle() && !self.has_pending_change();
        (knows && is_idle && members.has_witness() && !is_changing(&members))
            .then_some((leader, follower))
    }

    /// Returns whether the guide promises a witness for the present members.
    fn may_have_witness(&self) -> bool {
        let members = self.checker.membership();
        let supports = members.members().all(|member| member.version.kontiki >= VERSION);
        members.voters().count() == 2
            && members.voters().all(|voter| self.has_data_of(voter.id))
            && members.vacant_place().is_none()
            && supports
            && (!members.is_version_held() || members.version().kontiki >= VERSION)
            && !self.options.store_ignores_conditions
    }
}

/// A failure that a healed pair must survive.
#[derive(Clone, Copy, PartialEq)]
enum Failure {
    Crash,
    CutLink,
    CutStore,
    OnlyOneReturns,
    RemovedFollower,
    StoreLostWhileAlone,
    WrongOneReturns,
}

impl Failure {
    fn draw(rng: &mut Rng) -> Self {
        match rng.u8(..8) {
            0 | 1 => Self::Crash,
            2 => Self::CutLink,
            3 => Self::CutStore,
            4 => Self::OnlyOneReturns,
            5 => Self::RemovedFollower,
            6 => Self::StoreLostWhileAlone,
            _ => Self::WrongOneReturns,
        }
    }
}

/// The time between two regular reads of each server.
const READ_INTERVAL: Duration = Duration::from_secs(10);
/// The one-way delay from which a link counts as distant.
const DISTANT_US: u64 = 50_000;
/// Longer than the rest of the run.
const LONG_MS: u64 = 1_000_000_000;
/// The operations that are permitted for two periodic rewrites of the record, each with a
/// compare-and-swap and a read of each server.
const MAX_REWRITE_OPERATIONS: u64 = 7;
