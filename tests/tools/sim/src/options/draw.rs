//! Draws the options of a run from its seed.
//!
//! Within one stream of random numbers, the order of the draws determines the run of each seed.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use kontiki::Limits;

use super::{DiskKind, IDLE_TIMEOUT, Kind, NetworkKind, Options};
use crate::features::Feature;
use crate::pairs::Pair;
use crate::random::{Stream, log_uniform, one_in, pick, stream};

impl Options {
    /// Draws the options of a run. Half of the kinds of faults are off in each run, because some
    /// bugs would otherwise be hidden by the effects of other faults.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        if one_in(&mut stream(seed, Stream::Overload), 32) {
            return Self::overloaded(seed);
        }

        let mut options = Self::with_features(seed, &Feature::ALL);
        options.draw_outgrowth();
        options
    }

    /// Draws the options of a short run with all features and kinds of faults. The long checks of
    /// the healed cluster are omitted.
    #[must_use]
    pub fn quick(seed: u64) -> Self {
        let mut options = Self::with_features(seed, &Feature::ALL);
        let timeout = options.election_ms();
        options.faults_ms = 20 * timeout;
        options.fault_every_ms = options.fault_every_ms.min(3 * timeout);
        options.think_ms = options.think_ms.max(timeout / 4);
        options.max_lease_ms = options.max_lease_ms.min(10 * timeout);
        options.snapshot_after = options.snapshot_after.min(20);
        options.draw_outgrowth();
        Self { is_short: true, ..options }
    }

    /// Draws the servers, their environment and their faults, and then each of `features`.
    ///
    /// Each topic has its own stream of random numbers, so a new draw for one topic does not change
    /// the numbers of the others.
    fn with_features(seed: u64, features: &[Feature]) -> Self {
        let mut options = Self::draw(seed);
        let has_slow_reads = options.read_us > 2_000;
        if has_slow_reads {
            // Drop the lowered limits on apply batches. A server that reads its log slowly and
            // applies one entry at a time would never catch up.
            options.limits.retain(|name, _| !name.starts_with("max_apply_"));
        }

        options.draw_unknown_peers(&mut stream(seed, Stream::UnknownPeers));
        options.compare_states = !one_in(&mut stream(seed, Stream::Comparisons), 8);
        options.priorities = one_in(&mut stream(seed, Stream::Priorities), 6);
        options.draw_snapshots(&mut stream(seed, Stream::Snapshots));

        let mut resources_rng = stream(seed, Stream::Resources);
        options.draw_resources(&mut resources_rng);
        if one_in(&mut resources_rng, 6) {
            options.make_faults_frequent(&mut resources_rng);
        }
        options.draw_autopilot(&mut stream(seed, Stream::Autopilot));

        // Some runs concentrate on one feature, and a fault that is dangerous for it.
        let mut pairs_rng = stream(seed, Stream::Pairs);
        if one_in(&mut pairs_rng, 4) {
            let pair = Pair::draw(&mut pairs_rng);
            pair.select(&mut options, &mut pairs_rng);
        }

        // Decide how the servers find and admit each other.
        options.draw_name_lookups(&mut stream(seed, Stream::Names));
        options.has_list = !one_in(&mut stream(seed, Stream::List), 4);
        options.has_join_secret = one_in(&mut stream(seed, Stream::Secrets), 3);

        // Decide how the application and its clients behave.
        options.draw_application_errors(&mut stream(seed, Stream::Application));
        options.drops_calls = one_in(&mut stream(seed, Stream::DroppedCalls), 8);
        options.batches = !one_in(&mut stream(seed, Stream::Batches), 4);
        // The number of commands that a client sometimes proposes with one call, or 0 for none.
        options.unit_commands = pick(&mut stream(seed, Stream::Units), &[0, 3, 20]);

        options.draw_features(features);
        options.draw_overload();
        options.draw_distance(&mut stream(seed, Stream::Distances));
        options
    }

    /// Draws the options of a short run. A few faults of one kind begin as soon as the cluster has
    /// a leader, and the long checks of the healed cluster are omitted.
    #[must_use]
    pub fn short(seed: u64, kind: Kind) -> Self {
        let mut options = Self::with_features(seed, &Feature::OF_STATE);
        let others = Kind::ALL.into_iter().filter(|&other| other != kind);
        options.switch_off(&others.collect::<Vec<_>>());
        options.kinds.insert(kind);
        options.draw_autopilot(&mut stream(seed, Stream::Autopilot));

        if kind == Kind::Message {
            let mut rng = stream(seed, Stream::Messages);
            options.loss_ppm = rng.u32(..100_000);
            options.duplication_ppm = rng.u32(..100_000);
        }
        if matches!(kind, Kind::BitFlip | Kind::DiskFailure) {
            options.disk = DiskKind::Bytes;
        }

        // With a higher threshold, few short runs would reach their first snapshot.
        options.snapshot_after = options.snapshot_after.min(20);
        options.faults_ms = 12 * options.tick_ms * options.election_ticks;
        options.fault_every_ms = (options.faults_ms / 3).min(4_000);
        Self { is_short: true, ..options }
    }

    /// Returns the options of a run without faults whose clients overload the cluster.
    fn overloaded(seed: u64) -> Self {
        let mut rng = stream(seed, Stream::Overload);
        let voters = rng.u64(3..=5);
        // The leader accepts few commands at once, so the queues are always full.
        let limits = [("max_unapplied_entries".to_owned(), rng.usize(2..=10))];
        Self {
            seed,
            voters,
            clients: 3 * voters,
            think_ms: 0,
            burst: rng.usize(20..=40),
            limits: limits.into(),
            faults_ms: 3_000,
            is_overloaded: true,
            compare_states: true,
            batches: !one_in(&mut rng, 8),
            unit_commands: pick(&mut rng, &[0, 3, 20]),
            ..Self::default()
        }
    }

    /// Draws the basic options: the servers, their settings, their load and the kinds of faults.
    fn draw(seed: u64) -> Self {
        let rng = &mut stream(seed, Stream::Options);

        let kinds = draw_fault_kinds(rng);

        // The rates are in parts per million. An echo is a duplicate that arrives much later.
        let has_message_faults = kinds.contains(&Kind::Message);
        let mut draw_rate =
            |max_ppm| if has_message_faults { log_uniform(rng, max_ppm) } else { 0 };
        let loss_ppm = draw_rate(100_000);
        let duplication_ppm = draw_rate(100_000);
        let misdelivery_ppm = draw_rate(2_000);
        let echo_ppm = draw_rate(5_000);
        let bit_flips_ppm = draw_rate(500);

        // The fields are drawn in this order. Another order would change the run of every seed.
        // A value that is listed several times is more likely.
        Self {
            seed,
            voters: pick(rng, &[1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 7]),
            spares: rng.u64(0..=2),
            clients: rng.u64(2..=6),
            keys: rng.u64(1..=6),
            think_ms: pick(rng, &[50, 100, 200]),
            faults_ms: rng.u64(40_000..120_000),
            disk: if one_in(rng, 4) { DiskKind::Bytes } else { DiskKind::Objects },
            network: if one_in(rng, 4) { NetworkKind::Streams } else { NetworkKind::Messages },
            http: one_in(rng, 8),
            tick_ms: pick(rng, &[20, 50, 50, 100]),
            election_ticks: pick(rng, &[5, 10, 20]),
            // No automatic snapshots, unless a feature that is drawn later switches them on.
            snapshot_after: 0,
            trailing: pick(rng, &[0, 1, 10, 100]),
            segment_bytes: pick(rng, &[4 << 10, 16 << 10, 64 << 10]),
            appends_in_flight: pick(rng, &[1, 2, 8, 256]),
            append_bytes: pick(rng, &[1, 200, 1 << 20]),
            cache_bytes: pick(rng, &[500, 5_000, 1 << 20]),
            loss_ppm,
            duplication_ppm,
            misdelivery_ppm,
            echo_ppm,
            flips_ppm: bit_flips_ppm,
            delay_us: pick(rng, &[1_000, 5_000, 20_000]),
            burst: pick(rng, &[1, 1, 4, 20]),
            waiting_requests: pick(rng, &[2, 10, 512, 512]),
            snapshot_ms: pick(rng, &[0, 0, 5, 100, 2_000]),
            inbound_messages: pick(rng, &[10, 20, 4_096, 4_096]),
            limits: draw_limits(&mut stream(seed, Stream::Limits)),
            durable_state: one_in(rng, 4),
            read_us: pick(rng, &[0, 0, 2_000, 50_000]),
            kinds,
            ..Self::default()
        }
    }

    /// Puts the servers of some runs into distant regions, with a round trip of up to a quarter of
    /// the election timeout. Pairs draw their own distances.
    fn draw_distance(&mut self, rng: &mut Rng) {
        // With few or small appends in flight, a distant follower could not keep up.
        let fills_link = self.appends_in_flight >= 8 && self.append_bytes >= 1_000;
        if self.witness || !fills_link || self.bytes_per_second > 0 || rng.bool() {
            return;
        }

        let permille = match self.groups {
            // A test of the leader's machine counts as slow after a fifth of the timeout.
            0 if rng.bool() => rng.u64(100..108),
            0 => rng.u64(25..125),
            // Groups sleep only if a round trip is below a tenth of the timeout.
            _ => rng.u64(10..40),
        };
        self.min_delay_us = self.election_ms() * permille;
        self.delay_us = self.min_delay_us + 1_000;
        if self.groups == 0 && rng.bool() {
            self.network = NetworkKind::Streams;
        }
    }

    fn draw_unknown_peers(&mut self, rng: &mut Rng) {
        self.stranger_ppm = pick(rng, &[0, 0, 1_000, 50_000]);
        self.unknown_host_ms = pick(rng, &[0, 500, 5_000]);
    }

    fn draw_snapshots(&mut self, rng: &mut Rng) {
        self.snapshots_to_keep = rng.usize(1..=3);
        self.snapshot_after_ms = pick(rng, &[0, 0, 0, 1_000, 10_000]);
        self.snapshot_by_cost = one_in(rng, 3);
    }

    fn draw_name_lookups(&mut self, rng: &mut Rng) {
        self.has_lost_addresses = one_in(rng, 8);
        self.lookup_ms = pick(rng, &[0, 0, 0, 0, 0, 0, 50, 3_500]);

        // A joining server repeats its request after six election timeouts. If its connection is
        // closed by then, a slow lookup would make each new connection too late.
        if 6 * self.election_timeout() > IDLE_TIMEOUT {
            self.lookup_ms = self.lookup_ms.min(50);
        }
    }

    fn draw_application_errors(&mut self, rng: &mut Rng) {
        if one_in(rng, 6) {
            self.kinds.insert(Kind::Application);
            self.max_log_bytes = pick(rng, &[10_000, 100_000]);
        }
    }

    /// Lets autopilot remove failed servers in a third of the runs in which the members change.
    pub(crate) fn draw_autopilot(&mut self, rng: &mut Rng) {
        // Slow links may not carry the whole state, which removed servers need again. A failed host
        // may have the only data of a group that has lost another replica.
        let is_safe = self.bytes_per_second == 0 && self.groups == 0;
        let is_on = self.has(Kind::Membership) && is_safe && one_in(rng, 3);
        self.min_quorum = is_on.then(|| rng.u64(0..=self.voters));
    }

    /// Draws slow links, large commands and states, and low limits on descriptors and threads. Half
    /// of the runs have none of these.
    fn draw_resources(&mut self, rng: &mut Rng) {
        if rng.bool() {
            return;
        }

        // For the bandwidth and the threads, 0 means no limit.
        self.bytes_per_second = pick(rng, &[0, 100_000, 300_000, 1_000_000]);
        self.queue_bytes = pick(rng, &[50_000, 200_000, 1_000_000]);
        self.command_bytes = pick(rng, &[0, 100, 2_000]);
        self.state_bytes = pick(rng, &[0, 10_000, 100_000]);
        if rng.bool() {
            self.spare_descriptors = rng.usize(2..=8);
        }
        self.response_bytes = pick(rng, &[0, 100, 2_000]);
        self.waiting_bytes = pick(rng, &[20_000, 200_000, 64 << 20]);
        self.threads = pick(rng, &[0, 1, 4]);

        if self.threads == 1 {
            // With longer snapshots, a server with one thread would do nothing else.
            self.snapshot_ms = self.snapshot_ms.min(self.election_ms() / 4);
        }
        self.fit_appends_to_links();
    }

    /// Adapts the maximum size of an append message to the bandwidth and the queue of a link.
    fn fit_appends_to_links(&mut self) {
        if self.bytes_per_second > 0 {
            // An append should take at most a quarter of an election timeout, or followers would
            // miss their leader. But a slow link cannot carry one tiny append for each entry.
            let bytes_per_timeout = self.bytes_per_second * self.election_ms() / 1_000;
            self.append_bytes = self.append_bytes.min(bytes_per_timeout / 4).max(1_000);
        }
        // A message must fit in the queue.
        self.append_bytes = self.append_bytes.min(self.queue_bytes as u64 / 4);
    }

    /// Selects one or two kinds of faults, which occur ten times as often as usual, and frequent
    /// snapshots.
    fn make_faults_frequent(&mut self, rng: &mut Rng) {
        let not_alone = [Kind::Application, Kind::Message, Kind::Overload];
        let kinds: Vec<Kind> =
            Kind::ALL.into_iter().filter(|kind| !not_alone.contains(kind)).collect();
        let selected = [pick(rng, &kinds), pick(rng, &kinds)];
        self.switch_off(&Kind::ALL);
        self.kinds.extend(selected);

        self.fault_every_ms = 500;
        self.faults_ms = self.faults_ms.min(60_000);
        self.snapshot_after = 5;
        self.trailing = rng.u64(..2);
        self.snapshot_ms = self.snapshot_ms.min(100);
    }
}

/// Draws internal limits. Half of the runs have only defaults. In the others, each limit is the
/// default, the smallest value that works, or a value in between, with a logarithmic distribution.
pub(crate) fn draw_limits(rng: &mut Rng) -> BTreeMap<String, usize> {
    let mut drawn = BTreeMap::new();
    if rng.bool() {
        return drawn;
    }

    for (name, limit) in Limits::default().all() {
        let max = match rng.u8(..4) {
            0 => limit.min(),
            1 => limit.max() >> rng.u32(..=limit.max().ilog2()),
            _ => continue,
        };
        drawn.insert(name.to_owned(), max.max(limit.min()));
    }
    drawn
}

/// Enables each kind of fault in half of the runs, except those that later steps decide.
fn draw_fault_kinds(rng: &mut Rng) -> BTreeSet<Kind> {
    let drawn_later =
        [Kind::Application, Kind::Membership, Kind::Overload, Kind::Restore, Kind::Upgrade];
    let mut kinds = BTreeSet::new();
    for kind in Kind::ALL {
        if !drawn_later.contains(&kind) && rng.bool() {
            kinds.insert(kind);
        }
    }
    kinds
}
