//! Searches for a linearization of one register, one slice at a time.

use super::events::{Event, Events};
use super::register::{Need, Register, Step};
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
    left: Vec<Left>,
    has_rejections: bool,
    state: usize,
    /// The fingerprint of the executed steps.
    taken: u128,
    visited: VisitedSet,
    path: Vec<Frame>,
    cursor: usize,
    /// The number of remaining steps that must take effect.
    open: usize,
    /// A contradiction was found without a search.
    contradiction: bool,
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
struct Left {
    /// Steps whose response depends on the value.
    mentions: u32,
    /// Steps that must take effect while the register has this value.
    needs: u32,
    writers: u32,
}

struct Frame {
    step: usize,
    state: usize,
    /// `true` if executing the step at another position cannot help.
    forced: bool,
}

enum Action {
    Backtrack,
    Skip,
    Take,
}

impl Search {
    pub(super) fn new(mut register: Register) -> Self {
        register.drop_unobserved_writes();
        let has_rejections = register.has_rejections();
        let contradiction = zones::contradict(&register);

        let steps = register.steps;
        let mut left = vec![Left::default(); register.values];
        for step in &steps {
            count(&mut left, step, |number| *number += 1);
        }

        let events = Events::new(&steps);
        let cursor = events.first();
        let open = steps.iter().filter(|step| step.end.is_some()).count();
        Self {
            steps,
            events,
            left,
            has_rejections,
            state: 0,
            taken: 0,
            visited: VisitedSet::default(),
            path: Vec::new(),
            cursor,
            open,
            contradiction,
        }
    }

    /// Continues for at most `slice` steps, which are subtracted from `budget`, with at most
    /// `memory_bytes` for visited states.
    pub(super) fn run(&mut self, budget: &mut u64, slice: u64, memory_bytes: usize) -> Progress {
        if self.contradiction {
            return Progress::NotLinearizable;
        }

        let reserve = budget.saturating_sub(slice);
        while self.open > 0 {
            if *budget == reserve {
                return Progress::More;
            }
            if !self.visited.reserve(memory_bytes) {
                return Progress::OutOfMemory;
            }

            *budget -= 1;
            let action = match self.events.at(self.cursor) {
                Event::Call(step) => self.take(step),
                Event::End | Event::Return => Action::Backtrack,
            };
            match action {
                Action::Backtrack => {
                    let has_alternative = self.back();
                    if !has_alternative {
                        return Progress::NotLinearizable;
                    }
                }
                Action::Skip => self.cursor = self.events.after(self.cursor),
                Action::Take => self.cursor = self.events.first(),
            }
        }
        Progress::Linearizable
    }

    /// Executes the step `index` next, if this can lead to a new state. Returns how the search
    /// continues.
    fn take(&mut self, index: usize) -> Action {
        let step = self.steps[index];
        let is_response_correct = match step.need {
            Need::Any => true,
            Need::Equal(value) => self.state == value,
            Need::Other(value) => self.state != value,
        };
        if !is_response_correct {
            return Action::Skip;
        }

        // Remove the step from the remaining ones on trial, to see what they could still observe.
        let before = self.visible_value(self.state);
        count(&mut self.left, &step, |number| *number -= 1);
        let state = step.set.unwrap_or(self.state);
        let after = self.visible_value(state);
        let left = self.left[self.state];
        let loses_needed_value = state != self.state && left.needs > 0 && left.writers == 0;
        // A change between two values that no remaining step mentions matters only to a rejected
        // compare-and-set, which such a write may explain later.
        let idle =
            step.set.is_none() || (before == after && after.is_none() && !self.has_rejections);
        let forced = idle && step.end.is_some();
        let useless = before == after && step.end.is_none();

        // Undo the trial if it is a dead end, or leads to a state that was visited before.
        let taken = self.taken ^ spread(index as u64);
        // Values count down from the maximum, so that they differ from the indexes of steps.
        let value_code = after.map_or(u64::MAX, |value| u64::MAX - 1 - value as u64);
        let fingerprint = taken ^ spread(value_code);
        if loses_needed_value || useless || !self.visited.insert(fingerprint) {
            count(&mut self.left, &step, |number| *number += 1);
            return if forced { Action::Backtrack } else { Action::Skip };
        }

        self.path.push(Frame { step: index, state: self.state, forced });
        self.events.take(index);
        self.state = state;
        self.taken = taken;
        if step.end.is_some() {
            self.open -= 1;
        }
        Action::Take
    }

    /// Returns to the last step that could be executed later instead. Returns `false` if there is
    /// none.
    fn back(&mut self) -> bool {
        while let Some(frame) = self.path.pop() {
            let step = &self.steps[frame.step];
            self.events.put_back(frame.step);
            self.state = frame.state;
            self.taken ^= spread(frame.step as u64);
            if step.end.is_some() {
                self.open += 1;
            }
            count(&mut self.left, step, |number| *number += 1);
            if !frame.forced {
                self.cursor = self.events.after(frame.step);
                return true;
            }
        }
        false
    }

    /// Returns the value of the register, or `None` if no remaining step mentions it.
    fn visible_value(&self, state: usize) -> Option<usize> {
        Some(state).filter(|state| self.left[*state].mentions > 0)
    }
}

/// Adds `step` to the remaining steps, or removes it.
fn count(left: &mut [Left], step: &Step, change: fn(&mut u32)) {
    match step.need {
        Need::Any => {}
        Need::Equal(value) => {
            change(&mut left[value].mentions);
            if step.end.is_some() {
                change(&mut left[value].needs);
            }
        }
        Need::Other(value) => change(&mut left[value].mentions),
    }
    if let Some(value) = step.set {
        change(&mut left[value].writers);
    }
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
