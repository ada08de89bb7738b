//! Checks whether a history is linearizable.
//!
//! A history is linearizable if each operation that took effect can be assigned a point in time
//! between its invocation and its response, so that a map which executes the operations in this
//! order returns the same responses. There are two checks:
//!
//! - [`check_log_order()`] tries only the order of the log. It needs a millisecond for ten thousand
//!   operations, and its success is a proof. Run it on every history.
//! - [`check`] searches all orders and does not use the log indexes. Its failure is a proof too.
//!   Use it when the first check fails, or when the indexes themselves may be wrong.
//!
//! The search takes exponential time in the worst case, so it has a [`Budget`] and a third result:
//! a run whose history is [`CheckResult::Unknown`] has not passed.

mod events;
mod explain;
mod log_order;
mod register;
mod search;
mod visited;
mod zones;

#[cfg(test)]
mod tests;

use std::fmt;

use crate::history::{History, Operation};

pub use log_order::{Violation, check_log_order};

use register::Register;
use search::{Progress, Search};

/// Searches for a linearization of `history`.
///
/// Each key is a separate register with its own search. The searches take turns, so that a
/// difficult key does not prevent the detection of a violation in another one. The remaining budget
/// is used to find a small counterexample.
pub fn check(history: &History, budget: Budget) -> CheckResult {
    let mut budget = budget;
    let registers = Register::all(history);
    let searches = registers.iter().map(|(key, register)| (*key, Search::new(register.clone())));
    let mut open: Vec<(u64, Search)> = searches.collect();

    while !open.is_empty() {
        let steps_before = budget.steps;
        let keys_before = open.len();
        open = match continue_searches(open, &mut budget) {
            Ok(still_open) => still_open,
            Err(key) => {
                let counterexample = explain::explain(history, key, &registers[&key], budget);
                return CheckResult::NotLinearizable(counterexample);
            }
        };

        // If no search has advanced or ended, the steps are used up, or all searches lack memory.
        let is_stuck = budget.steps == steps_before && open.len() == keys_before;
        if is_stuck {
            let limit = if budget.steps == 0 { Limit::Steps } else { Limit::Memory };
            let keys = open.into_iter().map(|(key, _)| key).collect();
            return CheckResult::Unknown(Undecided { keys, limit });
        }
    }
    CheckResult::Linearizable
}

/// Continues each search for one slice, with an equal share of the memory. Searches that need more
/// memory receive it when others have ended. Returns the unfinished searches, or a key that is not
/// linearizable.
fn continue_searches(
    open: Vec<(u64, Search)>,
    budget: &mut Budget,
) -> Result<Vec<(u64, Search)>, u64> {
    let share = budget.memory_bytes / open.len();
    let mut still_open = Vec::with_capacity(open.len());
    for (key, mut search) in open {
        match search.run(&mut budget.steps, SLICE, share) {
            Progress::Linearizable => {}
            Progress::More | Progress::OutOfMemory => still_open.push((key, search)),
            Progress::NotLinearizable => return Err(key),
        }
    }
    Ok(still_open)
}

/// The resources that a search may use.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "callers build it by literal")]
pub struct Budget {
    /// The maximum number of steps, in each of which the search examines an operation. It executes
    /// about ten million steps per second.
    pub steps: u64,
    /// The maximum memory for visited states, over all keys. In addition, the search needs about
    /// 300 bytes for each operation of the history.
    pub memory_bytes: usize,
}

impl Default for Budget {
    /// 20 million steps and 256 MiB, which take a few seconds.
    fn default() -> Self {
        Self { steps: 20_000_000, memory_bytes: 256 << 20 }
    }
}

/// The result of a search.
#[derive(Clone, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_enums, reason = "there is no fourth result")]
pub enum CheckResult {
    /// There is an order that explains all responses.
    Linearizable,
    /// There is no such order.
    NotLinearizable(Counterexample),
    /// The budget was not sufficient. A run with such a history has not passed.
    Unknown(Undecided),
}

/// Operations on one key that no order explains. It contains as few operations as the search could
/// find within its budget.
///
/// Operations that are not necessary for the contradiction are left out, possibly also the write of
/// a value that a response contains.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Counterexample {
    /// The key.
    pub key: u64,
    /// The operations, in order of invocation.
    pub operations: Vec<Operation>,
    /// The number of operations on this key in the history.
    pub out_of: usize,
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, operations, out_of } = self;
        let shown = operations.len();
        write!(
            f,
            "no order explains the operations on key {key}, such as these {shown} of \
             {out_of}:"
        )?;
        for operation in operations {
            write!(f, "\n  {operation}")?;
        }
        Ok(())
    }
}

/// The keys that the search could not decide, and the reason.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Undecided {
    /// The undecided keys. All others are linearizable.
    pub keys: Vec<u64>,
    /// The part of the budget that was exhausted.
    pub limit: Limit,
}

impl fmt::Display for Undecided {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "keys {:?} are undecided: out of {}", self.keys, self.limit)
    }
}

/// A part of the budget.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Limit {
    /// [`Budget::memory_bytes`].
    Memory,
    /// [`Budget::steps`].
    Steps,
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Memory => f.write_str("memory"),
            Self::Steps => f.write_str("steps"),
        }
    }
}

/// The number of steps after which the search continues with the next key.
const SLICE: u64 = 4096;
