//! A fixture for states with typed commands.

use std::fmt::{self, Debug};
use std::io::{BufReader, Read};
use std::time::Duration;

use bytes::Bytes;
use kontiki::typed::{self, Input, State};
use kontiki::{LogId, LogTime, Member, Membership, StateMachine};
use kontiki_values::of_values;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::state_machine::byte_difference;
use super::{Fixture, StateMachineFixture, Violation};

/// Creates a fixture for a typed [`State`] that begins with `initial`.
///
/// `command` returns a command for each number. Return all variants, with extreme values of each
/// field. In addition to the other requirements, the tests compare the commands, the responses and
/// the state with `==` after they were encoded and decoded. Some types change their values
/// silently, for example with `#[serde(skip)]` or ambiguous untagged variants, and the servers then
/// have different states.
///
/// States and responses of different replicas are compared with `==`, so a `HashMap` fails only if
/// its order has an effect. The clock jumps to each deadline, and the test `deadlines_expire`
/// prints the number of expirations (`cargo test -- --nocapture`).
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
    mut initial: S,
    command: impl Fn(u64) -> S::Command + Send + Sync + 'static,
) -> TypedState<S>
where
    S: State + Debug + PartialEq,
    S::Response: Debug + PartialEq,
{
    initial.restored();
    let command = Box::new(command);
    TypedState { initial, command, has_new_commands: true }
}

/// The fixture that [`typed_state()`] returns.
pub struct TypedState<S: State> {
    initial: S,
    command: Box<dyn Fn(u64) -> S::Command + Send + Sync>,
    has_new_commands: bool,
}

impl<S> TypedState<S>
where
    S: State + Debug + PartialEq,
    S::Response: Debug + PartialEq,
{
    /// Like [`typed_state()`], with the function for random commands that `kontiki_sim::Simulation`
    /// and [`ReverseRehearsal`](crate::ReverseRehearsal) use.
    pub fn random(
        initial: S,
        command: impl Fn(&mut fastrand::Rng) -> S::Command + Send + Sync + 'static,
    ) -> Self {
        typed_state(initial, move |number| command(&mut fastrand::Rng::with_seed(number)))
    }

    /// Declares that no command needs [`State::VERSION`] on purpose. Otherwise, the tests report a
    /// forgotten [`needs`](State::needs).
    #[must_use]
    pub fn without_new_commands(self) -> Self {
        Self { has_new_commands: false, ..self }
    }

    /// Returns whether `membership_changed` has another effect at the newest version than before.
    /// Adding this method requires a new version, but no new command.
    fn adds_membership_changed(&self) -> bool {
        let mut state = self.initial.clone();
        for index in 1..=COMMANDS {
            let at = LogId { term: 1, index };
            apply(&mut state, at, (self.command)(index));

            // Alternate between two voters and one, so that members both join and leave.
            let voters = 1 + index % 2;
            let member = |id: u64| Member::voter(id.into(), format!("server-{id}"));
            let membership = |version| Membership::for_test((1..=voters).map(member), version);

            let mut old_state = state.clone();
            old_state.membership_changed(at, &membership(S::VERSION - 1));
            state.membership_changed(at, &membership(S::VERSION));
            if of_values(&state, &old_state).is_some() {
                return true;
            }
        }
        false
    }

    /// Checks that encoding and decoding changes no command, response or state.
    fn check_round_trips(&self) -> Result<(), Violation> {
        let mut state = self.initial.clone();
        compare_restored(&self.initial, "the first state")?;

        for number in 1..=COMMANDS {
            let at = LogId { term: 1, index: number };
            let command = (self.command)(number);
            let decoded_command = decoded::<S, _>(&command, &format!("command {number}"))?;

            // Commands need not have `==`, so compare their effects on two copies of the state.
            let mut replica = state.clone();
            let response = apply(&mut state, at, command);
            let replica_response = apply(&mut replica, at, decoded_command);
            let effect = format!("command {number} has another effect after it was decoded");
            compare(&replica, &state, &format!("{effect}: in the state,"))?;
            compare(&replica_response, &response, &format!("{effect}: in the response,"))?;

            compare_decoded::<S, _>(&response, &format!("the response to command {number}"))?;
            compare_restored(&state, &format!("the state after command {number}"))?;
        }
        Ok(())
    }
}

impl<S: State> Debug for TypedState<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedState").finish_non_exhaustive()
    }
}

impl<S: State> Fixture for TypedState<S> {}

