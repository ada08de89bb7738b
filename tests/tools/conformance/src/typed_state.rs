//! A fixture for states with typed commands.

use std::fmt::Debug;
use std::io::{BufReader, Read};
use std::time::Duration;

use bytes::Bytes;
use kontiki::typed::{self, Input, State};
use kontiki::{LogId, LogTime, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Fixture, StateMachineFixture, Violation};

/// Creates a fixture for a typed [`State`] that begins with `initial`.
///
/// `command` returns a command for each number. Return all variants, with extreme values of each
/// field. In addition to the other requirements, the tests compare the commands, the responses and
/// the state with `==` after they were encoded and decoded. Some values change silently, for
/// example
/// `Some(None)` in JSON, and the servers then have different states.
///
/// If a type contains floating-point numbers, return some with a fraction. A new dependency can
/// make them unreadable by enabling `serde_json/arbitrary_precision`.
///
/// ```
/// #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
/// struct Sum(u64);
///
/// impl kontiki::State for Sum {
///     type Command = u64;
///     type Response = u64;
///     fn apply(&mut self, _at: kontiki::LogId, add: u64) -> u64 {
///         self.0 = self.0.wrapping_add(add);
///         self.0
///     }
/// }
///
/// // In a test module, outside of functions.
/// kontiki_conformance::state_machine_tests!(kontiki_conformance::typed_state(
///     Sum::default(),
///     |number| number.wrapping_mul(number),
/// ));
/// ```
pub fn typed_state<S>(
    initial: S,
    command: impl Fn(u64) -> S::Command + Send + Sync + 'static,
) -> impl StateMachineFixture
where
    S: State + Debug + PartialEq,
    S::Response: Debug + PartialEq,
{
    TypedState { initial, command }
}

struct TypedState<S, F> {
    initial: S,
    command: F,
}

impl<S: State, F: Send + Sync + 'static> Fixture for TypedState<S, F> {}

impl<S, F> StateMachineFixture for TypedState<S, F>
where
    S: State + Debug + PartialEq,
    S::Response: Debug + PartialEq,
    F: Fn(u64) -> S::Command + Send + Sync + 'static,
{
    fn new_state_machine(&self) -> Box<dyn StateMachine> {
        typed::machine(self.initial.clone()).0
    }

    fn command(&self, number: u64) -> Bytes {
        let mut bytes = Vec::new();
        // `compare_values` reports a command that cannot be encoded.
        let _ = S::FORMAT.encode::<S>(&(self.command)(number), &mut bytes);
        bytes.into()
    }

    fn compare_values(&self) -> Option<Result<(), Violation>> {
        let mut state = self.initial.clone();
        let mut compare = |number| {
            let at = LogId { term: 1, index: number };
            let command = (self.command)(number);
            let decoded = decoded::<S, _>(&command, &format!("command {number}"))?;
            let mut other = state.clone();
            let response = apply(&mut state, at, command);
            let other_response = apply(&mut other, at, decoded);
            ensure!(
                (&other, &other_response) == (&state, &response),
                "command {number} has another effect after it was decoded: the state is {other:?} \
                 instead of {state:?}, and the response {other_response:?} instead of {response:?}"
            );
            compare_decoded::<S, _>(&response, &format!("the response to command {number}"))?;
            compare_decoded::<S, _>(&state, &format!("the state after command {number}"))
        };
        let first = compare_decoded::<S, _>(&self.initial, "the first state");
        Some(first.and_then(|()| (1..=COMMANDS).try_for_each(&mut compare)))
    }
}

/// Applies a command, a second after the one before it.
fn apply<S: State>(state: &mut S, at: LogId, command: S::Command) -> S::Response {
    let now = LogTime::ZERO + Duration::from_secs(at.index);
    now.scope(|| {
        if state.next_deadline().is_some_and(|deadline| deadline <= now) {
            state.expire(at, now);
        }
        state.apply(at, command)
    })
}

fn compare_decoded<S: State, T>(value: &T, what: &str) -> Result<(), Violation>
where
    T: Debug + PartialEq + Serialize + DeserializeOwned,
{
    let decoded = decoded::<S, T>(value, what)?;
    ensure!(decoded == *value, "{what} changes when it is decoded: {value:?} becomes {decoded:?}");
    Ok(())
}

fn decoded<S: State, T>(value: &T, what: &str) -> Result<T, Violation>
where
    T: Serialize + DeserializeOwned,
{
    let mut bytes = Vec::new();
    let encoded = S::FORMAT.encode::<S>(value, &mut bytes);
    encoded.map_err(|error| Violation::new(format!("{what} cannot be encoded: {error}")))?;
    let mut bytes = &bytes[..];
    S::decode(Input::Stream(BufReader::new(&mut bytes as &mut dyn Read)))
        .map_err(|error| Violation::new(format!("{what} cannot be decoded: {error}")))
}

const COMMANDS: u64 = 100;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    /// What a map of optional values can contain.
    #[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
    struct Options(BTreeMap<u64, Option<Option<f64>>>);

    impl State for Options {
        type Command = (u64, f64);
        type Response = bool;

        fn apply(&mut self, _: LogId, (key, value): (u64, f64)) -> bool {
            self.0.insert(key, if value > 3.0 { Some(None) } else { Some(Some(1.0 / value)) });
            true
        }
    }

    fn problem(command: fn(u64) -> (u64, f64)) -> String {
        let fixture = typed_state(Options::default(), command);
        fixture
            .compare_values()
            .unwrap()
            .map_or_else(|problem| problem.to_string(), |()| String::new())
    }

    #[test]
    fn values_that_change_or_cannot_be_decoded_are_found() {
        assert_eq!(problem(|number| (number, 1.0)), "");
        let changed = problem(|number| (number, number as f64));
        assert!(changed.starts_with("the state after command 4 changes"), "{changed}");
        let infinite = problem(|number| (number, 1.0 / number as f64 - 0.5));
        assert!(infinite.starts_with("the state after command 2 changes"), "{infinite}");
        let nan = problem(|number| (number, f64::NAN));
        assert!(nan.starts_with("command 1 cannot be decoded"), "{nan}");
    }
}
