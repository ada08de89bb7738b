//! The features of the library. Each one is an option of a run, and adds its faults and its checks
//! to those that all runs have.

pub(crate) mod lost_disks;
pub(crate) mod witness;

use crate::options::Options;
use crate::plan::Timed;
use crate::run::Run;

/// What a feature adds to a run.
pub(crate) struct Plugin {
    pub(crate) is_on: fn(&Options) -> bool,
    /// Draws the faults that only this feature has.
    pub(crate) draw_faults: fn(&Options) -> Vec<Timed>,
    /// Checks what must hold at each moment, and injects faults that wait for a moment.
    pub(crate) check: fn(&mut Run),
    /// Checks the cluster after all faults have ended. The clients still work.
    pub(crate) check_after_healing: fn(&mut Run),
}

/// Returns the features of a run.
pub(crate) fn plugins(options: &Options) -> Vec<&'static Plugin> {
    [&lost_disks::PLUGIN, &witness::PLUGIN]
        .into_iter()
        .filter(|plugin| (plugin.is_on)(options))
        .collect()
}
