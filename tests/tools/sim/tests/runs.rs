//! Tests of the simulator: successful runs, repeated runs, and a state machine with a defect.

#![cfg(feature = "slow-tests")]

use std::sync::Arc;

use kontiki_sim::kit;
use kontiki_sim::{
    Case, DiskKind, Fault, Invariant, Kind, LossLimit, NetworkKind, Options, Plan, Timed,
    WitnessFault, run, run_traced,
};

/// Returns a shortened run, so that the tests are fast without optimization.
fn short(seed: u64, disk: DiskKind, network: NetworkKind) -> Case {
    let mut case = Case::from_seed(seed);
    (case.options.disk, case.options.network) = (disk, network);
    case.options.faults_ms = case.options.faults_ms.min(20_000);
    case.plan.faults.retain(|timed| timed.at_ms < 20_000);
    case
}

#[test]
fn runs_with_objects_and_messages_succeed() {
    for seed in 1..=3 {
        let case = short(seed, DiskKind::Objects, NetworkKind::Messages);
        let report = run(&case.options, &case.plan);
        assert_eq!(report.violation, None, "seed {seed}");
        assert!(report.counts.operations > 0 && report.counts.elections > 0, "seed {seed}");
    }
}

#[test]
fn runs_with_files_and_connections_succeed() {
    for seed in 7..=8 {
        let mut case = short(seed, DiskKind::Bytes, NetworkKind::Streams);
        case.options.http = true;
        assert_eq!(run(&case.options, &case.plan).violation, None, "seed {seed}");
    }
}

/// Each name has an address that receives no packets, and a lookup takes longer than a handshake
/// may.
#[test]
fn runs_with_lost_addresses_and_slow_lookups_succeed() {
    let mut case = short(7, DiskKind::Objects, NetworkKind::Streams);
    (case.options.has_lost_addresses, case.options.lookup_ms) = (true, 3_500);
    let report = run(&case.options, &case.plan);
    assert_eq!(report.violation, None);
    assert!(report.counts.elections > 0);
}

#[test]
fn runs_with_many_groups_succeed() {
    for network in [NetworkKind::Messages, NetworkKind::Streams] {
        // A run that outgrows its disks ends before the check of sleeping groups.
        let has_space = |options: &Options| options.outgrowth.is_none();
        let mut options = (1..).map(Options::for_groups).find(has_space).unwrap();
        (options.network, options.faults_ms) = (network, 10_000);
        let report = run(&options, &Plan::from_options(&options));
        assert_eq!(report.violation, None, "{network:?}");
        assert!(report.sometimes.contains_key("all groups slept"), "{network:?}");
    }
}

#[test]
fn runs_with_a_witness_and_lost_disks_have_checked_histories() {
    let both = |options: &Options| options.witness && options.lost_disks.is_some();
    let together = (1..).map(Options::quick).find(both).unwrap();
    let presets = [Options::for_witness(1), Options::for_lost_disks(1, LossLimit::Minority)];
    for options in presets.into_iter().chain([together]) {
        let plan = Plan::from_options(&options);
        let report = run(&options, &plan);
        assert_eq!(report.violation, None, "{options:?}");
        assert!(report.counts.operations > 0, "{options:?}");
        assert_eq!(run(&options, &plan).trace, report.trace, "{options:?}");
    }
}

#[test]
fn run_ends_only_if_corruption_destroys_the_server_that_works_alone() {
    let ends_early = |seed, corrupt| {
        let mut options = Options::for_witness(seed);
        (options.disk, options.faults_ms) = (DiskKind::Bytes, 6_000);
        options.disks.scrub_timeouts = 1_000;
        options.kinds.insert(Kind::BitFlip);
        let crash = |server, for_ms| Fault::Witness { server, fault: WitnessFault::Crash, for_ms };
        let rot = Fault::BitRot { server: corrupt, must_heal: false };
        let faults = [(3_000, rot), (3_001, crash(2, 2_500)), (5_000, crash(1, 1))];
        let mut plan = Plan::default();
        plan.faults.extend(faults.map(|(at_ms, fault)| Timed { at_ms, fault }));
        let (report, trace) = run_traced(&options, &plan);
        assert_eq!(report.violation, None, "seed {seed}");
        trace.iter().any(|line| line.contains("an admitted loss of the quorum"))
    };
    let seed = (1..50).find(|&seed| ends_early(seed, 1)).unwrap();
    assert!(!ends_early(seed, 2));
}

#[test]
fn short_runs_reach_their_faults_within_seconds() {
    let options = Options::short(2, Kind::Crash);
    let report = run(&options, &Plan::from_options(&options));
    assert_eq!(report.violation, None);
    assert!(report.counts.crashes > 0 && report.counts.operations > 0, "{report:?}");
    assert_eq!(report.counts.partitions, 0);
    assert!(report.virtual_time < 50 * options.election_timeout(), "{report:?}");
}

#[test]
fn saved_case_repeats_the_same_run() {
    let case = short(11, DiskKind::Bytes, NetworkKind::Streams);
    let saved = serde_json::to_string(&case).unwrap();
    let read: Case = serde_json::from_str(&saved).unwrap();
    assert_eq!(read, case);
    let (a, b) = (run(&case.options, &case.plan), run(&read.options, &read.plan));
    assert_eq!((a.trace, a.virtual_time), (b.trace, b.virtual_time));
    let other = short(12, DiskKind::Bytes, NetworkKind::Streams);
    assert_ne!(run(&other.options, &other.plan).trace, a.trace);
}

/// The example of the crate.
#[path = "../examples/own_state_machine.rs"]
mod example;

#[test]
fn nondeterministic_state_machine_is_detected() {
    example::main();
    let failure =
        kit::check(Arc::new(example::Lottery { deterministic: false }), 1..6).unwrap_err();
    assert_eq!(failure.violation.invariant, Invariant::StateMachineSafety, "{failure}");
}
