//! Completes the history of the clients with what the state machines have applied.
//!
//! A client does not learn the outcome of every write, and a restore changes all registers without
//! a client. Both become ordinary operations here, so that any checker for registers can decide the
//! whole run. This only removes possibilities: a history that is linearizable afterwards was so
//! before.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::history::{Call, Done, History, Moment, Operation, Outcome, Request, Response};

/// A change of the state, as the first server has applied it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change {
    pub(crate) position: u64,
    pub(crate) at: Duration,
    pub(crate) cause: Cause,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Cause {
    /// The write with this number in the history.
    Write(usize),
    /// A backup with the state at this position.
    Backup(u64),
}

type Values = BTreeMap<u64, u64>;

/// Returns a history in which each write has a known outcome, and each restore writes all `keys`.
/// The `changes` are in the order of the log.
pub(crate) fn complete(history: &History, changes: &[Change], keys: u64) -> History {
    let mut operations = history.operations().to_vec();
    let mut times = vec![0; operations.len()];
    for change in changes {
        if let Cause::Write(number) = change.cause {
            times[number] += 1;
        }
    }
    let mut added = Vec::new();
    let mut states = BTreeMap::from([(0, Values::new())]);
    let mut values = Values::new();
    for &Change { position, at, cause } in changes {
        // No other event of this time is earlier than the first moment, or later than the second.
        let (before, after) = (Moment { at, step: 0 }, Moment { at, step: u64::MAX });
        match cause {
            Cause::Write(number) => {
                let operation = operations[number];
                let response = Response::Found { value: apply(&mut values, operation.request) };
                // After a restore, a session may apply a command again. Its client cannot tell to
                // which time the response belongs.
                if operation.outcome == Outcome::Unknown || times[number] > 1 {
                    let outcome = Outcome::Done { at: after, response, index: position * keys };
                    added.push(Operation { outcome, ..operation });
                }
            }
            Cause::Backup(last) => {
                values = states
                    .range(..=last)
                    .next_back()
                    .map(|(_, one)| one.clone())
                    .unwrap_or_default();
                added.extend((0..keys).map(|key| {
                    let call =
                        values.get(&key).map_or(Call::Delete, |&value| Call::Write { value });
                    let (response, index) = (Response::Applied, position * keys + key);
                    let outcome = Outcome::Done { at: after, response, index };
                    Operation {
                        request: Request { client: 0, key, call },
                        invoked: before,
                        outcome,
                    }
                }));
            }
        }
        states.insert(position, values.clone());
    }
    let mut times = times.into_iter();
    operations.retain(|one| times.next() < Some(2) && one.outcome != Outcome::Unknown);
    for Operation { request, outcome, .. } in &mut operations {
        // Each position has room for the writes of a restore, which all reads of it follow.
        if let Outcome::Done { index, .. } = outcome {
            *index = *index * keys + if request.call == Call::Read { keys - 1 } else { 0 };
        }
    }
    operations.extend(added);
    record(&operations)
}

/// Applies a write to the registers, and returns the previous value.
fn apply(values: &mut Values, Request { key, call, .. }: Request) -> Option<u64> {
    let found = values.get(&key).copied();
    match call {
        Call::CompareAndSet { expected, .. } if expected != found => found,
        Call::CompareAndSet { value, .. } | Call::Write { value } => values.insert(key, value),
        Call::Delete => values.remove(&key),
        Call::Read => found,
    }
}

/// Records operations in the order of their events, which gives each event a number of its own.
fn record(operations: &[Operation]) -> History {
    let ends = |one: &Operation| match one.outcome {
        Outcome::Done { at, .. } => Some(at),
        Outcome::NotApplied { .. } | Outcome::Unknown => None,
    };
    let mut events = Vec::new();
    for (number, operation) in operations.iter().enumerate() {
        // An operation without an effect constrains nothing.
        let Some(end) = ends(operation) else { continue };
        events.extend([(operation.invoked, false, number), (end, true, number)]);
    }
    events.sort_unstable();
    let (mut history, mut ids) = (History::default(), BTreeMap::new());
    for (Moment { at, .. }, is_end, number) in events {
        match operations[number].outcome {
            Outcome::Done { response, index, .. } if is_end => {
                history.done(ids[&number], Done { at, response, index });
            }
            _ => drop(ids.insert(number, history.invoke(at, operations[number].request))),
        }
    }
    history
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linearizable::{Budget, CheckResult, check, check_log_order};

    /// Writes 1 and 2, restores the state with 1, and reads. The second write has no response.
    fn history_with_restore(read: u64) -> History {
        let (mut history, ms) = (History::default(), Duration::from_millis);
        let request = |call| Request { client: 1, key: 1, call };
        let first = history.invoke(ms(1), request(Call::Write { value: 1 }));
        history
            .done(first, Done { at: ms(2), response: Response::Found { value: None }, index: 5 });
        history.invoke(ms(3), request(Call::Write { value: 2 }));
        let last = history.invoke(ms(6), request(Call::Read));
        let response = Response::Found { value: Some(read) };
        history.done(last, Done { at: ms(7), response, index: 7 });
        let changes = [(5, 2, Cause::Write(0)), (6, 4, Cause::Write(1)), (7, 5, Cause::Backup(5))];
        let changes = changes.map(|(position, at, cause)| Change { position, at: ms(at), cause });
        complete(&history, &changes, 2)
    }

    #[test]
    fn read_after_a_restore_finds_the_value_of_the_backup() {
        let history = history_with_restore(1);
        assert_eq!(check_log_order(&history), Ok(()));
        assert!(history.operations().iter().all(|one| one.outcome != Outcome::Unknown));
    }

    #[test]
    fn read_of_a_value_that_a_restore_has_removed_is_not_linearizable() {
        let result = check(&history_with_restore(2), Budget::default());
        assert!(matches!(result, CheckResult::NotLinearizable(_)), "{result:?}");
    }
}
