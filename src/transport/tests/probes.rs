//! The bytes of the probes, which other releases read.

use std::time::Duration;

use bytes::Bytes;

use crate::common::codec::{decode, encode};
use crate::common::fixture;
use crate::common::id::{GroupId, LogId, NodeId, RaftId};
use crate::common::tick::Tick;
use crate::membership::LostDiskStep;
use crate::transport::health::{Finding, MemberHealth, Report, Storing, Survey, SurveyRequest};
use crate::transport::probe::{
    Announcement, AppliedMessage, CheckMessage, CleanupRequest, FailoverMessage, ForwardingMessage,
    HealingMessage, HealthMessage, Probe, QueryMessage, ReplacementMessage, ShutdownMessage,
    SleepMessage, SpaceMessage, TestMessage, WitnessMessage,
};

fn all_probes() -> Vec<Probe> {
    let (old, time, last) = (NodeId::from(3), Duration::from_nanos(5), LogId { term: 3, index: 9 });
    let step = LostDiskStep::Waiting { remaining: time };
    let tested = |result| TestMessage::Tested { process: 1, number: 2, result };
    let disk_time = Duration::from_millis(2);
    let report = Report { applied: 7, disk_time, disk_hangs: false, is_full: true, lags: false };
    let request = SurveyRequest { since: Tick(2), linked: vec![RaftId(3)] };
    vec![
        Probe::Shutdown(ShutdownMessage::Own),
        Probe::Applied(AppliedMessage::Request),
        Probe::Applied(AppliedMessage::Response { applied: 7, sends_reports: false }),
        Probe::Shutdown(ShutdownMessage::Member { id: old }),
        Probe::Sleep(SleepMessage::Request { number: 7, last, failed: vec![1.into(), 2.into()] }),
        Probe::Sleep(SleepMessage::Response { number: 7, agrees: true }),
        Probe::Replacement(ReplacementMessage::Request { old, asked_at: Tick(4), step }),
        Probe::Replacement(ReplacementMessage::Response {
            old,
            asked_at: Tick(4),
            silent_for: time,
            has_failed_replica: false,
        }),
        Probe::Witness(WitnessMessage::Report {
            witness: RaftId(1),
            nonce: Some(2),
            is_ready: true,
        }),
        Probe::Witness(WitnessMessage::Report { witness: RaftId(1), nonce: None, is_ready: false }),
        Probe::Witness(WitnessMessage::Found { witness: RaftId(1), is_found: true }),
        Probe::StoreTest(TestMessage::Request { process: 1, number: 2 }),
        Probe::StoreTest(TestMessage::Received { process: 1, number: 2 }),
        Probe::StoreTest(tested(Ok(()))),
        Probe::StoreTest(tested(Err("ab".into()))),
        Probe::Query(QueryMessage::Query { number: 9, content: "ab".into() }),
        Probe::Query(QueryMessage::Response { number: 9, content: Bytes::new() }),
        Probe::Space(SpaceMessage::Full { is_compacting: true, spare_bytes: 2, snapshot_bytes: 0 }),
        Probe::Space(SpaceMessage::Available),
        Probe::Space(SpaceMessage::Needed { last }),
        Probe::Health(HealthMessage::Request {
            stamp: 1,
            report,
            tests_disk: true,
            peers: vec![RaftId(3)],
            has_corrupt_files: false,
        }),
        Probe::Health(HealthMessage::Response {
            stamp: 1,
            report,
            has_stored: true,
            is_outpaced: false,
            has_corrupt_files: false,
        }),
        Probe::Health(HealthMessage::Reached { stamp: 1, peer: RaftId(3) }),
        Probe::Check(CheckMessage::Survey { number: 1, request }),
        Probe::Check(CheckMessage::Groups { number: 1, server: old, groups: vec![GroupId(4)] }),
        Probe::Failover(FailoverMessage::Vacancy {
            announcement: Announcement { term: 4, last, has_evidence: true, is_first: false },
        }),
        Probe::Forwarding(ForwardingMessage::Request { process: 1, last: 2 }),
        Probe::Forwarding(ForwardingMessage::Response { process: 1, last: 2, first_queued: 3 }),
        Probe::Space(SpaceMessage::Cleanup {
            request: CleanupRequest { number: 1, max_bytes: 2, duration: Duration::from_nanos(3) },
        }),
        Probe::Space(SpaceMessage::Discarded { replicas: vec![old] }),
        Probe::Healing(HealingMessage::Request { paused_at: Some(1) }),
        Probe::Healing(HealingMessage::Offer),
    ]
}

