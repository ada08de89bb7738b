//! Upgrades. The faults of this kind upgrade and roll back single servers, and pin the version.

use super::Plugin;
use crate::options::{Kind, Options};
use crate::plan::{Fault, Timed};
use crate::random::{Stream, stream};
use crate::releases::NEWEST_RELEASE;

pub(super) const PLUGIN: Plugin = Plugin {
    percent: 35,
    switch_on: |options, _| _ = options.kinds.insert(Kind::Upgrade),
    is_on: |options| options.has(Kind::Upgrade),
    evidence: &["the active version has risen"],
    draw_faults,
    ..Plugin::PLAIN
};

/// Draws a rolling upgrade of all servers for most runs. Random upgrades rarely reach all of them,
/// and the newer features begin only then.
fn draw_faults(options: &Options) -> Vec<Timed> {
    let mut rng = stream(options.seed, Stream::Upgrades);
    if rng.u8(..4) == 0 {
        return Vec::new();
    }
    let upgrade = |server| Timed {
        at_ms: rng.u64(..=options.faults_ms / 3),
        fault: Fault::Upgrade { server, release: NEWEST_RELEASE },
    };
    options.servers().map(upgrade).collect()
}
