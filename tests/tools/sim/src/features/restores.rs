//! Backups that replace the state of the running cluster.

use fastrand::Rng;

use super::Plugin;
use crate::options::{Kind, Options};
use crate::plan::{Fault, Target, Timed};
use crate::random::{Stream, stream};

pub(super) const PLUGIN: Plugin = Plugin {
    percent: 40,
    switch_on: |options, _| _ = options.kinds.insert(Kind::Restore),
    is_on: |options| options.has(Kind::Restore),
    evidence: &["a backup replaced the state"],
    draw_faults,
    ..Plugin::PLAIN
};

/// Draws the restore of a backup into the running cluster. May add a membership change and server
/// failures at about the same time, because random faults rarely hit this short period.
fn draw_faults(options: &Options) -> Vec<Timed> {
    let mut rng = stream(options.seed, Stream::Restores);
    let from = rng.u64(options.servers());
    let to = rng.u64(options.servers());
    let server = rng.u64(options.servers());
    let at_ms = rng.u64(..options.faults_ms.max(1));
    let mut faults = vec![Timed { at_ms, fault: Fault::Restore { from, to, after_ms: 0 } }];

    if options.has(Kind::Membership) {
        faults.extend(draw_membership_change(options, server, at_ms, &mut rng));
    }

    if options.has(Kind::Crash) && rng.bool() {
        faults.extend(draw_server_failures(options, at_ms, &mut rng));
    }
    faults
}

/// Draws a membership change shortly after the restore at `restore_ms`: `server` is added or
/// demoted, or the version is pinned for a while.
fn draw_membership_change(
    options: &Options,
    server: u64,
    restore_ms: u64,
    rng: &mut Rng,
) -> Vec<Timed> {
    let at_ms = restore_ms + rng.u64(..options.election_ms() / 2 + options.snapshot_ms);
    if rng.bool() {
        let is_spare = server > options.voters;
        let fault = if is_spare { Fault::Add { server } } else { Fault::Demote { server } };
        vec![Timed { at_ms, fault }]
    } else {
        // Pinning the version changes the membership, but not the quorum.
        let unpin_ms = at_ms + 5 * options.election_ms();
        vec![
            Timed { at_ms, fault: Fault::HoldVersion { held: true } },
            Timed { at_ms: unpin_ms, fault: Fault::HoldVersion { held: false } },
        ]
    }
}

/// Draws two failures around the restore at `at_ms`. One server is down until shortly after the
/// start of the restore, so it misses entries. It is then needed for the quorum, because a server
/// fails for good.
fn draw_server_failures(options: &Options, at_ms: u64, rng: &mut Rng) -> [Timed; 2] {
    let down_ms = rng.u64(..=at_ms.min(10 * options.election_ms()));
    let overlap_ms = options.election_ms();
    let behind = rng.u64(1..=options.voters);
    let failing = rng.u64(1..=options.voters);
    let crash = Fault::Crash { target: Target::Server(behind), down_ms: down_ms + overlap_ms };
    [
        Timed { at_ms: at_ms - down_ms, fault: crash },
        Timed {
            at_ms: at_ms + rng.u64(..overlap_ms),
            fault: Fault::FailForGood { server: failing },
        },
    ]
}
