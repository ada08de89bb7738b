//! Mistakes in typed states, which the tools must name.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use fastrand::Rng;
use kontiki::{LogId, Membership, State};
use kontiki_conformance::state_machine::CASES;
use kontiki_conformance::{
    RehearsalError, Rehearsed, ReverseRehearsal, StateMachineFixture, TypedState,
};
use serde::{Deserialize, Serialize};

#[path = "../tools/faulty_seats.rs"]
mod faulty_seats;

use self::faulty_seats::Seats;

/// Returns the name and the message of each case that fails.
fn failures(fixture: impl StateMachineFixture) -> BTreeMap<&'static str, String> {
    let fixture: Arc<dyn StateMachineFixture> = Arc::new(fixture);
    // Other cases also call `expire`, and panic with it.
    let check = |case: &kontiki_conformance::Case<_>| {
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| case.check(&fixture).err()))
            .ok()?
    };
    CASES.iter().filter_map(|case| Some((case.name(), check(case)?.to_string()))).collect()
}

fn seats<const DEFECT: u8>() -> TypedState<Seats<DEFECT>> {
    TypedState::random(Seats::default(), faulty_seats::command)
}

#[test]
fn hash_collections_fail_only_if_their_order_has_an_effect() {
    assert_eq!(failures(seats::<{ faulty_seats::NONE }>()), BTreeMap::new());
    let text = &failures(seats::<{ faulty_seats::ANY_FREE_SEAT }>())["deadlines_expire"];
    assert!(text.contains("`free[]` has"), "{text}");
}

