//! Makes visible which invariants a run has really checked.
//!
//! A check that skips itself, or accepts a failure, could hide a regression. Each such place calls
//! [`State::excuse`] with its reason, and CI fails if a reason becomes more frequent. A condition
//! that belongs to an invariant needs no excuse, nor does a trial that a run has not drawn.

use std::collections::BTreeSet;

use serde::Serialize;

use super::{Checker, Invariant, State};

/// The invariants that a run has checked, and the checks that it has skipped or excused.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Leniency {
    /// The invariants that were checked at least once.
    pub checked: BTreeSet<Invariant>,
    /// The invariants that were excused at least once, each with the reason.
    pub excused: BTreeSet<(Invariant, &'static str)>,
}

impl Leniency {
    /// Adds the checks of another group in the same run.
    pub(crate) fn add(&mut self, other: Self) {
        self.checked.extend(other.checked);
        self.excused.extend(other.excused);
    }
}

impl Checker {
    /// Records a check whose failure its caller reports with [`Self::violated`].
    pub(crate) fn checks(&self, invariant: Invariant) {
        self.lock().checks(invariant);
    }

    pub(crate) fn excuse(&self, invariant: Invariant, reason: &'static str) {
        self.lock().excuse(invariant, reason);
    }

    pub(crate) fn leniency(&self) -> Leniency {
        self.lock().leniency.clone()
    }
}

impl State {
    pub(super) fn checks(&mut self, invariant: Invariant) {
        if self.places.reason_to_ignore(invariant).is_none() {
            self.leniency.checked.insert(invariant);
        }
    }

    /// Records that a check is skipped, or that its failure does not count.
    pub(super) fn excuse(&mut self, invariant: Invariant, reason: &'static str) {
        if self.leniency.excused.insert((invariant, reason)) {
            self.note(|| format!("{invariant:?} is excused: {reason}"));
        }
    }
}
