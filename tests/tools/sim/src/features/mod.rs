//! The features of the library. Each one is an option of a run that is drawn independently of the
//! others, and adds its faults and its checks to those that all runs have.

mod combinations;
pub(crate) mod companions;
mod databases;
pub(crate) mod divergence;
mod groups;
pub(crate) mod lost_disks;
mod restores;
mod settings;
mod time;
mod upgrades;
pub(crate) mod witness;

use fastrand::Rng;

pub use self::combinations::Combination;
use self::lost_disks::LossLimit;
use crate::options::{DiskKind, Options};
use crate::plan::Timed;
use crate::random::{Stream, stream};
use crate::run::Run;
use crate::trials::Trial;

/// A feature of the library that a run can have. The order is that in which they are switched on:
/// the first ones determine the servers.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub enum Feature {
    /// Hosts with several groups.
    Groups,
    /// Two voters and a witness.
    Witness,
    /// Servers that take their places back after they have lost their disks.
    LostDisks,
    /// States in a database.
    Databases,
    /// Learners, and other changes of the members.
    Learners,
    /// Lease reads.
    Leases,
    /// Backups that replace the state.
    Restores,
    /// Sessions and `exactly_once`.
    Sessions,
    /// Snapshots and log compaction.
    Snapshots,
    /// Deadlines in the state.
    Time,
    /// Upgrades, rollbacks and a pinned version.
    Upgrades,
    /// State machines with a companion: envelopes, and queries between the servers.
    Companions,
    /// A corrupt state on one server, which comparisons find.
    Divergence,
}

impl Feature {
    /// All features.
    pub const ALL: [Self; 13] = [
        Self::Groups,
        Self::Witness,
        Self::LostDisks,
        Self::Databases,
        Self::Learners,
        Self::Leases,
        Self::Restores,
        Self::Sessions,
        Self::Snapshots,
        Self::Time,
        Self::Upgrades,
        Self::Companions,
        Self::Divergence,
    ];
    /// The features that add no servers and no kind of faults. Every preset draws them.
    pub(crate) const OF_STATE: [Self; 7] = [
        Self::Databases,
        Self::Leases,
        Self::Sessions,
        Self::Snapshots,
        Self::Time,
        Self::Companions,
        Self::Divergence,
    ];

    /// Returns whether kontiki rejects two features together. No other pair is left out.
    #[must_use]
    pub fn conflicts_with(self, other: Self) -> bool {
        // A host rejects the setting of a witness.
        matches!((self, other), (Self::Groups, Self::Witness) | (Self::Witness, Self::Groups))
    }

    /// Returns whether the options of a run have this feature.
    #[must_use]
    pub fn is_on(self, options: &Options) -> bool {
        (self.plugin().is_on)(options)
    }

    fn plugin(self) -> &'static Plugin {
        match self {
            Self::Groups => &groups::PLUGIN,
            Self::Witness => &witness::PLUGIN,
            Self::LostDisks => &lost_disks::PLUGIN,
            Self::Databases => &databases::PLUGIN,
            Self::Learners => &settings::LEARNERS,
            Self::Leases => &settings::LEASES,
            Self::Restores => &restores::PLUGIN,
            Self::Sessions => &settings::SESSIONS,
            Self::Snapshots => &settings::SNAPSHOTS,
            Self::Time => &time::PLUGIN,
            Self::Upgrades => &upgrades::PLUGIN,
            Self::Companions => &companions::PLUGIN,
            Self::Divergence => &divergence::PLUGIN,
        }
    }
}

/// What a feature adds to a run.
pub(crate) struct Plugin {
    /// The share of the runs that have the feature.
    percent: u8,
    switch_on: fn(&mut Options, &mut Rng),
    is_on: fn(&Options) -> bool,
    /// The situations of which one proves that a run has really used the feature.
    evidence: &'static [&'static str],
    /// Draws the faults that only this feature has.
    pub(crate) draw_faults: fn(&Options) -> Vec<Timed>,
    /// Checks what must hold at each moment, and injects faults that wait for a moment.
    pub(crate) check: fn(&mut Run),
    /// Checks the cluster after all faults have ended. The clients may still work.
    pub(crate) check_after_healing: fn(&mut Run),
}

impl Plugin {
    /// A feature without faults and checks of its own.
    const PLAIN: Self = Self {
        percent: 0,
        switch_on: |_, _| (),
        is_on: |_| false,
        evidence: &[],
        draw_faults: |_| Vec::new(),
        check: |_| (),
        check_after_healing: |_| (),
    };
}

impl Options {
    /// Switches each of these features on in its share of the seeds, and draws trials and disks.
    pub(crate) fn draw_features(&mut self, features: &[Feature]) {
        for &feature in features {
            let mut rng = stream(self.seed ^ ((feature as u64) << 48), Stream::Features);
            let mut others = Feature::ALL.into_iter().filter(|other| other.is_on(self));
            let is_possible = !others.any(|other| other.conflicts_with(feature));
            let is_drawn = rng.u8(..100) < feature.plugin().percent;
            if is_drawn && is_possible && !feature.is_on(self) {
                (feature.plugin().switch_on)(self, &mut rng);
            }
        }

        self.trials = Trial::draw(&mut stream(self.seed, Stream::Trials));
        self.fast_elections = stream(self.seed, Stream::FastElections).u8(..8) > 0;
        self.drains = stream(self.seed, Stream::Drains).bool();
        self.draw_disks();
    }

    /// Switches off the features that other options rule out, after a user has changed those.
    #[doc(hidden)]
    pub fn drop_impossible_features(&mut self) {
        let has_files = self.disk == DiskKind::Bytes;
        if !has_files {
            self.groups = 0;
        }
        self.witness &= self.voters == 2 && self.groups == 0 && self.batches;

        if !has_files || !self.has_list || !self.batches {
            self.lost_disks = None;
        }
        if self.groups > 0 && self.lost_disks.is_some() {
            self.lost_disks = Some(LossLimit::Minority);
        }

        if self.volume_bytes().is_none() {
            self.outgrowth = None;
        }

        self.database &= self.batches;
        self.companions &= self.batches;
        self.corrupts_state &= self.batches && self.compare_states;
    }
}

/// Returns the features of a run.
pub(crate) fn plugins(options: &Options) -> Vec<&'static Plugin> {
    Feature::ALL.into_iter().filter(|feature| feature.is_on(options)).map(Feature::plugin).collect()
}
