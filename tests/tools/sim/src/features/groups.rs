//! Hosts with several groups. `crate::groups` has their servers, clients and operators.

use fastrand::Rng;

use super::Plugin;
use crate::groups::draw_operations;
use crate::options::Options;
use crate::run::Run;

pub(super) const PLUGIN: Plugin = Plugin {
    percent: 15,
    switch_on,
    is_on: |options| options.groups > 0,
    evidence: &["a group was created"],
    draw_faults: draw_operations,
    check: |run| {
        run.cluster.observe_groups();
        run.restart_failed_replicas();
    },
    check_after_healing: Run::upgrade_hosts,
};

/// Groups must serve between faults, within a fixed time. They therefore have the fast links and
/// disks of their preset, but the kinds of faults of this run.
fn switch_on(options: &mut Options, rng: &mut Rng) {
    let (kinds, groups) = (std::mem::take(&mut options.kinds), rng.u64(2..=4));
    *options = Options { groups, ..Options::of_hosts(options.seed, kinds) };
}
