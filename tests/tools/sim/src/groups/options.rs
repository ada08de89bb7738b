//! The options of runs in which each server has many groups.

use std::collections::BTreeSet;

use crate::features::Feature;
use crate::kinds::Kind;
use crate::options::{DiskKind, NetworkKind, Options, draw_limits};
use crate::random::{Stream, log_uniform, stream};

impl Options {
    /// Draws the options of a run in which each server has ten groups.
    #[must_use]
    pub fn for_groups(seed: u64) -> Self {
        let mut rng = stream(!seed, Stream::Groups);
        let kinds =
            Kind::ALL.into_iter().filter(|&kind| kind != Kind::Overload && rng.bool()).collect();
        let mut options = Self::of_hosts(seed, kinds);
        options.spares = u64::from(options.has(Kind::Membership));
        options.draw_features(&Feature::OF_STATE);
        options.draw_overload();
        options.draw_outgrowth();
        options
    }

    /// Draws the options of a run whose servers are hosts, which run many Raft groups each. `kinds`
    /// are the kinds of faults that occur.
    ///
    /// Some options have a random stream of their own, so that they do not shift the other draws.
    pub(crate) fn of_hosts(seed: u64, kinds: BTreeSet<Kind>) -> Self {
        let mut rng = stream(seed, Stream::Groups);
        let voters = *rng.choice([3, 4, 4, 5].iter()).unwrap_or(&3);
        let has_message_faults = kinds.contains(&Kind::Message);
        let mut draw_rate =
            |max_ppm| if has_message_faults { log_uniform(&mut rng, max_ppm) } else { 0 };
        let loss_ppm = draw_rate(20_000);
        let duplication_ppm = draw_rate(100_000);

        let mut pick = |from: &[u64]| from[rng.usize(..from.len())];
        Self {
            seed,
            voters,
            groups: (GROUPS_PER_SERVER * voters).div_ceil(REPLICAS),
            // In three of four runs, the servers find each other with a list of addresses.
            has_list: stream(seed, Stream::List).u8(..4) != 0,
            clients: pick(&[2, 3, 4]),
            keys: 2,
            think_ms: pick(&[20, 50, 100]),
            // The number of commands that a client sometimes proposes with one call.
            unit_commands: if pick(&[0, 1]) == 0 { 0 } else { 3 },
            faults_ms: pick(&[30_000, 60_000]),
            fault_every_ms: pick(&[4_000, 10_000]),
            disk: DiskKind::Bytes,
            network: match pick(&[0, 1, 2]) {
                0 => NetworkKind::Streams,
                _ => NetworkKind::Messages,
            },
            tick_ms: pick(&[20, 50]),
            // With rare snapshots, the log that all groups share has to copy their old entries.
            snapshot_after: pick(&[5, 20, 100, 10_000]),
            snapshot_by_cost: stream(seed, Stream::Snapshots).u8(..3) == 0,
            // The number of entries that stay in the log after a compaction.
            trailing: pick(&[0, 1, 10]),
            segment_bytes: pick(&[4 << 10, 16 << 10]),
            append_bytes: pick(&[200, 1 << 20]),
            cache_bytes: pick(&[500, 1 << 20]),
            delay_us: pick(&[1_000, 5_000, 20_000]),
            loss_ppm,
            duplication_ppm,
            // True in two of three runs.
            batches: pick(&[0, 1, 2]) > 0,
            // While a lease is open, the leader periodically appends the time. Only long leases
            // make this so rare that an idle group can stop its heartbeats in between.
            max_lease_ms: 80_000,
            compare_states: true,
            // The library prefers one server of each group as its leader.
            priorities: true,
            limits: draw_limits(&mut stream(seed, Stream::Limits)),
            kinds,
            ..Self::default()
        }
    }
}

/// The average number of groups on each server.
const GROUPS_PER_SERVER: u64 = 10;
/// The number of replicas of each group.
const REPLICAS: u64 = 3;
