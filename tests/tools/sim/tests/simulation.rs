//! Simulations of typed states, with and without defects.

#[path = "../../faulty_seats.rs"]
mod faulty_seats;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki::{LogId, State};
use kontiki_sim::{Rng, Simulation, SimulationError, Summary};
use serde::{Deserialize, Serialize};

/// Accounts between which money is moved. `DEFECT` selects a mistake.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct Bank<const DEFECT: u8> {
    balances: [i64; 3],
    #[serde(skip)]
    transfers: u64,
    routes: BTreeMap<(usize, usize), Route>,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
enum Route {
    #[serde(skip_serializing)]
    Used,
}

const NONE: u8 = 0;
const RANDOM_STATE: u8 = 1;
const RANDOM_RESPONSE: u8 = 2;
const SKIPPED_FIELD: u8 = 3;
const OVERDRAFT: u8 = 4;
const SKIPPED_VARIANT: u8 = 5;
const PANIC: u8 = 6;

impl<const DEFECT: u8> State for Bank<DEFECT> {
    type Command = (usize, usize, i64);
    type Response = i64;

    fn apply(&mut self, _: LogId, (from, to, amount): Self::Command) -> i64 {
        static CLOCK: AtomicU64 = AtomicU64::new(0);
        let now = || CLOCK.fetch_add(1, Ordering::Relaxed).cast_signed();
        let is_covered = self.balances[from] >= amount;
        match DEFECT {
            RANDOM_STATE => self.balances[to] += now(),
            RANDOM_RESPONSE => return now(),
            SKIPPED_FIELD => self.transfers += 1,
            SKIPPED_VARIANT => _ = self.routes.insert((from, to), Route::Used),
            PANIC => assert!(is_covered, "too little money"),
            _ => {}
        }
        if is_covered || DEFECT == OVERDRAFT {
            self.balances[from] -= amount;
            self.balances[to] += amount;
        }
        self.balances[from]
    }
}

fn bank<const DEFECT: u8>() -> Simulation<Bank<DEFECT>> {
    let initial = Bank { balances: [100; 3], transfers: 0, routes: BTreeMap::new() };
    Simulation::new(initial, |rng: &mut Rng| (rng.usize(..3), rng.usize(..3), rng.i64(1..80)))
}

/// Returns the message of the failure of a simulation.
fn failure<const DEFECT: u8>(simulation: &Simulation<Bank<DEFECT>>) -> String {
    let text = simulation.run(7..9).unwrap_err().to_string();
    assert!(text.starts_with("seed 7 failed: ") && text.ends_with("`.run([7])`"), "{text}");
    text
}

#[test]
fn correct_state_passes_and_each_seed_has_faults() {
    let simulation = bank::<NONE>()
        .invariant("no money is lost", |bank| bank.balances.iter().sum::<i64>() == 300)
        .invariant("no overdraft", |bank| bank.balances.iter().all(|balance| *balance >= 0));
    for seed in 0..20 {
        let run = simulation.run([seed]).unwrap();
        assert!(run.crashes >= 3 && run.partitions >= 1 && run.elections >= 2, "{seed}: {run}");
        assert!(run.commands >= 30 && run.restored_snapshots >= 1, "{seed}: {run}");
    }
}

#[test]
fn more_rounds_have_more_commands_and_faults() {
    let [short, long] = [1, 4].map(|rounds| bank::<NONE>().rounds(rounds).run([1]).unwrap());
    assert!(long.commands > 2 * short.commands && long.crashes > 2 * short.crashes, "{long}");
}

#[test]
fn simulation_without_seeds_or_rounds_fails() {
    assert_eq!(bank::<NONE>().run([]), Err(SimulationError::NothingToRun));
    assert_eq!(bank::<NONE>().rounds(0).run(0..5), Err(SimulationError::NothingToRun));
}

#[test]
fn nondeterministic_states_and_responses_fail() {
    let text = failure(&bank::<RANDOM_STATE>());
    assert!(
        text.contains("different states after command") && text.contains("`balances["),
        "{text}"
    );
    let text = failure(&bank::<RANDOM_RESPONSE>());
    assert!(text.contains("different responses to command"), "{text}");
}

#[test]
fn skipped_field_fails() {
    let text = failure(&bank::<SKIPPED_FIELD>());
    assert!(
        text.contains("changes when it is restored") && text.contains("`transfers` has `0`"),
        "{text}"
    );
}

#[test]
fn state_that_cannot_be_encoded_fails() {
    let text = failure(&bank::<SKIPPED_VARIANT>());
    assert!(text.contains("cannot be encoded") && text.contains("routes"), "{text}");
}

#[test]
fn panic_fails_with_its_message() {
    let text = failure(&bank::<PANIC>());
    assert!(text.contains("panicked: too little money"), "{text}");
}

