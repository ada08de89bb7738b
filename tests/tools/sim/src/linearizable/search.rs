//! Searches for a linearization of one register, one slice at a time.

use super::events::{Event, Events};
use super::register::{EMPTY, Need, Register, Step};
use super::visited::VisitedSet;
use super::zones;

/// A depth-first search over all orders that are consistent with real time. It uses the algorithm
/// of Wing and Gong, with Lowe's set of visited states.
///
/// A state consists of the executed steps and the value of the register. The set stores only
/// fingerprints. Three rules reduce the search. They are exact and do not require unique values:
///
/// - All values that no remaining step mentions are equivalent.
/// - A step that changes nothing is executed as soon as its response is correct, because this
///   excludes no order.
/// - A value that is still required is not overwritten if no remaining step writes it again.
pub(super) struct Search {
    steps: Vec<Step>,
    events: Events,
    /// For each value: the remaining steps that mention it.
    remaining_uses: Vec<Uses>,
    has_rejections: bool,
    value: usize,
    /// The fingerprint of the executed steps.
    executed_hash: u128,
    visited: VisitedSet,
    path: Vec<Frame>,
    cursor: usize,
    /// The number of remaining steps that must take effect.
    required_steps: usize,
    /// A contradiction was found without a search.
    has_contradiction: bool,
}

/// The result of a slice.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Progress {
    Linearizable,
    More,
    NotLinearizable,
    /// The memory limit was reached.
    OutOfMemory,
}

#[derive(Clone, Copy, Default)]
struct Uses {
    /// Steps whose response depends on the value.
    mentions: u32,
    /// Steps that must take effect while the register has this value.
    needs: u32,
    writers: u32,
}

struct Frame {
    step: usize,
    value: usize,
    /// `true` if executing the step at another position cannot help.
    forced: bool,
}

/// The value of the register before and after a step. A value is visible if the response of a
/// remaining step depends on it. All other values are equivalent, and become `None`.
#[derive(Clone, Copy)]
struct VisibleChange {
    before: Option<usize>,
    after: Option<usize>,
}

enum Action {
    Backtrack,
    Skip,
    Take,
}

impl Search {
    /// Prepares the search for a linearization of the operations (steps) on one register.
    pub(super) fn new(mut register: Register) -> Self {
        // Save work: drop uncertain writes that nothing has observed, and look for contradictions
        // that show without a search. Rejections are failed compare-and-sets.
        register.drop_unobserved_writes();
        let has_rejections = register.has_rejections();
        let has_contradiction = zones::contradict(&register);

        let steps = register.steps;
        // Count for each value how many steps observe and write it.
        let mut remaining_uses = vec![Uses::default(); register.values];
        for step in &steps {
            update_uses(&mut remaining_uses, step, |count| *count += 1);
        }

        let events = Events::new(&steps);
        let cursor = events.first();
        // A step without an end has an unknown outcome, so a linearization may leave it out.
        let required_steps = steps.iter().filter(|step| step.end.is_some()).count();
        Self {
            steps,
            events,
            remaining_uses,
            has_rejections,
            value: EMPTY,
            executed_hash: 0,
            visited: VisitedSet::default(),
            path: Vec::new(),
            cursor,
            required_steps,
            has_contradiction,
        }
    }

    /// Continues the depth-first search for a linearization, for at most `max_moves` moves, which
    /// are subtracted from `budget`. The visited states may use `memory_bytes`. Returns
    /// `Progress::More` if the moves run out before there is a result.
    ///
    /// The cursor walks over the remaining calls and returns in the order of time, and tries each
    /// call as the next operation.
    pub(super) fn run(
        &mut self,
        budget: &mut u64,
        max_moves: u64,
        memory_bytes: usize,
    ) -> Progress {
        if self.has_contradiction {
            return Progress::NotLinearizable;
        }

        let budget_at_pause = budget.saturating_sub(max_moves);
        while self.required_steps > 0 {
            if *budget == budget_at_pause {
                return Progress::More;
            }
            if !self.visited.reserve(memory_bytes) {
                return Progress::OutOfMemory;
            }

            *budget -= 1;
            let action = match self.events.at(self.cursor) {
                Event::Call(step) => self.try_step(step),
                // No candidate is left: later calls cannot precede an operation that has returned.
                Event::End | Event::Return => Action::Backtrack,
            };
            match action {
                Action::Backtrack => {
                    let has_alternative = self.backtrack();
                    if !has_alternative {
                        return Progress::NotLinearizable;
                    }
                }
                Action::Skip => self.cursor = self.events.after(self.cursor),
                // The step was executed. Look for its successor among all remaining calls.
                Action::Take => self.cursor = self.events.first(),
            }
        }
        Progress::Linearizable
    }

