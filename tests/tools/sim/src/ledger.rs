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

impl Change {
    /// Returns a moment before all other events with the same time.
    fn start(&self) -> Moment {
        Moment { at: self.at, step: 0 }
    }

    /// Returns a moment after all other events with the same time.
    fn end(&self) -> Moment {
        Moment { at: self.at, step: u64::MAX }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Cause {
    /// The write with this number in the history.
    Write(usize),
    /// A backup with the state at this position.
    Backup(u64),
}

type Values = BTreeMap<u64, u64>;

/// Completes the history of the clients with what was really applied, for the linearizability
/// check. `changes` are the applied writes and restores in log order.
///
/// Each write with an unknown outcome gets its real one, or is dropped if it was never applied. A
/// restore becomes one write for each key. To give each of these writes an index of its own, all
/// log indexes are multiplied by `key_count`.
pub(crate) fn complete(history: &History, changes: &[Change], key_count: u64) -> History {
    let recorded = history.operations();
    let is_uncertain = uncertain_outcomes(history, changes);
    let mut operations: Vec<Operation> = (0..recorded.len())
        .filter(|&number| !is_uncertain[number])
        .map(|number| with_scaled_index(recorded[number], key_count))
        .collect();

    // Replay the log to learn the outcomes of uncertain writes, and the contents of backups.
    let mut values_by_position = BTreeMap::from([(0, Values::new())]);
    let mut values = Values::new();
    for change in changes {
        match change.cause {
            Cause::Write(number) => {
                let operation = recorded[number];
                let previous = apply(&mut values, operation.request);
                if is_uncertain[number] {
                    let outcome = Outcome::Done {
                        at: change.end(),
                        response: Response::Found { value: previous },
                        index: change.position * key_count,
                    };
                    operations.push(Operation { outcome, ..operation });
                }
            }
            // A restore returns to the values at the position where its backup was taken.
            Cause::Backup(backup_position) => {
                let saved = values_by_position.range(..=backup_position).next_back();
                values = saved.map(|(_, state)| state.clone()).unwrap_or_default();
                operations.extend(restore_as_writes(change, &values, key_count));
            }
        }
        values_by_position.insert(change.position, values.clone());
    }

    // Build a new history from the completed operations.
    record(&operations)
}

/// Returns for each operation of the history whether its client cannot know the outcome.
///
/// This includes a command that a session has applied again after a restore, because the client
/// cannot tell to which application the response belongs.
fn uncertain_outcomes(history: &History, changes: &[Change]) -> Vec<bool> {
    let recorded = history.operations();
    let mut apply_counts = vec![0; recorded.len()];
    for change in changes {
        if let Cause::Write(number) = change.cause {
            apply_counts[number] += 1;
        }
    }

    recorded
        .iter()
        .zip(apply_counts)
        .map(|(operation, count)| operation.outcome == Outcome::Unknown || count > 1)
        .collect()
}

/// Gives each log position `keys` indexes, so that it has room for the writes of a restore. A read
/// gets the last one, because it follows all these writes.
fn with_scaled_index(mut operation: Operation, keys: u64) -> Operation {
    if let Outcome::Done { index, .. } = &mut operation.outcome {
        *index *= keys;
        if operation.request.call == Call::Read {
            *index += keys - 1;
        }
    }
    operation
}

/// Returns one operation for each key, which gives it the value that a backup has restored.
fn restore_as_writes(change: &Change, values: &Values, keys: u64) -> Vec<Operation> {
    let mut writes = Vec::new();
    for key in 0..keys {
        let call = match values.get(&key) {
            Some(&value) => Call::Write { value },
            None => Call::Delete,
        };
        let index = change.position * keys + key;
        writes.push(Operation {
            request: Request { client: 0, key, call },
            invoked: change.start(),
            outcome: Outcome::Done { at: change.end(), response: Response::Applied, index },
        });
    }
    writes
}

/// Applies a write to the registers, and returns the previous value.
fn apply(values: &mut Values, Request { key, call, .. }: Request) -> Option<u64> {
    let previous = values.get(&key).copied();
    match call {
        Call::CompareAndSet { expected, .. } if expected != previous => previous,
        Call::CompareAndSet { value, .. } | Call::Write { value } => values.insert(key, value),
        Call::Delete => values.remove(&key),
        Call::Read => previous,
    }
}

/// Records operations in the order of their events, which gives each event a number of its own.
fn record(operations: &[Operation]) -> History {
    let mut events = Vec::new();
    for (number, operation) in operations.iter().enumerate() {
        // An operation without an effect constrains nothing.
        let Outcome::Done { at: end, .. } = operation.outcome else { continue };
        events.push((operation.invoked, Event::Invocation, number));
        events.push((end, Event::Response, number));
    }
    events.sort_unstable();

    let mut history = History::default();
    let mut ids = BTreeMap::new();
    for (Moment { at, .. }, event, number) in events {
        let operation = &operations[number];
        if event == Event::Invocation {
            let id = history.invoke(at, operation.request);
            ids.insert(number, id);
        } else if let Outcome::Done { response, index, .. } = operation.outcome {
            history.done(ids[&number], Done { at, response, index });
        }
    }
    history
}

/// The events of an operation. At the same moment, invocations sort first.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
enum Event {
    Invocation,
    Response,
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
