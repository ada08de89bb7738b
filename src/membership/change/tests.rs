//! Tests of planned changes and their results.

use std::collections::BTreeSet;

use super::*;
use crate::common::id::RaftId;
use crate::common::position::Positions;
use crate::membership::MAX_TEXT_BYTES;
use crate::membership::witness::WitnessStep;

fn three() -> Membership {
    let member = |n: u64| Member::voter(n.into(), format!("a{n}")).with_name(format!("n{n}"));
    Membership::first([member(1), member(2), member(3)])
}

fn learner(n: u64, address: &str) -> Member {
    Member::learner(n.into(), address).with_name("new")
}

#[test]
fn invalid_changes_are_rejected() {
    let m = three();
    let err = |change| m.plan(&change).unwrap_err();
    let seven = NodeId::from(7);
    assert_eq!(err(Change::Remove(seven)), MembershipError::NotFound { id: seven });
    assert_eq!(
        err(Change::Promote(1.into())),
        MembershipError::AlreadyHasRole { id: 1.into(), role: Role::Voter }
    );
    assert_eq!(
        err(Change::Add(learner(4, "a1"))),
        MembershipError::AddressTaken { address: "a1".into(), id: 1.into() }
    );
    assert_eq!(
        err(Change::Add(learner(4, "a4").with_name("n2"))),
        MembershipError::NameTaken { name: "n2".into(), id: 2.into() }
    );
    assert_eq!(err(Change::Add(learner(4, ""))), MembershipError::BadMember);
    let metadata = [("zone".to_owned(), "x".repeat(4093))].into();
    let verbose = Member { metadata, ..learner(4, "a4") };
    assert_eq!(err(Change::Add(verbose)), MembershipError::BadMember);
    let one = Membership::first([Member::voter(1.into(), "a1")]);
    assert_eq!(one.plan(&Change::Remove(1.into())), Err(MembershipError::LastVoter));
    assert_eq!(one.plan(&Change::Demote(1.into())), Err(MembershipError::LastVoter));
}

#[test]
fn change_without_effect_is_skipped() {
    let m = three();
    let member = m.member(1.into()).unwrap().clone();
    assert_eq!(m.plan(&Change::Add(member.clone())), Ok(None));
    assert_eq!(m.plan(&Change::Update(member)), Ok(None));
}

#[test]
fn learner_added_as_voter_is_promoted_later() {
    let added = |m: &Membership, member| {
        let record = m.plan(&Change::Add(member)).unwrap();
        record.map_or_else(|| m.clone(), |record| m.after(Some(&record), 9).unwrap())
    };
    let m = added(&three(), learner(4, "a4"));
    assert!(!m.is_staging(4.into()));
    let m = added(&m, Member { role: Role::Voter, ..learner(4, "a4") });
    assert!(m.is_staging(4.into()));
    let m = added(&m, learner(4, "a4"));
    assert!(!m.is_staging(4.into()), "a learner is not promoted");
}

#[test]
fn name_and_address_lengths_are_limited() {
    let m = three();
    let long = "x".repeat(MAX_TEXT_BYTES);
    let add = |name: &str, address: &str| {
        m.plan(&Change::Add(Member::learner(4.into(), address).with_name(name))).map(|_| ())
    };
    assert_eq!(add(&long, &long), Ok(()));
    let longer = format!("{long}x");
    assert_eq!(add(&longer, "a4"), Err(MembershipError::BadMember));
    assert_eq!(add("n4", &longer), Err(MembershipError::BadMember));
}

#[test]
fn membership_size_is_limited() {
    let mut m = three();
    let mut rejected = None;
    for next in 4..100 {
        let text = format!("{next:x>0$}", MAX_TEXT_BYTES - 10);
        let new = Member::voter(next.into(), text.clone()).with_name(text);
        match m.plan(&Change::Add(new)) {
            Ok(record) => m = m.after(record.as_ref(), next).unwrap(),
            Err(error) => {
                rejected = Some(error);
                break;
            }
        }
        // A member that fits as a learner must also fit as a voter.
        let promoted = m.plan(&Change::Promote(next.into())).unwrap();
        m = m.after(promoted.as_ref(), next).unwrap();
    }
    assert_eq!((rejected, m.members.len()), (Some(MembershipError::TooLarge), 3 + 31));
    assert!(m.plan(&Change::Remove(1.into())).unwrap().is_some());
}

