//! A fast check, which tests whether the order of the log explains all responses.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use crate::history::{Call, History, Moment, Operation, Outcome, Response};

/// Checks that the order of the log explains the history, in O(n log n).
///
/// The operations are sorted by their log index. A read follows the write with the same index. A
/// write with an unknown outcome has no index, so it is placed before the first operation that saw
/// its effect. `Ok` is a proof, because this order is a linearization.
///
/// `Err` does not prove the contrary. Either the history is not linearizable, or the indexes are
/// wrong, or only a compare-and-set with the response [`Response::Refused`] has observed an unknown
/// write. Use [`check`](super::check) to decide.
pub fn check_log_order(history: &History) -> Result<(), Violation> {
    let mut order: Vec<PlacedOperation<'_>> =
        history.operations().iter().filter_map(PlacedOperation::new).collect();
    // Reads with the same index can be in any order. Sorted by invocation, none follows a read that
    // began after it has ended.
    order.sort_by_key(|placed| (placed.index, !placed.writes(), placed.operation.invoked));

    for pair in order.windows(2) {
        if pair[0].index == pair[1].index && pair[0].writes() && pair[1].writes() {
            return Err(Violation::SharedIndex {
                first: Box::new(*pair[0].operation),
                second: Box::new(*pair[1].operation),
            });
        }
    }

    let mut replay = Replay::new(history);
    for placed in &order {
        replay.place(placed)?;
    }
    Ok(())
}

/// The reason why the order of the log does not explain a history.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Violation {
    /// A response does not match the order of the log.
    Response {
        /// The operation.
        operation: Box<Operation>,
        /// The value of its register at that position of the log.
        state: Option<u64>,
    },
    /// An operation ended before another one began, but has a later position in the log.
    Order {
        /// The operation with the earlier position, which began later.
        placed_first: Box<Operation>,
        /// The operation with the later position, which ended earlier.
        ended_first: Box<Operation>,
    },
    /// Two writes have the same log index.
    SharedIndex {
        /// One of the writes.
        first: Box<Operation>,
        /// The other write.
        second: Box<Operation>,
    },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Response { operation, state } => {
                write!(f, "the register contains {state:?} at this index, but {operation}")
            }
            Self::Order { placed_first, ended_first } => {
                write!(
                    f,
                    "[{ended_first}] ended before [{placed_first}] began, but follows it in the log"
                )
            }
            Self::SharedIndex { first, second } => {
                write!(f, "[{first}] and [{second}] have the same log index")
            }
        }
    }
}

impl std::error::Error for Violation {}

/// An operation that took effect, with the fields of its outcome.
struct PlacedOperation<'a> {
    operation: &'a Operation,
    at: Moment,
    response: Response,
    index: u64,
}

impl<'a> PlacedOperation<'a> {
    fn new(operation: &'a Operation) -> Option<Self> {
        let Outcome::Done { at, response, index } = operation.outcome else { return None };
        Some(Self { operation, at, response, index })
    }

    fn writes(&self) -> bool {
        self.operation.request.call != Call::Read
    }

    /// Returns whether the response is correct if the register contains `state`.
    fn fits(&self, state: Option<u64>) -> bool {
        match (self.operation.request.call, self.response) {
            (_, Response::Found { value }) => value == state,
            (Call::CompareAndSet { expected, .. }, Response::Applied) => expected == state,
            (Call::CompareAndSet { expected, .. }, Response::Refused) => expected != state,
            (
                Call::Delete | Call::Read | Call::Write { .. },
                Response::Applied | Response::Refused,
            ) => true,
        }
    }
}

/// The state of the map after the operations that have been placed.
struct Replay<'a> {
    state: BTreeMap<u64, Option<u64>>,
    /// The placed operation with the latest invocation.
    newest: Option<&'a Operation>,
    /// Writes with an unknown outcome that have not been placed, by key and new value. The earliest
    /// is the last element.
    unknown: BTreeMap<(u64, Option<u64>), Vec<&'a Operation>>,
}

impl<'a> Replay<'a> {
    fn new(history: &'a History) -> Self {
        let mut unknown = BTreeMap::<_, Vec<&Operation>>::new();
        for operation in history.operations() {
            if operation.outcome == Outcome::Unknown
                && let Some(value) = operation.request.call.leaves()
            {
                unknown.entry((operation.request.key, value)).or_default().push(operation);
            }
        }
        for writes in unknown.values_mut() {
            writes.sort_by_key(|operation| Reverse(operation.invoked));
        }
        Self { state: BTreeMap::new(), newest: None, unknown }
    }

    /// Executes the next operation of the log, and checks its response and its real-time order.
    fn place(&mut self, placed: &PlacedOperation<'a>) -> Result<(), Violation> {
        let key = placed.operation.request.key;
        if let Some(needed) = placed.operation.previous_value() {
            self.place_unknown_writes(key, needed);
        }

        let state = self.state(key);
        if !placed.fits(state) {
            return Err(Violation::Response { operation: Box::new(*placed.operation), state });
        }
        if let Some(newest) = self.newest.filter(|newest| placed.at < newest.invoked) {
            return Err(Violation::Order {
                placed_first: Box::new(*newest),
                ended_first: Box::new(*placed.operation),
            });
        }
        self.take_effect(placed.operation);
        Ok(())
    }

    /// Places writes with an unknown outcome so that `key` contains `needed`, if possible.
    fn place_unknown_writes(&mut self, key: u64, mut needed: Option<u64>) {
        let mut chain = Vec::new();
        while self.state(key) != needed {
            let write = self.unknown.get_mut(&(key, needed)).and_then(Vec::pop);
            let Some(operation) = write else { return };
            chain.push(operation);
            let Call::CompareAndSet { expected, .. } = operation.request.call else { break };
            needed = expected;
        }
        while let Some(operation) = chain.pop() {
            self.take_effect(operation);
        }
    }

    fn take_effect(&mut self, operation: &'a Operation) {
        let state = self.state(operation.request.key);
        let changes = match operation.request.call {
            Call::CompareAndSet { expected, .. } => expected == state,
            Call::Delete | Call::Read | Call::Write { .. } => true,
        };
        if changes && let Some(value) = operation.request.call.leaves() {
            self.state.insert(operation.request.key, value);
        }
        if self.newest.is_none_or(|newest| newest.invoked < operation.invoked) {
            self.newest = Some(operation);
        }
    }

    fn state(&self, key: u64) -> Option<u64> {
        self.state.get(&key).copied().flatten()
    }
}