    /// Tries the operation `index` as the next one of the linearization.
    ///
    /// Returns `Take` if it was executed, `Skip` if another operation should be tried in its place,
    /// and `Backtrack` if no other operation can succeed here either.
    fn try_step(&mut self, index: usize) -> Action {
        let step = self.steps[index];
        if !self.is_response_correct(&step) {
            return Action::Skip;
        }

        // Tentatively remove the step from the remaining ones.
        let new_value = step.set.unwrap_or(self.value);
        let before = self.visible_value(self.value);
        update_uses(&mut self.remaining_uses, &step, |number| *number -= 1);
        let change = VisibleChange { before, after: self.visible_value(new_value) };
        let forced = self.is_forced(&step, change);

        if !self.loses_needed_value(new_value) && !is_useless(&step, change) {
            let executed_hash = self.executed_hash ^ spread(index as u64);
            let is_new_state = self.visited.insert(fingerprint(executed_hash, change.after));
            if is_new_state {
                self.execute(index, executed_hash, forced);
                return Action::Take;
            }
        }

        // The step leads nowhere new, so undo its removal.
        update_uses(&mut self.remaining_uses, &step, |number| *number += 1);
        if forced { Action::Backtrack } else { Action::Skip }
    }

    /// Returns whether the current value of the register explains the response of a step.
    fn is_response_correct(&self, step: &Step) -> bool {
        match step.need {
            Need::Any => true,
            Need::Equal(value) => self.value == value,
            Need::Other(value) => self.value != value,
        }
    }

    /// Returns whether executing a step later cannot help: it is required, and has no effect.
    fn is_forced(&self, step: &Step, change: VisibleChange) -> bool {
        // An invisible write has no effect, unless it could explain a rejected compare-and-set.
        let is_invisible = change.before.is_none() && change.after.is_none();
        let has_no_effect = step.set.is_none() || (is_invisible && !self.has_rejections);
        step.end.is_some() && has_no_effect
    }

    /// Returns whether `new_value` overwrites a value that a remaining step needs, and that no
    /// remaining step writes again.
    fn loses_needed_value(&self, new_value: usize) -> bool {
        let uses = self.remaining_uses[self.value];
        new_value != self.value && uses.needs > 0 && uses.writers == 0
    }

    /// Appends a step to the linearization. The caller has removed it from `remaining_uses`, and
    /// included it in `executed_hash`.
    fn execute(&mut self, index: usize, executed_hash: u128, forced: bool) {
        let step = self.steps[index];
        self.path.push(Frame { step: index, value: self.value, forced });
        self.events.take(index);
        self.value = step.set.unwrap_or(self.value);
        self.executed_hash = executed_hash;
        if step.end.is_some() {
            self.required_steps -= 1;
        }
    }

    /// Returns to the last step that could be executed later instead. Returns `false` if there is
    /// none.
    fn backtrack(&mut self) -> bool {
        while let Some(frame) = self.path.pop() {
            let step = &self.steps[frame.step];
            self.events.put_back(frame.step);
            self.value = frame.value;
            self.executed_hash ^= spread(frame.step as u64);
            if step.end.is_some() {
                self.required_steps += 1;
            }
            update_uses(&mut self.remaining_uses, step, |number| *number += 1);
            if !frame.forced {
                self.cursor = self.events.after(frame.step);
                return true;
            }
        }
        false
    }

    /// Returns the value of the register, or `None` if no remaining step mentions it.
    fn visible_value(&self, value: usize) -> Option<usize> {
        Some(value).filter(|value| self.remaining_uses[*value].mentions > 0)
    }
}

/// Returns whether a step has an unknown outcome and no visible effect, so that leaving it out is
/// just as good.
fn is_useless(step: &Step, change: VisibleChange) -> bool {
    step.end.is_none() && change.before == change.after
}

/// Adds `step` to the remaining steps, or removes it.
fn update_uses(remaining_uses: &mut [Uses], step: &Step, change: fn(&mut u32)) {
    match step.need {
        Need::Any => {}
        Need::Equal(value) => {
            change(&mut remaining_uses[value].mentions);
            if step.end.is_some() {
                change(&mut remaining_uses[value].needs);
            }
        }
        Need::Other(value) => change(&mut remaining_uses[value].mentions),
    }
    if let Some(value) = step.set {
        change(&mut remaining_uses[value].writers);
    }
}

/// Identifies a state of the search: the set of executed steps, and the value of the register.
fn fingerprint(executed_hash: u128, visible_value: Option<usize>) -> u128 {
    // Values count down from the maximum, so that they differ from the indexes of steps.
    let value_code = visible_value.map_or(u64::MAX, |value| u64::MAX - 1 - value as u64);
    executed_hash ^ spread(value_code)
}

/// Maps a small number to 128 random-looking bits. The exclusive or of these values identifies a
/// set of numbers.
fn spread(number: u64) -> u128 {
    let half = |seed: u64| {
        // The finalizer of splitmix64.
        let mut bits = number.wrapping_add(seed).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        u128::from(bits ^ (bits >> 31))
    };
    half(0x0123_4567_89ab_cdef) << 64 | half(0x9e37_79b9)
}