#[cfg(feature = "slow-tests")]
#[test]
fn mistakes_with_deadlines_are_named() {
    assert_eq!(failures(seats::<{ faulty_seats::ROUNDS_UP }>()), BTreeMap::new());
    for (failures, expected) in [
        (failures(seats::<{ faulty_seats::EXPIRE_PANICS }>()), "`expire` panicked: planted"),
        (failures(seats::<{ faulty_seats::LONGEST_PANICS }>()), "`expire` panicked: planted"),
        (failures(seats::<{ faulty_seats::EXPIRE_FORGOTTEN }>()), "`expire` must remove what has"),
        (
            failures(seats::<{ faulty_seats::EXPIRE_ONLY_COUNTS }>()),
            "`expire` must remove what has",
        ),
        (failures(seats::<{ faulty_seats::ORDER_IN_EXPIRE }>()), "after `expire`: `ended["),
    ] {
        assert!(failures["deadlines_expire"].contains(expected), "{failures:?}");
    }
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
struct Old {
    booked: Vec<u8>,
}

#[derive(Deserialize, Serialize)]
enum OldCommand {
    Book { seat: u8 },
}

impl State for Old {
    type Command = OldCommand;
    type Response = ();

    fn apply(&mut self, _: LogId, OldCommand::Book { seat }: OldCommand) {
        self.booked.push(seat);
    }
}

/// The next release, which also changes the format. `MISTAKE` selects what it gets wrong.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
struct New<const MISTAKE: u8> {
    booked: Vec<u8>,
    #[serde(default)]
    meals: u32,
}

const NONE: u8 = 0;
const NO_NEEDS: u8 = 1;
const FIELD_FORGOTTEN: u8 = 2;
const VARIANT_FORGOTTEN: u8 = 3;
const SAME_VERSION: u8 = 4;
const OLD_COMMAND_SETS_NEW_FIELD: u8 = 5;
const NEEDS_TOO_HIGH: u8 = 6;
/// No mistake: the version has risen only for `membership_changed`.
const ONLY_MEMBERSHIP: u8 = 7;

#[derive(Deserialize, Serialize)]
enum NewCommand {
    Book {
        seat: u8,
        #[serde(default)]
        meal: Option<String>,
    },
    Cancel,
}

impl<const MISTAKE: u8> State for New<MISTAKE> {
    const VERSION: u32 = if MISTAKE == SAME_VERSION { 1 } else { 2 };
    type Command = NewCommand;
    type Response = ();

    fn needs(command: &NewCommand) -> u32 {
        match (command, MISTAKE) {
            (_, NEEDS_TOO_HIGH) => 3,
            (_, NO_NEEDS | ONLY_MEMBERSHIP | SAME_VERSION)
            | (NewCommand::Book { meal: None, .. }, _)
            | (NewCommand::Book { .. }, FIELD_FORGOTTEN)
            | (NewCommand::Cancel, VARIANT_FORGOTTEN) => 1,
            _ => 2,
        }
    }

    fn apply(&mut self, _: LogId, command: NewCommand) {
        let NewCommand::Book { seat, meal } = command else { return self.booked.clear() };
        self.booked.push(seat);
        self.meals += u32::from(meal.is_some() || MISTAKE == OLD_COMMAND_SETS_NEW_FIELD);
    }

    fn membership_changed(&mut self, _: LogId, membership: &Membership) {
        // The mistake `NO_NEEDS` had this method in its first version already.
        let is_new = MISTAKE == ONLY_MEMBERSHIP && membership.version().application >= 2;
        if is_new || MISTAKE == NO_NEEDS {
            self.meals = membership.members().count() as u32;
        }
    }
}

fn command(rng: &mut Rng) -> NewCommand {
    match rng.u8(..3) {
        0 => NewCommand::Cancel,
        number => NewCommand::Book { seat: 7, meal: (number == 1).then(|| "fish".to_owned()) },
    }
}

#[test]
fn version_without_a_command_that_needs_it_fails() {
    fn new<const MISTAKE: u8>() -> TypedState<New<MISTAKE>> {
        TypedState::random(New::default(), command)
    }
    for passing in [
        failures(new::<NONE>()),
        failures(new::<ONLY_MEMBERSHIP>()),
        failures(new::<NO_NEEDS>().without_new_commands()),
    ] {
        assert_eq!(passing, BTreeMap::new());
    }
    let name = "new_commands_need_the_new_version";
    assert!(
        failures(new::<NO_NEEDS>())[name].contains("`VERSION` is 2, but `needs` returns at most 1")
    );
    assert!(failures(new::<NEEDS_TOO_HIGH>())[name].contains("increase `VERSION`"));
}

fn rehearse<const MISTAKE: u8>() -> Result<Rehearsed, RehearsalError> {
    let directory = tempfile::tempdir().unwrap();
    let new = ReverseRehearsal::new(New::<MISTAKE>::default(), directory.path().join("new"));
    new.send(command)?;
    ReverseRehearsal::new(Old::default(), directory.path().join("new")).echo()?;
    new.compare()
}

#[test]
fn reverse_rehearsal_accepts_new_fields_with_their_default() {
    let rehearsed = rehearse::<NONE>().unwrap();
    assert!((250..420).contains(&rehearsed.commands) && rehearsed.states > 10, "{rehearsed}");
}

#[test]
fn reverse_rehearsal_names_what_the_old_release_would_lose() {
    let meal = r#"the old release changes it: `Book.meal` has `null` instead of `"fish"`"#;
    for (result, parts) in [
        (rehearse::<FIELD_FORGOTTEN>(), [meal, "let `State::needs` return 2"]),
        (
            rehearse::<VARIANT_FORGOTTEN>(),
            ["`\"Cancel\"` at version 1", "unknown variant `Cancel`"],
        ),
        (rehearse::<NO_NEEDS>(), ["`needs` permits", "let `State::needs` return 2"]),
        (rehearse::<SAME_VERSION>(), ["`needs` permits", "increase `State::VERSION`"]),
        (rehearse::<OLD_COMMAND_SETS_NEW_FIELD>(), ["a snapshot", "`meals` has `0` instead of"]),
        (rehearse::<NEEDS_TOO_HIGH>(), ["no generated command", "version 1"]),
    ] {
        let text = result.unwrap_err().to_string();
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    }
}

/// Only commands that need the new version set the field, so only old data has a value in it.
#[test]
fn reverse_rehearsal_finds_a_changed_type_in_the_state_of_the_old_release() {
    #[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
    struct Whole(Option<u32>);
    impl State for Whole {
        type Command = Option<u32>;
        type Response = ();
        fn apply(&mut self, _: LogId, seconds: Option<u32>) {
            self.0 = seconds.or(self.0);
        }
    }

    #[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
    struct Fraction(Option<f64>);
    impl State for Fraction {
        const VERSION: u32 = 2;
        type Command = Option<f64>;
        type Response = ();
        fn needs(seconds: &Option<f64>) -> u32 {
            if seconds.is_some() { 2 } else { 1 }
        }
        fn apply(&mut self, _: LogId, seconds: Option<f64>) {
            self.0 = seconds.or(self.0);
        }
    }

    let directory = tempfile::tempdir().unwrap();
    let old = ReverseRehearsal::new(Whole::default(), directory.path());
    let new = ReverseRehearsal::new(Fraction::default(), directory.path());
    old.begin(|_| Some(3_600)).unwrap();
    new.send(|rng| rng.bool().then_some(0.5)).unwrap();
    old.echo().unwrap();
    let error = new.compare().unwrap_err().to_string();
    assert!(error.contains("floating point `3600.0`, expected u32"), "{error}");
}

#[test]
fn reverse_rehearsal_needs_its_steps_in_order() {
    fn error<T: Debug>(result: Result<T, RehearsalError>) -> String {
        format!("{:?}", result.unwrap_err())
    }
    let directory = tempfile::tempdir().unwrap();
    let new = ReverseRehearsal::new(New::<NONE>::default(), directory.path());
    assert!(error(new.echo()).contains("`send` of the new release writes this file"));
    new.send(command).and_then(|()| new.echo()).unwrap();
    new.send(command).unwrap();
    assert!(error(new.compare()).contains("`echo` of the old release writes this file"));
}