/// P37.
#[test]
fn recently_removed_ids_are_rejected() {
    let mut m = three();
    let limit = MAX_TOMBSTONES as u64;
    for n in 10..=10 + limit {
        for change in [Change::Add(learner(n, "a4")), Change::Remove(n.into())] {
            let record = m.plan(&change).unwrap().unwrap();
            m = m.after(Some(&record), n).unwrap();
        }
    }
    assert_eq!(m.tombstones.len(), MAX_TOMBSTONES);
    let back = |n| m.plan(&Change::Add(learner(n, "a4"))).map(|_| ());
    assert_eq!(back(11), Err(MembershipError::UsedId { id: 11.into() }));
    assert_eq!(back(10), Ok(()), "the oldest removed id can be used again");
}

/// P37.
#[test]
fn used_ids_are_rejected() {
    let m = three();
    let record = m.plan(&Change::Remove(2.into())).unwrap().unwrap();
    let after = m.after(Some(&record), 9).unwrap();
    let err = after.plan(&Change::Add(learner(2, "a9"))).unwrap_err();
    assert_eq!(err, MembershipError::UsedId { id: 2.into() });
    let mut same_prefix = NodeId::from(1).to_bytes();
    same_prefix[15] = 1;
    let same_prefix = NodeId::from_bytes(same_prefix).unwrap();
    let err = after.plan(&Change::Add(Member { id: same_prefix, ..learner(1, "a9") })).unwrap_err();
    assert_eq!(err, MembershipError::UsedId { id: same_prefix });
}

#[test]
fn replacement_uses_a_joint_configuration() {
    let m = three();
    let new = Member { role: Role::Voter, ..learner(4, "a4") };
    let record = m.plan(&Change::Replace { old: 3.into(), new }).unwrap().unwrap();
    assert_eq!(ChangeRecord::decode(record.encode()), Ok(record.clone()));
    let joint = m.after(Some(&record), 9).unwrap();
    assert!(joint.is_joint());
    assert_eq!(joint.all_members().count(), 4);
    assert_eq!(joint.plan(&Change::Remove(1.into())), Err(MembershipError::InProgress));
    let done = joint.after(None, 10).unwrap();
    assert_eq!((done.all_members().count(), done.index(), done.is_joint()), (3, 10, false));
    assert_eq!(Membership::decode(joint.encode()), Ok(joint));
}

#[test]
fn changes_survive_encoding() {
    let changes = [
        Change::Add(learner(4, "a4")),
        Change::Demote(1.into()),
        Change::Promote(1.into()),
        Change::Update(Member {
            metadata: [("api", "a:80"), ("zone", "eu")].map(|(k, v)| (k.into(), v.into())).into(),
            ..learner(1, "b")
        }),
        Change::Remove(1.into()),
        Change::Replace { old: 1.into(), new: learner(4, "a4") },
        Change::HoldVersion(true),
        Change::HoldVersion(false),
        Change::RaiseVersion,
        Change::SetAutopilot(AutopilotConfig { min_quorum: 3, ..AutopilotConfig::default() }),
    ];
    for change in changes {
        let bytes = change.encode();
        assert_eq!(Change::decode(bytes.clone()), Ok(change));
        for len in 0..bytes.len() {
            assert!(Change::decode(bytes.slice(..len)).is_err(), "cut to {len}");
        }
    }
    let mut bytes = Change::Add(learner(4, "a4")).encode().to_vec();
    bytes[1] ^= 1;
    let two = DecodeError::Invalid { field: "id of a member" };
    assert_eq!(Change::decode(bytes.into()), Err(two), "two different ids");
}

#[test]
fn target_is_reached_in_two_steps() {
    let ids = |members: &Membership| members.voters().map(|one| one.id).collect::<Vec<_>>();
    let new = |n: u64| Member::voter(n.into(), format!("a{n}"));
    let learner_1 = Member { role: Role::Learner, ..three().member(1.into()).unwrap().clone() };
    let wanted = vec![learner_1, new(2), new(4), new(5)];
    let added = three().plan(&Change::SetTarget(wanted)).unwrap().unwrap();
    let added = three().after(Some(&added), 7).unwrap();
    assert_eq!(ids(&added), ids(&three()), "the old voters decide");
    assert_eq!(ids(&added.target()), [2, 4, 5].map(NodeId::from));
    assert_eq!(Membership::decode(added.encode()), Ok(added.clone()));
    let left = Membership { outgoing: BTreeMap::new(), ..added };
    let reached = left.plan(&Change::ReachTarget).unwrap().unwrap();
    let reached = left.after(Some(&reached), 8).unwrap();
    assert_eq!(reached.target().members, left.target().members);
    assert!(reached.staging.is_empty() && reached.leaving.is_empty());
    assert_eq!(reached.removal(3.into()), None, "it still votes in the joint configuration");
}

