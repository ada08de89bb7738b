//! Runs the committed corpora and a few mutations of each.

use std::sync::{Mutex, PoisonError};

use kontiki_fuzz_targets::{Mutator, corpus, target};

/// The targets measure the allocations of the whole process, so only one may run at a time.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

fn run_target(name: &str, mutations: usize) {
    let _guard = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let target = target(name).unwrap();
    let committed = corpus(&target);
    for (name, input) in &committed {
        println!("{name}");
        (target.run)(input);
    }
    let committed: Vec<Vec<u8>> = committed.into_iter().map(|(_, input)| input).collect();
    let mut mutator = Mutator::new(1, target.words);
    for number in 0..mutations {
        println!("mutation {number}");
        (target.run)(&mutator.next(&committed));
    }
}

#[test]
fn frame_reader_matches_independent_decoder() {
    run_target("frame", 2_000);
}

#[test]
fn every_message_has_one_encoding() {
    run_target("message", 5_000);
}

#[test]
fn only_messages_after_valid_handshake_are_delivered() {
    run_target("handshake", 200);
}

#[test]
fn damaged_log_is_recovered_exactly_or_rejected() {
    run_target("log", 200);
}

#[test]
fn snapshot_store_never_returns_wrong_bytes() {
    run_target("snapshot", 100);
}

#[test]
fn http_server_responds_to_every_request() {
    run_target("http", 60);
}

#[test]
fn typed_values_decode_within_their_limits() {
    run_target("value", 5_000);
}

#[test]
fn messages_never_make_the_engine_panic() {
    run_target("engine", 300);
}

#[test]
fn sessions_match_the_model() {
    run_target("sessions", 20_000);
}

#[test]
fn membership_changes_match_the_model() {
    run_target("membership", 200);
}
