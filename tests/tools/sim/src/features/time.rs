//! Deadlines in the state.

use super::Plugin;

pub(super) const PLUGIN: Plugin = Plugin {
    percent: 35,
    switch_on: |options, rng| {
        options.lease_every = rng.choice([4, 8, 100]).unwrap_or(8);
        options.batches = true;
    },
    is_on: |options| options.lease_every > 0,
    evidence: &["a lease expired"],
    ..Plugin::PLAIN
};
