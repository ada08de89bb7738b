//! Reduces a contradictory register to a few operations that show the reason.

use crate::history::{History, Operation, Outcome};

use super::register::{EMPTY, Need, Register, Step};
use super::search::{Progress, Search};
use super::{Budget, Counterexample};

/// Removes as many operations from `register` as possible so that still no order explains the rest,
/// within the remaining budget.
///
/// Only removes parts that cannot make a linearizable register contradictory: a step that changes
/// nothing, or a value with all steps that depend on it. Writes that were not applied but whose
/// value was read are added to the result.
pub(super) fn explain(
    history: &History,
    key: u64,
    register: &Register,
    budget: Budget,
) -> Counterexample {
    let steps = shrink(register, budget);
    let recorded = history.operations();
    let mut operations: Vec<Operation> = steps.iter().map(|step| recorded[step.source]).collect();

    let on_key = || recorded.iter().filter(|operation| operation.request.key == key);
    let not_applied = |operation: &&Operation| {
        // An empty register does not prove a particular delete.
        let written = operation.request.call.leaves().filter(Option::is_some);
        let seen = |other: &Operation| written.is_some() && other.previous_value() == written;
        matches!(operation.outcome, Outcome::NotApplied { .. }) && operations.iter().any(seen)
    };
    let seen_nevertheless: Vec<Operation> = on_key().filter(not_applied).copied().collect();
    operations.extend(seen_nevertheless);

    operations.sort_by_key(|operation| operation.invoked);
    Counterexample { key, operations, out_of: on_key().count() }
}

/// A part that can be removed.
#[derive(Clone, Copy)]
pub(super) enum Part {
    /// The step with this number, which changes nothing.
    Step(usize),
    /// All writes of this value.
    Value(usize),
}

/// Reduces the operations on a register to a small counterexample that is still not linearizable.
///
/// A removable part is either a value with all its writes, or one operation that changes nothing.
/// Delta debugging tries to remove halves of the parts, then quarters, and so on, until the budget
/// is exhausted.
fn shrink(register: &Register, mut budget: Budget) -> Vec<Step> {
    let mut parts = parts(register);
    let mut best = register.clone();
    let mut chunk_len = parts.len();
    while chunk_len > 1 {
        chunk_len = chunk_len.div_ceil(2);
        let mut start = 0;
        while start < parts.len() {
            let end = parts.len().min(start + chunk_len);
            let kept_parts: Vec<Part> =
                parts[..start].iter().chain(&parts[end..]).copied().collect();
            let candidate = only(register, &kept_parts);

            // `budget.steps` counts units of work. Building the register costs one per operation.
            let cost = candidate.steps.len() as u64 + 1;
            let Some(left) = budget.steps.checked_sub(cost) else { return best.steps };
            budget.steps = left;

            // A single attempt must not use the whole budget.
            let attempt_budget = budget.steps / MIN_ATTEMPTS;
            let mut search = Search::new(candidate.clone());
            let progress = search.run(&mut budget.steps, attempt_budget, budget.memory_bytes);
            if progress == Progress::NotLinearizable {
                // The chunk was not needed. The next chunk now begins at `start`.
                parts = kept_parts;
                best = candidate;
            } else {
                start = end;
            }
        }
    }
    best.steps
}

/// Returns all parts that can be removed.
pub(super) fn parts(register: &Register) -> Vec<Part> {
    let steps = register.steps.iter().enumerate();
    let idle = steps.filter(|(_, step)| step.set.is_none()).map(|(index, _)| Part::Step(index));
    (0..register.values).map(Part::Value).chain(idle).collect()
}

/// Returns a register with only the listed values and read-only steps.
///
/// The removal must not create a contradiction, so no remaining step may depend on a removed value.
pub(super) fn only(register: &Register, parts: &[Part]) -> Register {
    let mut keeps_value = vec![false; register.values];
    let mut keeps_read = vec![false; register.steps.len()];
    for part in parts {
        match *part {
            Part::Step(index) => keeps_read[index] = true,
            Part::Value(value) => keeps_value[value] = true,
        }
    }
    let has_removed_values = keeps_value.contains(&false);

    let mut steps = Vec::new();
    for (index, step) in register.steps.iter().enumerate() {
        let is_kept = match step.set {
            Some(written) => keeps_value[written],
            None => keeps_read[index],
        };
        if !is_kept {
            continue;
        }

        // A rejected compare-and-set may have found any of the removed values.
        let is_rejection = matches!(step.need, Need::Other(_));
        if has_removed_values && is_rejection {
            continue;
        }
        // If the step has observed a removed value, a write forgets that, and a read is dropped.
        if let Some(step) = without_removed_observation(step, &keeps_value) {
            steps.push(step);
        }
    }

    // Without the removed values, some deletes no longer have an observable effect.
    if has_removed_values {
        drop_idle_deletes(&mut steps);
    }
    Register { values: register.values, steps }
}

/// Returns what remains of a step that may have observed a removed value. If it has, a write stays
/// without that observation, and a read is dropped.
fn without_removed_observation(step: &Step, keeps_value: &[bool]) -> Option<Step> {
    match step.need {
        Need::Equal(value) if !keeps_value[value] => {
            step.set.is_some().then_some(Step { need: Need::Any, ..*step })
        }
        _ => Some(*step),
    }
}

/// Removes deletes without an observable effect: those that ended before the first write, and those
/// that began after the last operation that found the register empty.
fn drop_idle_deletes(steps: &mut Vec<Step>) {
    let writes = steps.iter().filter(|step| step.set.is_some_and(|value| value != EMPTY));
    let first_write = writes.map(|step| step.call).min();
    let observations = || steps.iter().filter(|step| step.need == Need::Equal(EMPTY));
    // An observation without an end may follow any delete.
    let have_all_ended = observations().all(|step| step.end.is_some());
    let last_observation = observations().filter_map(|step| step.end).max();

    steps.retain(|step| {
        let early = step.end.is_some_and(|end| first_write.is_none_or(|write| end < write));
        let late = have_all_ended && last_observation.is_none_or(|end| end < step.call);
        step.set != Some(EMPTY) || !(early || late)
    });
}

const MIN_ATTEMPTS: u64 = 16;
