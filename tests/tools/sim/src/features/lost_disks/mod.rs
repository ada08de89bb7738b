//! Servers that lose their disks, and take their places back without an operator.

mod checks;
mod disturbances;
mod end;
mod losses;
mod plan;
mod strangers;

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use kontiki::NodeId;

pub use self::plan::{Disturbance, Loss, LossLimit, LossStep};
pub(crate) use self::strangers::Detour;
use self::strangers::Stranger;
use super::Plugin;
use crate::cluster::Cluster;
use crate::options::{DiskKind, Kind, Options};
use crate::run::Run;

pub(super) const PLUGIN: Plugin = Plugin {
    percent: 25,
    switch_on,
    is_on: |options| options.lost_disks.is_some(),
    evidence: &[
        "a disk was mounted late",
        "a server started with an empty directory",
        "the directory of a running server was deleted",
    ],
    draw_faults: plan::draw_faults,
    check: |run| run.cluster.check_directories(),
    check_after_healing: Run::check_places,
};

fn switch_on(options: &mut Options, rng: &mut Rng) {
    // A recovery of groups needs a quorum of each one.
    let hides_quorum = options.groups == 0 && rng.u8(..8) == 0;
    options.lost_disks =
        Some(if hides_quorum { LossLimit::OnlyHidden } else { LossLimit::Minority });
    options.has_list = true;
    options.batches = true;
    options.disk = DiskKind::Bytes;
    options.kinds.insert(Kind::Wipe);
    if !options.witness {
        options.voters = options.voters.max(3);
    }
}

/// What has happened to the disks and the addresses of a run.
#[derive(Default)]
pub(crate) struct Losses {
    /// The time at which the library has chosen each id.
    first_starts: BTreeMap<NodeId, Duration>,
    /// The time at which the directory of a running node was deleted or hidden, by its id.
    replaced_at: BTreeMap<NodeId, Duration>,
    /// The id of each machine whose directory must contain old data until this id has caught up.
    old_data: BTreeMap<u64, NodeId>,
    /// The directories that machines have apart from the visible one.
    hidden: Vec<(u64, String)>,
    stranger: Option<Stranger>,
    /// An operator has changed the members, although the run has no such kind of faults.
    has_operator: bool,
}

impl Cluster {
    /// Records the id with which a machine starts.
    pub(crate) fn note_start(&self, n: u64, id: NodeId) {
        let mut losses = self.losses();
        losses.first_starts.entry(id).or_insert_with(|| self.sim.elapsed());
        if self.has_old_data(n) && !self.checker.has_caught_up(id) {
            losses.old_data.insert(n, id);
            self.checker.keeps_old_data(id);
        }
    }

    /// Records that the old data of a machine may disappear, together with its directory or because
    /// the server joins again.
    pub(crate) fn release_old_data(&self, n: u64) {
        self.losses().old_data.remove(&n);
    }

    /// Returns whether the guide promises that an empty server takes the place of a voter.
    pub(crate) fn replaces_lost_servers(&self) -> bool {
        let members = self.checker.membership();
        self.options.lost_disks.is_some()
            && members.version().kontiki >= VERSION
            && members.voters().count() > 2
    }

    fn has_old_data(&self, n: u64) -> bool {
        self.sim.exists(n, &format!("{}/replaced/log", self.data_dir(n)))
    }
}

impl Options {
    /// Returns the time after which a server without data takes the place of a voter.
    pub(crate) fn replace_lost_after(&self) -> Duration {
        10 * self.election_timeout()
    }
}

/// The version of kontiki's data from which voters are replaced.
const VERSION: u32 = 5;
