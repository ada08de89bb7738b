//! The history of a run: the requests of clients to a map, their times and their results.
//!
//! A [`History`] contains everything that the linearizability checks need. It does not mention
//! nodes, terms or faults. It is recorded during the run and can be saved as JSON.
//!
//! ```
//! use std::time::Duration;
//!
//! use kontiki_sim::history::{Call, Done, History, Request, Response};
//!
//! let mut history = History::default();
//! let ms = Duration::from_millis;
//! let call = Call::Write { value: 7 };
//! let write = history.invoke(ms(1), Request { client: 1, key: 9, call });
//! let read = history.invoke(ms(2), Request { client: 2, key: 9, call: Call::Read });
//! history.done(write, Done { at: ms(5), response: Response::Applied, index: 3 });
//! let response = Response::Found { value: Some(7) };
//! history.done(read, Done { at: ms(6), response, index: 3 });
//!
//! let saved = serde_json::to_string(&history).unwrap();
//! assert_eq!(serde_json::from_str::<History>(&saved).unwrap(), history);
//! assert_eq!(kontiki_sim::linearizable::check_log_order(&history), Ok(()));
//! ```

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

#[cfg(test)]
mod tests;

/// The operations of one run, in the order in which they were invoked.
///
/// Each operation is well formed: it does not end before it begins, and its response is possible
/// for its call. Deserialization checks this too.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(try_from = "Vec<Operation>", into = "Vec<Operation>")]
pub struct History {
    operations: Vec<Operation>,
    /// The number of recorded events.
    steps: u64,
}

impl History {
    /// Records that a client is about to send `request`.
    ///
    /// The outcome is unknown until another method records it. Record events in the order in which
    /// they occur, also those with the same time. `at` must not decrease.
    pub fn invoke(&mut self, at: Duration, request: Request) -> OperationId {
        let invoked = self.moment(at);
        self.operations.push(Operation { request, invoked, outcome: Outcome::Unknown });
        OperationId(self.operations.len() - 1)
    }

    /// Records that `operation` took effect.
    ///
    /// # Panics
    ///
    /// Panics if the operation has already ended, ends before it began, or cannot have this
    /// response.
    pub fn done(&mut self, operation: OperationId, done: Done) {
        let Done { at, response, index } = done;
        let at = self.moment(at);
        self.end(operation, Outcome::Done { at, response, index });
    }

    /// Records that `operation` did not take effect and never will.
    ///
    /// # Panics
    ///
    /// Panics if the operation has already ended, or ends before it began.
    pub fn not_applied(&mut self, operation: OperationId, at: Duration) {
        let at = self.moment(at);
        self.end(operation, Outcome::NotApplied { at });
    }

    /// Returns all operations.
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    fn moment(&mut self, at: Duration) -> Moment {
        self.steps += 1;
        Moment { at, step: self.steps }
    }

    fn end(&mut self, operation: OperationId, outcome: Outcome) {
        let operation = &mut self.operations[operation.0];
        assert_eq!(
            operation.outcome,
            Outcome::Unknown,
            "the operation has already ended: {operation}"
        );
        operation.outcome = outcome;
        assert!(operation.is_well_formed(), "the operation cannot end like this: {operation}");
    }
}

impl From<History> for Vec<Operation> {
    fn from(history: History) -> Self {
        history.operations
    }
}

impl TryFrom<Vec<Operation>> for History {
    type Error = MalformedOperation;

    fn try_from(operations: Vec<Operation>) -> Result<Self, Self::Error> {
        if let Some(bad) = operations.iter().find(|operation| !operation.is_well_formed()) {
            return Err(MalformedOperation { operation: Box::new(*bad) });
        }
        let last = |operation: &Operation| operation.invoked.max(operation.ended()).step;
        let steps = operations.iter().map(last).max().unwrap_or(0);
        Ok(Self { operations, steps })
    }
}

/// Identifies an operation of a history.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct OperationId(pub(crate) usize);

/// A request of a client with its outcome.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[expect(clippy::exhaustive_structs, reason = "harnesses and tests build it by literal")]
pub struct Operation {
    /// The request.
    pub request: Request,
    /// The time at which the request was sent. It cannot have taken effect earlier.
    pub invoked: Moment,
    /// The outcome that the client knows.
    pub outcome: Outcome,
}

impl Operation {
    /// Returns the time at which the client received the response, or sent the request if there is
    /// no response.
    fn ended(&self) -> Moment {
        match self.outcome {
            Outcome::Done { at, .. } | Outcome::NotApplied { at } => at,
            Outcome::Unknown => self.invoked,
        }
    }

    /// Returns the previous value of the register, if the response contains it.
    pub(crate) fn previous_value(&self) -> Option<Option<u64>> {
        let Outcome::Done { response, .. } = self.outcome else { return None };
        match (self.request.call, response) {
            (_, Response::Found { value }) => Some(value),
            (Call::CompareAndSet { expected, .. }, Response::Applied) => Some(expected),
            (_, Response::Applied | Response::Refused) => None,
        }
    }

