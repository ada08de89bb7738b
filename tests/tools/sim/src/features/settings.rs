//! Features that are only a setting or a kind of faults. The checker needs nothing else for them.

use super::Plugin;
use crate::options::Kind;
use crate::sessions::SessionOptions;

pub(super) const LEARNERS: Plugin = Plugin {
    percent: 40,
    switch_on: |options, rng| {
        options.kinds.insert(Kind::Membership);
        options.spares = options.spares.max(1);
        options.draw_autopilot(rng);
    },
    is_on: |options| options.has(Kind::Membership),
    evidence: &["a learner was added"],
    ..Plugin::PLAIN
};

pub(super) const LEASES: Plugin = Plugin {
    percent: 35,
    switch_on: |options, _| options.lease_reads = true,
    is_on: |options| options.lease_reads,
    evidence: &["a lease confirmed reads"],
    ..Plugin::PLAIN
};

pub(super) const SESSIONS: Plugin = Plugin {
    percent: 40,
    switch_on: |options, rng| {
        options.sessions = Some(SessionOptions::draw_limits(rng));
        if rng.bool() {
            options.drops_calls = true;
        }
    },
    is_on: |options| options.sessions.is_some(),
    evidence: &["a repeated command returned its stored response"],
    ..Plugin::PLAIN
};

pub(super) const SNAPSHOTS: Plugin = Plugin {
    percent: 80,
    switch_on: |options, rng| options.snapshot_after = rng.choice([5, 20, 100, 1_000]).unwrap_or(5),
    is_on: |options| options.snapshot_after > 0,
    evidence: &["a snapshot was taken"],
    ..Plugin::PLAIN
};