#[test]
fn later_changes_change_the_target() {
    let apply = |membership: &Membership, change| {
        let record = membership.plan(&change).unwrap().unwrap();
        let after = membership.after(Some(&record), membership.index + 1).unwrap();
        Membership { outgoing: BTreeMap::new(), ..after }
    };
    let one = three().member(1.into()).unwrap().clone();
    let target = apply(&three(), Change::SetTarget(vec![one]));
    assert_eq!(target.target().members().count(), 1);
    let two = three().member(2.into()).unwrap().clone();
    let kept = apply(&target, Change::Add(two));
    assert_eq!(kept.target().members().count(), 2);
    let removed = apply(&kept, Change::Remove(3.into()));
    assert!(removed.leaving.is_empty());
    assert_eq!(removed.plan(&Change::ReachTarget), Ok(None));
}

#[test]
fn target_without_voters_is_cancelled() {
    let one = three().member(1.into()).unwrap().clone();
    let target = three().plan(&Change::SetTarget(vec![one])).unwrap().unwrap().after;
    let demoted = target.plan(&Change::Demote(1.into())).unwrap().unwrap().after;
    assert!(demoted.leaving.is_empty());
    assert_eq!(demoted.target().voters().count(), 2);
}

/// The cluster would otherwise shrink to the remaining new voter.
#[test]
fn removal_of_a_new_voter_cancels_the_target() {
    let new = |n: u64| Member::voter(n.into(), format!("a{n}"));
    let target = three().plan(&Change::SetTarget(vec![new(4), new(5)])).unwrap().unwrap().after;
    assert_eq!(target.leaving.len(), 3);
    let removed = target.plan(&Change::Remove(4.into())).unwrap().unwrap().after;
    assert!(removed.leaving.is_empty());
    assert_eq!(removed.target().voters().count(), 4);
}

#[test]
fn invalid_targets_are_rejected() {
    let one = three().member(1.into()).unwrap().clone();
    let plan = |members| three().plan(&Change::SetTarget(members)).unwrap_err();
    assert_eq!(plan(vec![one.clone(), one.clone()]), MembershipError::BadMember);
    assert_eq!(plan(Vec::new()), MembershipError::LastVoter);
    assert_eq!(plan(vec![Member { role: Role::Learner, ..one }]), MembershipError::LastVoter);
    let id = 1.into();
    let taken = MembershipError::AddressTaken { address: "a1".into(), id };
    assert_eq!(plan(vec![Member::voter(4.into(), "a1")]), taken);
}

#[test]
fn membership_has_one_encoding() {
    let swapped = |at: usize, with: usize, bytes: Bytes| {
        let mut bytes = bytes.to_vec();
        bytes.swap(at, with);
        Membership::decode(bytes.into()).unwrap_err()
    };
    let out_of_order = DecodeError::Invalid { field: "order of members" };
    // Positions of the first bytes that differ between ids: in the members, then in the learners to
    // promote.
    let first = 1 + 8 + 9 + 4 + 7;
    let second = first + 16 + 1 + 4 + 2 + 4 + 2 + 4 + 4 + 8;
    assert_eq!(swapped(first, second, three().encode()), out_of_order);
    let mut twice = three().encode().to_vec();
    twice[second] = twice[first];
    assert_eq!(Membership::decode(twice.into()), Err(out_of_order.clone()));
    let staging = BTreeSet::from([NodeId::from(1), NodeId::from(2)]);
    let bytes = Membership { staging, ..Membership::default() }.encode();
    let first = 1 + 8 + 9 + 4 + 4 + 4 + 7;
    assert_eq!(swapped(first, first + 16, bytes), out_of_order);
}

#[test]
fn record_contains_only_the_new_members() {
    let record = three().plan(&Change::Remove(2.into())).unwrap().unwrap();
    let with = |membership: Membership| {
        let mut bytes = record.encode()[..4 + 9].to_vec();
        bytes.extend_from_slice(&membership.encode());
        ChangeRecord::decode(bytes.into())
    };
    assert!(with(Membership { index: 0, ..three() }).is_ok());
    let invalid = Err(DecodeError::Invalid { field: "members of a change" });
    assert_eq!(with(three()), invalid, "an index is not allowed");
    let outgoing = three().members;
    assert_eq!(with(Membership { index: 0, outgoing, ..three() }), invalid);
    let no_members = ChangeRecord::decode(record.encode().slice(..4 + 9));
    assert_eq!(no_members, Err(DecodeError::Truncated), "the membership is required");
}