    fn is_well_formed(&self) -> bool {
        let is_possible = match self.outcome {
            Outcome::Done { response, .. } => self.request.call.can_return(response),
            Outcome::NotApplied { .. } | Outcome::Unknown => true,
        };
        is_possible && self.invoked <= self.ended()
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Request { client, key, call } = self.request;
        write!(f, "client {client}, {}: {call} at key {key}", self.invoked)?;
        match self.outcome {
            Outcome::Done { at, response, index } => write!(f, " {response}, {at}, index {index}"),
            Outcome::NotApplied { at } => write!(f, " was not applied, {at}"),
            Outcome::Unknown => f.write_str(", outcome unknown"),
        }
    }
}

/// A request of a client.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[expect(clippy::exhaustive_structs, reason = "harnesses and tests build it by literal")]
pub struct Request {
    /// The client. It may have several pending requests.
    pub client: u64,
    /// The key. Each key is a register, which is empty at first.
    pub key: u64,
    /// The operation.
    pub call: Call,
}

/// An operation on the register of a key.
///
/// Use a unique value for each write. The checks also work otherwise, but they find fewer
/// violations and take longer.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[expect(clippy::exhaustive_enums, reason = "harnesses and models match all of them")]
pub enum Call {
    /// Writes `value` if the register contains `expected`. Otherwise changes nothing.
    CompareAndSet {
        /// The expected value.
        expected: Option<u64>,
        /// The new value.
        value: u64,
    },
    /// Empties the register.
    Delete,
    /// Returns the value of the register.
    Read,
    /// Writes `value`.
    Write {
        /// The new value.
        value: u64,
    },
}

impl Call {
    /// Returns the value that the operation leaves in the register, or `None` if it never changes
    /// the register.
    pub(crate) fn leaves(self) -> Option<Option<u64>> {
        match self {
            Self::CompareAndSet { value, .. } | Self::Write { value } => Some(Some(value)),
            Self::Delete => Some(None),
            Self::Read => None,
        }
    }

    fn can_return(self, response: Response) -> bool {
        match response {
            Response::Applied => self != Self::Read,
            Response::Found { .. } => true,
            Response::Refused => matches!(self, Self::CompareAndSet { .. }),
        }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CompareAndSet { expected: Some(expected), value } => {
                write!(f, "set {expected} to {value}")
            }
            Self::CompareAndSet { expected: None, value } => write!(f, "set nothing to {value}"),
            Self::Delete => f.write_str("delete"),
            Self::Read => f.write_str("read"),
            Self::Write { value } => write!(f, "write {value}"),
        }
    }
}

/// The outcome of an operation, as far as the client knows it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[expect(clippy::exhaustive_enums, reason = "the checks match all of them")]
pub enum Outcome {
    /// It took effect between the invocation and the response.
    Done {
        /// The time at which the client received the response.
        at: Moment,
        /// The response.
        response: Response,
        /// The log index of a write. For a read, the applied index at the time of the read.
        index: u64,
    },
    /// It did not take effect and never will. If its value is read, the history is not
    /// linearizable.
    NotApplied {
        /// The time at which the client received the response.
        at: Moment,
    },
    /// The client has no response. A write takes effect at any time after its invocation, or never.
    Unknown,
}

/// The result of an operation that took effect, for [`History::done`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "harnesses build it by literal")]
pub struct Done {
    /// The time at which the client received the response.
    pub at: Duration,
    /// The response.
    pub response: Response,
    /// The log index of a write. For a read, the applied index at the time of the read.
    pub index: u64,
}

/// The response to an operation that took effect.
///
/// Return [`Response::Found`] wherever possible, because it allows the strictest checks.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[expect(clippy::exhaustive_enums, reason = "harnesses and models match all of them")]
pub enum Response {
    /// The write, delete or compare-and-set was executed. The previous value is not known.
    Applied,
    /// The value before the operation. It is a possible response to every call, and also shows
    /// whether a compare-and-set has changed the register.
    Found {
        /// The value.
        value: Option<u64>,
    },
    /// The compare-and-set found another value than the expected one. That value is not known. This
    /// response makes the search most expensive.
    Refused,
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Applied => f.write_str("was applied"),
            Self::Found { value: Some(value) } => write!(f, "found {value}"),
            Self::Found { value: None } => f.write_str("found nothing"),
            Self::Refused => f.write_str("was rejected"),
        }
    }
}

/// A point in the real-time order of a run.
///
/// A smaller moment was before a larger one. Equal moments may have been in either order. If only
/// the time is known, use step 0 for all of them.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[expect(clippy::exhaustive_structs, reason = "harnesses and tests build it by literal")]
pub struct Moment {
    /// The time since the start of the run, by the same clock for all clients.
    pub at: Duration,
    /// The order of events with the same time.
    pub step: u64,
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {:?}", self.at)?;
        if self.step > 0 { write!(f, " (event {})", self.step) } else { Ok(()) }
    }
}

/// The error for an operation that ends before it begins, or whose response is impossible.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct MalformedOperation {
    /// The first such operation.
    pub operation: Box<Operation>,
}

impl fmt::Display for MalformedOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the operation cannot end like this: {}", self.operation)
    }
}

impl std::error::Error for MalformedOperation {}