impl<S> StateMachineFixture for TypedState<S>
where
    S: State + Debug + PartialEq,
    S::Response: Debug + PartialEq,
{
    fn new_state_machine(&self) -> Box<dyn StateMachine> {
        // The clones of a `HashMap` have the same order, but the maps of real servers do not.
        let copy = restored(&self.initial, "").ok().filter(|copy| *copy == self.initial);
        typed::machine(copy.unwrap_or_else(|| self.initial.clone())).0
    }

    fn command(&self, number: u64) -> Bytes {
        let mut bytes = Vec::new();
        // `compare_values` reports a command that cannot be encoded.
        let _ = S::encode(&(self.command)(number), &mut bytes);
        bytes.into()
    }

    fn compare_values(&self) -> Option<Result<(), Violation>> {
        Some(self.check_round_trips())
    }

    fn state_difference(&self, found: &[u8], wanted: &[u8]) -> Option<String> {
        difference::<S, S>(found, wanted)
    }

    fn response_difference(&self, found: &[u8], wanted: &[u8]) -> Option<String> {
        difference::<S, S::Response>(found, wanted)
    }

    /// Checks that `State::needs`, the application version that a command requires, is consistent
    /// with `State::VERSION`. Returns `None` if there is nothing to check.
    fn check_needs(&self) -> Option<Result<(), Violation>> {
        let version = S::VERSION;
        let needs = |number| S::needs(&(self.command)(number));
        let highest = (1..=10 * COMMANDS).map(needs).max()?;

        if highest > version.max(1) {
            return Some(Err(Violation::new(format!(
                "`needs` returns {highest}, but `VERSION` is {version}; increase `VERSION`"
            ))));
        }

        // If no command needs the newest version, `needs` was probably forgotten. The exceptions:
        // the test declares that there are no new commands, or the version was raised for the
        // `membership_changed` callback.
        let is_version_unused = version > 1 && highest < version;
        if is_version_unused && self.has_new_commands && !self.adds_membership_changed() {
            return Some(Err(Violation::new(format!(
                "`VERSION` is {version}, but `needs` returns at most {highest} for the generated \
                 commands, so old servers would receive the new ones; let `needs` return \
                 {version} for each new variant and for each command that uses a new field, and \
                 generate them; if there are none, call `without_new_commands`"
            ))));
        }

        // The requirement does not apply if all commands belong to the first version.
        if highest > 1 { Some(Ok(())) } else { None }
    }
}

/// Decodes two values, and compares them with `==`.
fn difference<S: State, T>(found: &[u8], wanted: &[u8]) -> Option<String>
where
    T: Debug + PartialEq + Serialize + DeserializeOwned,
{
    if found == wanted {
        return None;
    }
    let decode = |mut bytes: &[u8]| {
        S::decode::<T>(Input::Stream(BufReader::new(&mut bytes as &mut dyn Read)))
    };
    match (decode(found), decode(wanted)) {
        (Ok(found), Ok(wanted)) => of_values(&found, &wanted),
        _ => byte_difference(found, wanted),
    }
}

fn compare<T>(found: &T, wanted: &T, problem: &str) -> Result<(), Violation>
where
    T: Debug + PartialEq + Serialize + DeserializeOwned,
{
    // Unlike `==`, this accepts NaN in both values.
    match of_values(found, wanted) {
        Some(difference) => Err(Violation::new(format!("{problem} {difference}"))),
        None => Ok(()),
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
    compare(&decoded, value, &format!("{what} changes when it is decoded:"))
}

fn compare_restored<S: State + Debug + PartialEq>(state: &S, what: &str) -> Result<(), Violation> {
    compare(&restored(state, what)?, state, &format!("{what} changes when it is decoded:"))
}

/// Returns what a server has after it has loaded a snapshot of `state`.
fn restored<S: State>(state: &S, what: &str) -> Result<S, Violation> {
    let mut copy = decoded::<S, S>(state, what)?;
    copy.restored();
    Ok(copy)
}

/// Encodes a value, and decodes it again. `what` names the value in an error.
fn decoded<S: State, T>(value: &T, what: &str) -> Result<T, Violation>
where
    T: Serialize + DeserializeOwned,
{
    let mut bytes = Vec::new();
    let encoded = S::encode(value, &mut bytes);
    encoded.map_err(|error| Violation::new(format!("{what} cannot be encoded: {error}")))?;
    let mut bytes = &bytes[..];
    S::decode(Input::Stream(BufReader::new(&mut bytes as &mut dyn Read)))
        .map_err(|error| Violation::new(format!("{what} cannot be decoded: {error}")))
}

const COMMANDS: u64 = 100;

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
    #[serde(untagged)]
    enum Value {
        Average(Option<Option<f64>>),
        User(String),
        Team(String),
        Total { sum: u128 },
    }

    #[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
    struct Values {
        list: Vec<Value>,
        #[serde(skip)]
        count: usize,
    }

    impl State for Values {
        type Command = Value;
        type Response = ();

        fn apply(&mut self, _: LogId, value: Value) {
            self.list.push(value);
            self.count += 1;
        }

        fn restored(&mut self) {
            self.count = self.list.len();
        }
    }

    fn problem(command: fn(u64) -> Value) -> Option<String> {
        let compared = typed_state(Values::default(), command).compare_values().unwrap();
        compared.err().map(|problem| problem.to_string())
    }

    #[test]
    fn nested_options_nan_and_derived_data_pass() {
        assert_eq!(problem(|_| Value::Average(Some(None))), None);
        assert_eq!(problem(|_| Value::Average(Some(Some(f64::NAN)))), None);
    }

    #[test]
    fn values_that_change_or_cannot_be_decoded_are_found() {
        let changed = problem(|_| Value::Team("red".into())).unwrap();
        assert!(changed.starts_with("command 1 has another effect"), "{changed}");
        let undecodable = problem(|sum| Value::Total { sum: sum.into() }).unwrap();
        assert!(undecodable.starts_with("command 1 cannot be decoded"), "{undecodable}");
    }
}
