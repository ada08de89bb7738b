//! Upgrades. The faults of this kind upgrade and roll back single servers, and pin the version.

use std::sync::Arc;

use super::Plugin;
use crate::cluster::State;
use crate::options::{Kind, Options};
use crate::plan::{Fault, Timed};
use crate::random::{Stream, stream};
use crate::releases::NEWEST_RELEASE;
use crate::run::Run;

pub(super) const PLUGIN: Plugin = Plugin {
    percent: 35,
    switch_on: |options, _| _ = options.kinds.insert(Kind::Upgrade),
    is_on: |options| options.has(Kind::Upgrade),
    evidence: &["the active version has risen"],
    draw_faults,
    check: upgrade_new_servers,
    ..Plugin::PLAIN
};

/// Upgrades empty servers whose release is too old for the cluster. With a list, no call returns
/// the error to the program, so an operator reads it in the status.
fn upgrade_new_servers(run: &mut Run) {
    let cluster = Arc::clone(&run.cluster);
    if !cluster.options.has_list {
        return;
    }

    for n in cluster.numbers(|state| state == State::Up) {
        let status = cluster.raft(n).map(|raft| raft.status());
        if status.is_some_and(|status| status.cluster.is_nil() && status.join_error.is_some())
            && cluster.release(n) < cluster.checker.membership().version().application
        {
            run.install_release(n, NEWEST_RELEASE);
        }
    }
}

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