#[test]
fn encoding_of_probes_does_not_change() {
    let fixtures = "
        01; 02; 03 0700000000000000; 04 00000000000000030000000000000000;
        05 0700000000000000 0300000000000000 0900000000000000
           00000000000000010000000000000000 00000000000000020000000000000000;
        06 0700000000000000 01;
        07 00000000000000030000000000000000 0400000000000000 01 0500000000000000;
        08 00000000000000030000000000000000 0400000000000000 0500000000000000;
        09 0100000000000000 0200000000000000 01;
        09 0100000000000000 0000000000000000 00;
        0a 0100000000000000 01;
        0b 0100000000000000 0200000000000000;
        0c 0100000000000000 0200000000000000;
        0d 0100000000000000 0200000000000000 01 00000000;
        0d 0100000000000000 0200000000000000 00 02000000 6162;
        0e 0900000000000000 6162;
        0f 0900000000000000;
        10 01 0200000000000000; 11; 12 0300000000000000 0900000000000000;
        13 0100000000000000 0700000000000000 0200000000000000 00 01 00 01 01000000 0300000000000000;
        14 0100000000000000 0700000000000000 0200000000000000 00 01 00 01 00;
        15 0100000000000000 0300000000000000;
        16 0100000000000000 0200000000000000 01000000 0300000000000000;
        17 0100000000000000 00000000000000030000000000000000 01000000 0400000000000000;
        18 0400000000000000 0300000000000000 0900000000000000 01 00;
        19 0100000000000000 0200000000000000;
        1a 0100000000000000 0200000000000000 0300000000000000;
        1b 0100000000000000 0200000000000000 0300000000000000;
        1c 01000000 00000000000000030000000000000000;
        1d 0100000000000000;
        1e;";
    fixture::check(fixtures, &all_probes(), Probe::encode, Probe::decode);
}

#[test]
fn encoding_of_surveys_does_not_change() {
    let storing = Storing::Outpaced;
    let health =
        MemberHealth { responds: true, storing, has_space: true, applies: false, is_leaving: true };
    let member = Finding {
        raft_id: RaftId(4),
        health,
        reserved: false,
        has_responded: true,
        has_stored: false,
        applied: 5,
        reaches: vec![RaftId(6)],
    };
    let commit_wait = Duration::from_millis(3);
    let survey = Survey {
        since: Tick(1),
        commit: 2,
        commit_wait,
        is_log_full: false,
        members: vec![member],
        corrupt: Vec::new(),
    };
    let fixtures = "
        0100000000000000 0200000000000000 0300000000000000 00 01000000
        0400000000000000 01 02 01 00 01 00 01 00 0500000000000000 01000000 0600000000000000;";
    fixture::check(fixtures, &[survey], encode, |bytes| decode(bytes).ok());
}

#[test]
fn unknown_and_truncated_probes_are_ignored() {
    for content in [&[][..], &[0], &[200, 1, 2]] {
        assert_eq!(Probe::decode(Bytes::from_static(content)), None);
    }
    // The content of a query has any length.
    for probe in all_probes().iter().filter(|probe| !matches!(probe, Probe::Query(_))) {
        let bytes = probe.encode();
        assert_eq!(Probe::decode(bytes.slice(..bytes.len() - 1)), None, "{probe:?}");
    }
}

#[test]
fn only_extensible_probes_accept_further_fields() {
    let is_extensible = |probe: &Probe| {
        Probe::decode([&probe.encode()[..], &[0]].concat().into()).as_ref() == Some(probe)
    };
    let numbers = all_probes().into_iter().filter(is_extensible).map(|probe| probe.encode()[0]);
    assert_eq!(
        Vec::from_iter(numbers),
        [3, 4, 6, 7, 8, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30]
    );
}

#[test]
fn full_follower_appends_the_size_of_its_snapshot() {
    let full = SpaceMessage::Full { is_compacting: true, spare_bytes: 2, snapshot_bytes: 3 };
    let fixture = "10 01 0200000000000000 0300000000000000;";
    fixture::check(fixture, &[Probe::Space(full)], Probe::encode, Probe::decode);
}
