//! The findings for sequences of comparisons.

use super::*;
use crate::common::codec::{decode, encode};

/// Applies a comparison of three voters and the learner 4. Each word is the report of one member:
/// its hash, then `c` for a copy, or `v` for a newer version. `-` is a missing report.
fn compare(record: &mut ComparisonRecord, reports: &str) {
    let members: Vec<RaftId> = (1..=reports.split(' ').count() as u64).map(RaftId).collect();
    let (voters, learners) = members.split_at(3);
    let plan =
        Plan { quorum: 2, voters: voters.to_vec(), learners: learners.to_vec(), ..Plan::default() };
    let at = record.at + 10;
    record.begin(at, plan);

    for (server, word) in members.into_iter().zip(reports.split(' ')) {
        let Ok(hash) = word[..1].parse() else { continue };
        let fingerprint = Some(Fingerprint { version: 1 + u32::from(word.ends_with('v')), hash });
        let (is_copy, cost) = (word.ends_with('c'), Duration::from_secs(server.0));
        record.add(Report { server, at, fingerprint, is_copy, cost });
    }
}

/// Returns one letter for each member: `O` if it is outvoted, and `D` if it is disputed.
fn findings(record: &ComparisonRecord) -> String {
    let letter = |member| match record.finding(member) {
        None => '.',
        Some(Finding::Disputed) => 'D',
        Some(Finding::Outvoted { .. }) => 'O',
    };
    record.plan.members().map(letter).collect()
}

#[test]
fn only_a_quorum_of_original_states_with_the_same_version_outvotes() {
    let cases: [(&[&str], &str); 16] = [
        (&["1 1 1"], "..."),
        (&["2 1 1"], "O.."),
        (&["2c 1 1"], "O.."),
        (&["1 1 1 2"], "...O"),
        (&["1 2 3"], "DDD"),
        (&["1 2 -"], "DD."),
        (&["1 2 - 2"], "DD.D"),
        (&["2 1 1c"], "DDD"),
        (&["2v 1 1"], "..."),
        // A finding holds until a comparison contradicts it.
        (&["2 1 1", "- 1 1"], "O.."),
        (&["2 1 1", "2 1 -"], "OD."),
        (&["2 1 1", "2 1 1c"], "ODD"),
        (&["2 1 1", "1c 1 -"], "..."),
        (&["2 1 1", "2 1 3"], "DDD"),
        (&["1 2 3", "1 - -"], "DDD"),
        (&["1 2 3", "1 1 1"], "..."),
    ];
    for (comparisons, expected) in cases {
        let mut record = ComparisonRecord::new(RaftId(1));
        for reports in comparisons {
            compare(&mut record, reports);
        }
        assert_eq!(findings(&record), expected, "{comparisons:?}");
        assert_eq!(decode(encode(&record)), Ok(record));
    }
}

#[test]
fn server_that_differs_again_after_a_transfer_is_not_fenced_again() {
    let mut record = ComparisonRecord::new(RaftId(1));
    compare(&mut record, "2 1 1");
    assert_eq!(record.fenced_since(), Some(10));

    record.received(RaftId(1), 15);
    compare(&mut record, "3c 1 1");
    assert_eq!((record.fenced_since(), &*findings(&record)), (None, "O.."));

    compare(&mut record, "1c 1 1");
    compare(&mut record, "2 1 1");
    assert_eq!(record.fenced_since(), Some(40));
}

#[test]
fn received_state_is_a_copy_until_originals_or_all_members_confirm_it() {
    for (reports, is_copy) in [("1c 1 -", true), ("1c 1 1", false), ("1c 1 1c", false)] {
        let mut record = ComparisonRecord::new(RaftId(2));
        compare(&mut record, "1 1 1");
        record.started(RaftId(1), 15);
        assert!(record.is_copy());

        compare(&mut record, reports);
        assert_eq!(record.is_copy(), is_copy, "{reports}");
    }
}

#[test]
fn only_a_state_that_was_confirmed_since_the_finding_heals() {
    let mut record = ComparisonRecord::new(RaftId(4));
    compare(&mut record, "1 1 1 1");
    compare(&mut record, "2 1 1 -");
    assert!(!record.can_heal(RaftId(1)));

    compare(&mut record, "- 1 1 1");
    assert!(record.can_heal(RaftId(1)) && !record.can_heal(RaftId(2)));
}

#[test]
fn copies_heal_an_outvoted_server_after_all_originals_are_gone() {
    let mut record = ComparisonRecord::new(RaftId(2));
    compare(&mut record, "2 1 1");
    record.received(RaftId(3), 15);
    record.confirmed_at = 0;

    compare(&mut record, "2 - 1c");
    assert!(!record.can_heal(RaftId(1)));
    compare(&mut record, "2 1c 1c");
    assert!(record.can_heal(RaftId(1)));
}

/// Otherwise, a correct server would be outvoted after a command has changed the state.
#[test]
fn late_and_repeated_reports_are_ignored() {
    let mut record = ComparisonRecord::new(RaftId(1));
    compare(&mut record, "- 1 1");
    let before = record.clone();

    let fingerprint = Some(Fingerprint { version: 1, hash: 2 });
    for (server, at) in [(1, 5), (2, 10), (9, 10)] {
        record.add(Report {
            server: RaftId(server),
            at,
            fingerprint,
            is_copy: false,
            cost: Duration::ZERO,
        });
    }
    assert_eq!(record, before);
}

#[test]
fn cost_is_that_of_the_quickest_member_in_the_last_comparison_with_reports() {
    let mut record = ComparisonRecord::new(RaftId(1));
    for (reports, seconds) in [("1 1 1", 1), ("- 1 1", 2), ("- - -", 2)] {
        compare(&mut record, reports);
        assert_eq!(record.cost, Duration::from_secs(seconds), "{reports}");
    }
}
