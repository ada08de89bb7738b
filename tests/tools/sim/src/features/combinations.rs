//! Counts in how many runs two features, or a feature and a kind of faults, have really occurred.

use std::fmt;

use super::Feature;
use crate::options::{Kind, Options};
use crate::run::Report;
use crate::sometimes::{Cause, Sometimes};

/// Two features, or a feature and a kind of faults.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Combination {
    /// Two features.
    Features(Feature, Feature),
    /// A feature and a kind of faults.
    Fault(Feature, Kind),
}

impl Combination {
    /// Returns all combinations that kontiki supports.
    pub fn all() -> impl Iterator<Item = Self> {
        Feature::ALL.into_iter().flat_map(|first| {
            let others = Feature::ALL.into_iter().filter(move |&second| first < second);
            let others = others.filter(move |&second| !first.conflicts_with(second));
            let faults = Kind::ALL.into_iter().map(move |kind| Self::Fault(first, kind));
            others.map(move |second| Self::Features(first, second)).chain(faults)
        })
    }

    /// Returns the combinations that have occurred in a run. An option alone does not count: the
    /// report must have a situation that proves its effect.
    #[must_use]
    pub fn of_run(options: &Options, report: &Report) -> Vec<Self> {
        let has_seen = |name: &str| report.sometimes.contains_key(name);
        let is_used = |feature: &Feature| {
            feature.is_on(options) && feature.plugin().evidence.iter().any(|name| has_seen(name))
        };
        let features: Vec<Feature> = Feature::ALL.into_iter().filter(is_used).collect();

        let seen = Sometimes::all().into_iter().filter(|situation| has_seen(situation.name));
        let only_kind = |situation: Sometimes| match situation.cause {
            Cause::Kinds(&[kind]) => Some(kind),
            _ => None,
        };
        let kinds: Vec<Kind> =
            seen.filter_map(only_kind).filter(|&kind| options.has(kind)).collect();

        let has_occurred = |combination: &Self| match combination {
            Self::Features(first, second) => features.contains(first) && features.contains(second),
            Self::Fault(first, kind) => features.contains(first) && kinds.contains(kind),
        };
        Self::all().filter(has_occurred).collect()
    }
}

impl fmt::Display for Combination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Features(first, second) => write!(f, "{first:?} and {second:?}"),
            Self::Fault(feature, kind) => write!(f, "{feature:?} under {kind:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sometimes::is_known;

    #[test]
    fn all_evidence_is_a_known_situation() {
        let mut names = Feature::ALL.into_iter().flat_map(|one| one.plugin().evidence);
        assert_eq!(names.find(|name| !is_known(name)), None);
    }

    #[test]
    fn seeds_draw_each_supported_pair_and_no_rejected_one() {
        let all: Vec<Options> = (1..=1_000).map(Options::from_seed).collect();
        for (one, two) in
            Feature::ALL.into_iter().flat_map(|one| Feature::ALL.map(|two| (one, two)))
        {
            let runs = all.iter().filter(|run| one.is_on(run) && two.is_on(run)).count();
            match one.conflicts_with(two) {
                true => assert_eq!(runs, 0, "{one:?} and {two:?}"),
                false => assert!(runs >= 20, "{one:?} and {two:?} are in {runs} runs"),
            }
        }
    }
}