#[test]
fn inconsistent_record_has_no_effect() {
    let m = three();
    let new = Member { role: Role::Voter, ..learner(4, "a4") };
    let good = m.plan(&Change::Replace { old: 3.into(), new }).unwrap().unwrap();
    let joint = m.after(Some(&good), 9).unwrap();
    assert_eq!(m.after(None, 9), None, "there is no joint configuration to leave");
    assert_eq!(joint.after(Some(&good), 10), None, "the configuration is already joint");
    let changed = |change: fn(&mut ChangeRecord)| {
        let mut record = good.clone();
        change(&mut record);
        m.after(Some(&record), 9)
    };
    assert_eq!(changed(|record| record.steps.clear()), None, "no steps");
    assert_eq!(changed(|record| record.steps.truncate(1)), None, "a step is missing");
    assert_eq!(
        changed(|record| drop(record.after.members.pop_last())),
        None,
        "a member is missing"
    );
    assert_eq!(changed(|r| r.steps[0].kind = StepKind::Learner), None, "a different role");
    let same_prefix = |record: &mut ChangeRecord| {
        let mut member = record.after.members.pop_first().unwrap().1;
        let mut id = member.id.to_bytes();
        id[15] = 1;
        member.id = NodeId::from_bytes(id).unwrap();
        record.after.members.insert(member.id, member);
    };
    assert_eq!(changed(same_prefix), None, "a different server with the same `raft_id`");
    let no_members = ChangeRecord {
        steps: (1..=3)
            .map(|id| Step { kind: StepKind::Remove, id: NodeId::from(id).to_raft() })
            .collect(),
        after: Membership { members: BTreeMap::new(), ..good.after.clone() },
    };
    assert_eq!(m.after(Some(&no_members), 9), None, "no voter is left");
}

/// The records of changes do not contain it, so that earlier releases can read them.
#[test]
fn beginning_of_batches_stays_the_same() {
    let version = Version { kontiki: Version::BATCHES, application: 1 };
    let members = three().members;
    let before = Membership::first(members.into_values().map(|one| Member { version, ..one }));
    let change = |from: &Membership, change, index| {
        let record = from.plan(&change).unwrap().unwrap();
        assert_eq!(ChangeRecord::decode(record.encode()), Ok(record.clone()));
        let after = from.after(Some(&record), index).unwrap();
        assert_eq!(Membership::decode(after.encode()), Ok(after.clone()));
        after
    };
    let raised = change(&before, Change::RaiseVersion, 7);
    assert_eq!((raised.index(), raised.batches_after), (7, Some(7)));
    let left = change(&raised, Change::Remove(2.into()), 9);
    let position = 7 + 2 * Positions::PER_ENTRY;
    assert_eq!((left.index(), left.batches_after), (position, Some(7)));
    assert_eq!(left.removal(2.into()).map(|removed| removed.index), Some(position));
    // Earlier releases find the settings of autopilot where they expect them.
    let mut end = left.encode().split_off(left.encode().len() - 61);
    assert_eq!(read(&mut end), Ok(0_u64), "they were never changed");
    assert_eq!(read(&mut end), Ok(AutopilotConfig::default()));
    assert_eq!(end, [&[0_u8][..], &7_u64.to_le_bytes()].concat());
    let wrong = [&left.encode()[..left.encode().len() - 8], &9_u64.to_le_bytes()].concat();
    assert!(Membership::decode(wrong.into()).is_err(), "a missing field has this meaning");
}

#[test]
fn removed_witness_has_no_vote_in_a_later_joint_configuration() {
    let version = Version { kontiki: Version::WITNESS, application: 1 };
    let voter = |n: u64| Member { version, ..Member::voter(n.into(), format!("a{n}")) };
    let apply = |from: &Membership, record: Option<ChangeRecord>| {
        from.after(record.as_ref(), from.index + 1).unwrap()
    };
    let change = |from: &Membership, change| apply(from, from.plan(&change).unwrap());
    let pair = Membership { version, ..Membership::first([voter(1), voter(2)]) };
    let pair = change(&pair, Change::Add(Member { role: Role::Learner, ..voter(3) }));
    let with = apply(&pair, pair.plan_witness(WitnessStep::Add(RaftId(9))).unwrap());
    let without = change(&with, Change::RemoveWitness);
    for (before, witness) in [(with, Some(9)), (without, None)] {
        let joint = change(&before, Change::Replace { old: 2.into(), new: voter(3) });
        assert_eq!((joint.is_joint(), joint.outgoing_witness()), (true, witness.map(RaftId)));
    }
}
