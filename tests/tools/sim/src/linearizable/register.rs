//! The operations on one key, in the form that the search needs.

use std::collections::BTreeMap;

use crate::history::{Call, History, Moment, Operation, Outcome, Response};

/// The register of one key with all its operations.
#[derive(Clone)]
pub(super) struct Register {
    /// The number of different values in the steps. Value 0 is the empty register.
    pub(super) values: usize,
    pub(super) steps: Vec<Step>,
}

/// An operation, with the value that it requires and the value that it leaves.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) call: Moment,
    /// `None` if the operation may never take effect.
    pub(super) end: Option<Moment>,
    pub(super) need: Need,
    /// The new value, or `None` if the operation changes nothing.
    pub(super) set: Option<usize>,
    /// The position of the operation in the history.
    pub(super) source: usize,
}

/// The required value of the register, so that the response is correct.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Need {
    Any,
    Equal(usize),
    Other(usize),
}

impl Register {
    /// Returns the registers of a history by key. Operations that were not applied and reads
    /// without a response are left out.
    pub(super) fn all(history: &History) -> BTreeMap<u64, Self> {
        let mut registers = BTreeMap::<u64, (Self, BTreeMap<u64, usize>)>::new();
        for (source, operation) in history.operations().iter().enumerate() {
            let (register, names) = registers.entry(operation.request.key).or_default();
            let name = |value: Option<u64>| {
                let Some(value) = value else { return EMPTY };
                let fresh = names.len() + 1;
                *names.entry(value).or_insert(fresh)
            };
            register.steps.extend(step(operation, source, name));
            register.values = names.len() + 1;
        }
        registers.into_iter().map(|(key, (register, _))| (key, register)).collect()
    }

    /// Returns whether a response only shows that the register did not contain a value.
    pub(super) fn has_rejections(&self) -> bool {
        self.steps.iter().any(|step| matches!(step.need, Need::Other(_)))
    }

    /// Removes writes with an unknown outcome that no operation can have observed.
    ///
    /// Such a write is only useful if a step that requires its value follows immediately. Without
    /// such a step, the search would try it again and again.
    ///
    /// If there are rejected compare-and-sets, all writes stay, because any write explains a
    /// rejection.
    pub(super) fn drop_unobserved_writes(&mut self) {
        if self.has_rejections() {
            return;
        }
        let mut needed = vec![false; self.values];
        for step in &self.steps {
            if let Need::Equal(value) = step.need {
                needed[value] = true;
            }
        }
        let seen = |step: &Step| step.end.is_some() || step.set.is_none_or(|value| needed[value]);
        self.steps.retain(seen);
    }
}

impl Default for Register {
    fn default() -> Self {
        Self { values: 1, steps: Vec::new() }
    }
}

/// Converts the operation at position `source` of the history to a step. Returns `None` if it can
/// neither change nor constrain the register. `number_of` maps each value to a small number.
fn step(
    operation: &Operation,
    source: usize,
    mut number_of: impl FnMut(Option<u64>) -> usize,
) -> Option<Step> {
    let (response, end) = match operation.outcome {
        Outcome::Done { at, response, .. } => (response, Some(at)),
        Outcome::NotApplied { .. } => return None,
        Outcome::Unknown if operation.request.call == Call::Read => return None,
        // Treat an unknown write as applied, but without an end, so that the search may also leave
        // it out. Leaving it out covers a compare-and-set that was rejected.
        Outcome::Unknown => (Response::Applied, None),
    };

    // Derive what the register must have held (`need`), and the value written, if any (`set`).
    let observed = match response {
        Response::Applied | Response::Refused => Need::Any,
        Response::Found { value } => Need::Equal(number_of(value)),
    };
    let (need, set) = match operation.request.call {
        Call::CompareAndSet { expected, value } => match response {
            Response::Applied => (Need::Equal(number_of(expected)), Some(number_of(Some(value)))),
            Response::Found { value: previous_value } if previous_value == expected => {
                (observed, Some(number_of(Some(value))))
            }
            Response::Found { .. } => (observed, None),
            // The register held any value other than the expected one.
            Response::Refused => (Need::Other(number_of(expected)), None),
        },
        Call::Delete => (observed, Some(EMPTY)),
        Call::Read => (observed, None),
        Call::Write { value } => (observed, Some(number_of(Some(value)))),
    };
    Some(Step { call: operation.invoked, end, need, set, source })
}

/// The number of the value that an empty register has.
pub(super) const EMPTY: usize = 0;