#[test]
fn command_that_cannot_be_decoded_fails() {
    #[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
    #[serde(tag = "type")]
    enum Last {
        // serde cannot decode such a number inside of a tagged enum.
        Sum { value: u128 },
    }
    impl State for Last {
        type Command = Self;
        type Response = ();
        fn apply(&mut self, _: LogId, new: Self) {
            *self = new;
        }
    }
    let simulation = Simulation::new(Last::Sum { value: 0 }, |_| Last::Sum { value: 1 });
    let text = simulation.run([1]).unwrap_err().to_string();
    assert!(text.contains("u128 is not supported"), "{text}");
}

#[test]
fn violated_invariant_fails_again_with_its_seed() {
    let simulation = bank::<OVERDRAFT>()
        .invariant("no overdraft", |bank| bank.balances.iter().all(|balance| *balance >= 0));
    let error = simulation.run(0..20).unwrap_err();
    let SimulationError::Failed { seed, reason, commands, .. } = &error else { panic!("{error}") };
    let (at, _) = commands.last().unwrap().split_once(' ').unwrap();
    let expected =
        format!("the invariant \"no overdraft\" is violated after command {at}: Bank {{");
    assert!(reason.starts_with(&expected), "{error}");
    assert_eq!(simulation.run([*seed]).unwrap_err(), error);
    let text = failure(&bank::<NONE>().invariant("empty", |bank| bank.balances == [0; 3]));
    assert!(text.contains("is violated at the start"), "{text}");
}

#[test]
#[expect(clippy::disallowed_types, reason = "the test is about its order")]
fn order_of_a_hash_set_is_no_difference() {
    use std::collections::HashSet;

    #[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
    struct Tags(HashSet<u8>);
    impl State for Tags {
        type Command = u8;
        type Response = HashSet<u8>;
        fn apply(&mut self, _: LogId, tag: u8) -> HashSet<u8> {
            self.0.insert(tag);
            self.0.iter().copied().collect()
        }
    }
    let summary = Simulation::new(Tags::default(), |rng| rng.u8(..20)).run(0..2).unwrap();
    assert_eq!(summary.seeds, 2);
}

#[test]
fn servers_without_a_caller_skip_some_responses() {
    static APPLIED: AtomicU64 = AtomicU64::new(0);
    static ENCODED: AtomicU64 = AtomicU64::new(0);

    #[derive(Clone, Debug, Deserialize, PartialEq)]
    struct Receipt(u8);
    impl Serialize for Receipt {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            ENCODED.fetch_add(1, Ordering::Relaxed);
            serializer.serialize_u8(self.0)
        }
    }

    #[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
    struct Last(u8);
    impl State for Last {
        type Command = u8;
        type Response = Receipt;
        fn apply(&mut self, _: LogId, value: u8) -> Receipt {
            APPLIED.fetch_add(1, Ordering::Relaxed);
            self.0 = value;
            Receipt(value)
        }
    }

    Simulation::new(Last(0), |rng| rng.u8(..)).run(0..6).unwrap();
    assert!(ENCODED.load(Ordering::Relaxed) < APPLIED.load(Ordering::Relaxed));
}

fn seats<const DEFECT: u8>() -> Result<Summary, String> {
    let simulation =
        Simulation::new(faulty_seats::Seats::<DEFECT>::default(), faulty_seats::command);
    simulation.run(0..3).map_err(|error| error.to_string())
}

#[test]
fn clock_jumps_to_long_deadlines_and_the_summary_counts_them() {
    let summary = seats::<{ faulty_seats::NONE }>().unwrap();
    assert!(summary.expirations >= 30 && summary.virtual_time.as_secs() < 120, "{summary}");
    assert!(summary.to_string().ends_with(&format!(", {} expirations", summary.expirations)));
    assert!(seats::<{ faulty_seats::ROUNDS_UP }>().unwrap().expirations >= 30);
    assert_eq!(bank::<NONE>().run([1]).unwrap().expirations, 0);
}

#[test]
fn mistakes_with_deadlines_are_named() {
    for (result, expected) in [
        (seats::<{ faulty_seats::EXPIRE_PANICS }>(), "panicked: planted"),
        (seats::<{ faulty_seats::LONGEST_PANICS }>(), "panicked: planted"),
        (seats::<{ faulty_seats::EXPIRE_FORGOTTEN }>(), "`expire` must remove what has"),
        (seats::<{ faulty_seats::EXPIRE_ONLY_COUNTS }>(), "`expire` must remove what has expired"),
        (seats::<{ faulty_seats::ORDER_IN_EXPIRE }>(), ": `ended["),
        (seats::<{ faulty_seats::ANY_FREE_SEAT }>(), ": `free[]` has"),
    ] {
        let text = result.unwrap_err();
        assert!(text.contains(expected) && text.contains(r#" {"Hold":{"seat":"#), "{text}");
    }
}
