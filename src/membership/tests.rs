//! The encodings of memberships, changes and introductions. Other releases read these bytes.

use std::time::Duration;

use super::*;
use crate::common::fixture;
use crate::common::id::{ClusterId, RaftId};

#[test]
fn encoding_of_memberships_does_not_change() {
    let batches = Membership {
        version: Version { kontiki: 2, application: 1 },
        index: 9,
        batches_after: Some(7),
        ..first()
    };
    let memberships = [first(), batches, complete()];
    fixture::check(part(0), &memberships, Membership::encode, |at| Membership::decode(at).ok());
}

/// The field follows the beginning of batches in a membership, and the flags in a record.
#[test]
fn vacant_place_is_the_last_field() {
    let version = Version { kontiki: Version::VOTER_SLOTS, application: 1 };
    let stored = Membership { version, batches_after: Some(7), ..complete() };
    for before in [Membership { index: 0, batches_after: None, ..stored.clone() }, stored] {
        let vacant = Membership { vacant: Some("n3".into()), ..before.clone() };
        assert_eq!(vacant.encode(), [&before.encode()[..], b"\x02\0\0\0n3"].concat());
        assert_eq!(Membership::decode(vacant.encode()).as_ref(), Ok(&vacant));
        let version = Version { kontiki: Version::CHECKPOINTS, application: 1 };
        Membership::decode(Membership { version, ..vacant }.encode()).unwrap_err();
    }
}

#[test]
fn encoding_of_changes_does_not_change() {
    let changes = [
        Change::Add(learner()),
        Change::Demote(1.into()),
        Change::Promote(2.into()),
        Change::Update(learner()),
        Change::Remove(3.into()),
        Change::Replace { old: 1.into(), new: learner() },
        Change::HoldVersion(true),
        Change::RaiseVersion,
        Change::SetTarget(vec![learner(), Member::voter(5.into(), "a5")]),
        Change::ReachTarget,
        Change::SetAutopilot(autopilot()),
    ];
    fixture::check(part(1), &changes, Change::encode, |bytes| Change::decode(bytes).ok());
}

#[test]
fn encoding_of_records_does_not_change() {
    let kinds = [StepKind::Learner, StepKind::Remove, StepKind::Voter];
    let steps = kinds
        .into_iter()
        .zip(4..)
        .map(|(kind, id)| change::Step { kind, id: RaftId(id) })
        .collect();
    let after = Membership { index: 0, ..first() };
    let decode = |bytes| ChangeRecord::decode(bytes).ok();
    fixture::check(part(2), &[ChangeRecord { steps, after }], ChangeRecord::encode, decode);
}

#[test]
fn encoding_of_introductions_does_not_change() {
    let cluster = Cluster { id: ClusterId::from_random(1, 2), membership: first() };
    let introductions = [None, Some(cluster)].map(|cluster| Introduction {
        fingerprint: None,
        id: 1.into(),
        addresses: vec!["a1".into(), "a2".into()],
        cluster,
    });
    let decode = |bytes| Introduction::decode(bytes).ok();
    fixture::check(part(3), &introductions, Introduction::encode, decode);
}

/// Returns a paragraph of the file with the fixtures.
fn part(number: usize) -> &'static str {
    include_str!("tests/encodings.txt").split('#').nth(number + 1).map_or("", |part| {
        let (_title, values) = part.split_once('\n').unwrap();
        values
    })
}

fn first() -> Membership {
    Membership::first([Member::voter(1.into(), "a1"), Member::voter(2.into(), "a2")])
}

fn complete() -> Membership {
    let removed = |id, by_autopilot| Tombstone { id: RaftId(id), index: id + 1, by_autopilot };
    Membership {
        index: 20,
        is_version_held: true,
        outgoing: first().members,
        staging: [4.into(), 5.into()].into(),
        leaving: [(1.into(), Leaving::Cluster), (2.into(), Leaving::Voters)].into(),
        tombstones: vec![removed(7, true), removed(6, false)],
        autopilot: autopilot(),
        autopilot_index: 12,
        ..Membership::first([Member::voter(1.into(), "a1"), learner()])
    }
}

#[test]
fn witness_is_at_the_end_and_survives_all_changes() {
    let version = Version { kontiki: Version::WITNESS, application: 1 };
    let voter = |n: u64| Member { version, ..Member::voter(n.into(), format!("a{n}")) };
    let mut members = Membership::first([voter(1), voter(2)]);
    let mut apply = |plan: &dyn Fn(&Membership) -> Option<ChangeRecord>| {
        let record = plan(&members).map(|record| ChangeRecord::decode(record.encode()).unwrap());
        members = members.after(record.as_ref(), members.index + 1).unwrap();
        assert_eq!(Membership::decode(members.encode()).unwrap(), members);
        members.clone()
    };
    let raised = apply(&|now| now.plan(&Change::RaiseVersion).unwrap());
    assert_eq!(raised.version.kontiki, Version::VOTER_SLOTS);
    apply(&|now| now.plan_witness(now.next_witness_step(RaftId(9))).unwrap());
    let added = apply(&|now| now.plan_witness(now.next_witness_step(RaftId(9))).unwrap());
    assert!(added.encode().ends_with(&[0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0]));

    let joint = apply(&|now| now.plan(&Change::RemoveWithWitness(2.into())).unwrap());
    assert!(joint.encode().ends_with(&[9, 0, 0, 0, 0, 0, 0, 0, 1, 1]));
    assert!(joint.has_majority(|id| id != RaftId(2)) && !joint.has_majority(|id| id == RaftId(1)));
    assert_eq!((joint.witness(), apply(&|_| None).witness()), (Some(RaftId(9)), None));
}

fn learner() -> Member {
    let metadata = [("rack".into(), "r1".into()), ("zone".into(), "z1".into())].into();
    let version = Version { kontiki: 2, application: 3 };
    Member { metadata, priority: -1, version, ..Member::learner(4.into(), "a4").with_name("n4") }
}

fn autopilot() -> AutopilotConfig {
    AutopilotConfig {
        cleanup_dead_servers: true,
        dead_server_timeout: Duration::from_secs(6),
        last_contact_threshold: Duration::from_nanos(2),
        max_trailing_logs: 3,
        min_quorum: 4,
        server_stabilization_time: Duration::from_nanos(5),
        enable_redundancy_zones: false,
        disable_upgrade_migration: true,
        enable_custom_upgrades: false,
    }
}
