//! Draws the options of a run from its seed.
//!
//! Within one stream of random numbers, the order of the draws determines the run of each seed.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use kontiki::Limits;

use super::{DiskKind, IDLE_TIMEOUT, Kind, NetworkKind, Options};
use crate::features::Feature;
use crate::pairs::Pair;
use crate::random::{Stream, log_uniform, stream};

impl Options {
    /// Draws the options of a run. Half of the kinds of faults are off in each run, because some
    /// bugs would otherwise be hidden by the effects of other faults.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        if stream(seed, Stream::Overload).u8(..32) == 0 {
            return Self::overloaded(seed);
        }
        Self::with_features(seed, &Feature::ALL)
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
        Self { is_short: true, ..options }
    }

    /// Draws the servers, their environment and their faults, and then each of these features.
    fn with_features(seed: u64, features: &[Feature]) -> Self {
        let mut options = Self::draw(seed);
        if options.read_us > 2_000 {
            // A server that reads slowly and applies one entry at a time would never catch up.
            options.limits.retain(|name, _| !name.starts_with("max_apply_"));
        }
        let mut rng = stream(seed, Stream::UnknownPeers);
        options.stranger_ppm = *rng.choice([0, 0, 1_000, 50_000].iter()).unwrap_or(&0);
        options.unknown_host_ms = *rng.choice([0, 500, 5_000].iter()).unwrap_or(&0);
        options.compare_states = stream(seed, Stream::Comparisons).u8(..8) == 0;
        options.priorities = stream(seed, Stream::Priorities).u8(..6) == 0;
        let mut rng = stream(seed, Stream::Snapshots);
        options.snapshots_to_keep = rng.usize(1..=3);
        options.snapshot_after_ms = *rng.choice([0, 0, 0, 1_000, 10_000].iter()).unwrap_or(&0);
        options.snapshot_by_cost = rng.u8(..3) == 0;
        let mut rng = stream(seed, Stream::Resources);
        options.draw_resources(&mut rng);
        if rng.u8(..6) == 0 {
            options.make_faults_frequent(&mut rng);
        }
        options.draw_autopilot(&mut stream(seed, Stream::Autopilot));
        let mut rng = stream(seed, Stream::Pairs);
        if rng.u8(..4) == 0 {
            Pair::draw(&mut rng).select(&mut options, &mut rng);
        }
        let mut rng = stream(seed, Stream::Names);
        options.has_lost_addresses = rng.u8(..8) == 0;
        options.lookup_ms = *rng.choice([0, 0, 0, 0, 0, 0, 50, 3_500].iter()).unwrap_or(&0);
        if 6 * options.election_timeout() > IDLE_TIMEOUT {
            // A joining server repeats its requests after this time. The connection for each of
            // them would always be too late.
            options.lookup_ms = options.lookup_ms.min(50);
        }
        options.has_list = stream(seed, Stream::List).u8(..4) != 0;
        options.has_join_secret = stream(seed, Stream::Secrets).u8(..3) == 0;
        let mut rng = stream(seed, Stream::Application);
        if rng.u8(..6) == 0 {
            options.kinds.insert(Kind::Application);
            options.max_log_bytes = *rng.choice([10_000, 100_000].iter()).unwrap_or(&10_000);
        }
        options.drops_calls = stream(seed, Stream::DroppedCalls).u8(..8) == 0;
        options.batches = stream(seed, Stream::Batches).u8(..4) != 0;
        options.unit_commands = stream(seed, Stream::Units).choice([0, 3, 20]).unwrap_or(0);
        options.draw_features(features);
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
            (options.loss_ppm, options.duplication_ppm) = (rng.u32(..100_000), rng.u32(..100_000));
        }
        if matches!(kind, Kind::BitFlip | Kind::DiskFailure) {
            options.disk = DiskKind::Bytes;
        }
        // Otherwise, few runs would reach their first snapshot.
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
            batches: rng.u8(..8) != 0,
            unit_commands: rng.choice([0, 3, 20]).unwrap_or(0),
            ..Self::default()
        }
    }

    fn draw(seed: u64) -> Self {
        let mut rng = stream(seed, Stream::Options);
        // The last three belong to features.
        let later = [Kind::Application, Kind::Membership, Kind::Restore, Kind::Upgrade];
        let kinds: BTreeSet<Kind> =
            Kind::ALL.into_iter().filter(|kind| !later.contains(kind) && rng.bool()).collect();
        let messages = kinds.contains(&Kind::Message);
        let mut ppm = |max: u32| if messages { log_uniform(&mut rng, max) } else { 0 };
        let (loss_ppm, duplication_ppm) = (ppm(100_000), ppm(100_000));
        let (misdelivery_ppm, echo_ppm, flips_ppm) = (ppm(2_000), ppm(5_000), ppm(500));
        let pick = |rng: &mut Rng, from: &[u64]| from[rng.usize(..from.len())];
        Self {
            seed,
            voters: *rng.choice([1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 7].iter()).unwrap_or(&3),
            spares: rng.u64(0..=2),
            clients: rng.u64(2..=6),
            keys: rng.u64(1..=6),
            think_ms: pick(&mut rng, &[50, 100, 200]),
            faults_ms: rng.u64(40_000..120_000),
            disk: if rng.u8(..4) == 0 { DiskKind::Bytes } else { DiskKind::Objects },
            network: if rng.u8(..4) == 0 { NetworkKind::Streams } else { NetworkKind::Messages },
            http: rng.u8(..8) == 0,
            tick_ms: pick(&mut rng, &[20, 50, 50, 100]),
            election_ticks: pick(&mut rng, &[5, 10, 20]),
            snapshot_after: 0,
            trailing: pick(&mut rng, &[0, 1, 10, 100]),
            segment_bytes: pick(&mut rng, &[4 << 10, 16 << 10, 64 << 10]),
            appends_in_flight: *rng.choice([1, 2, 8, 256].iter()).unwrap_or(&256),
            append_bytes: pick(&mut rng, &[1, 200, 1 << 20]),
            cache_bytes: pick(&mut rng, &[500, 5_000, 1 << 20]),
            loss_ppm,
            duplication_ppm,
            misdelivery_ppm,
            echo_ppm,
            flips_ppm,
            delay_us: pick(&mut rng, &[1_000, 5_000, 20_000]),
            burst: *rng.choice([1, 1, 4, 20].iter()).unwrap_or(&1),
            waiting_requests: *rng.choice([2, 10, 512, 512].iter()).unwrap_or(&512),
            snapshot_ms: pick(&mut rng, &[0, 0, 5, 100, 2_000]),
            inbound_messages: *rng.choice([10, 20, 4_096, 4_096].iter()).unwrap_or(&4_096),
            limits: draw_limits(&mut stream(seed, Stream::Limits)),
            durable_state: rng.u8(..4) == 0,
            read_us: pick(&mut rng, &[0, 0, 2_000, 50_000]),
            kinds,
            ..Self::default()
        }
    }

    /// Lets autopilot remove failed servers in a third of the runs in which the members change.
    pub(crate) fn draw_autopilot(&mut self, rng: &mut Rng) {
        // Slow links may not carry the whole state, which removed servers need again. A failed host
        // may have the only data of a group that has lost another replica.
        let is_safe = self.bytes_per_second == 0 && self.groups == 0;
        let is_on = self.has(Kind::Membership) && is_safe && rng.u8(..3) == 0;
        self.min_quorum = is_on.then(|| rng.u64(0..=self.voters));
    }

    /// Draws slow links, large commands and states, and low limits on descriptors and threads. Half
    /// of the runs have none of these.
    fn draw_resources(&mut self, rng: &mut Rng) {
        if rng.bool() {
            return;
        }
        self.bytes_per_second = *rng.choice([0, 100_000, 300_000, 1_000_000].iter()).unwrap_or(&0);
        self.queue_bytes = *rng.choice([50_000, 200_000, 1_000_000].iter()).unwrap_or(&1_000_000);
        self.command_bytes = *rng.choice([0, 100, 2_000].iter()).unwrap_or(&0);
        self.state_bytes = *rng.choice([0, 10_000, 100_000].iter()).unwrap_or(&0);
        if rng.bool() {
            self.spare_descriptors = rng.usize(2..=8);
        }
        self.response_bytes = *rng.choice([0, 100, 2_000].iter()).unwrap_or(&0);
        self.waiting_bytes = *rng.choice([20_000, 200_000, 64 << 20].iter()).unwrap_or(&20_000);
        self.threads = *rng.choice([0, 1, 4].iter()).unwrap_or(&0);
        if self.threads == 1 {
            // With longer snapshots, a server with one thread would do nothing else.
            self.snapshot_ms = self.snapshot_ms.min(self.tick_ms * self.election_ticks / 4);
        }
        if self.bytes_per_second > 0 {
            // Slow links cannot carry one message for each entry. Followers need a message of the
            // leader in each election timeout.
            let max = self.bytes_per_second * self.tick_ms * self.election_ticks / 4_000;
            self.append_bytes = self.append_bytes.min(max).max(1_000);
        }
        // A message must fit in the queue.
        self.append_bytes = self.append_bytes.min(self.queue_bytes as u64 / 4);
    }

    /// Selects one or two kinds of faults, which occur ten times as often as usual, and frequent
    /// snapshots.
    fn make_faults_frequent(&mut self, rng: &mut Rng) {
        let not_alone = [Kind::Application, Kind::Message];
        let kinds: Vec<Kind> =
            Kind::ALL.into_iter().filter(|kind| !not_alone.contains(kind)).collect();
        let mut pick = || kinds[rng.usize(..kinds.len())];
        let one = pick();
        let two = pick();
        self.switch_off(&Kind::ALL);
        self.kinds.extend([one, two]);
        self.fault_every_ms = 500;
        self.faults_ms = self.faults_ms.min(60_000);
        (self.snapshot_after, self.trailing) = (5, rng.u64(..2));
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
