use super::*;
use crate::common::version::Version;

const SECOND: Duration = Duration::from_secs(1);

fn config() -> AutopilotConfig {
    AutopilotConfig {
        cleanup_dead_servers: true,
        dead_server_timeout: 10 * SECOND,
        min_quorum: 1,
        ..AutopilotConfig::default()
    }
}

fn member(id: u64) -> Member {
    let member = Member::voter(NodeId::from(id), format!("10.0.0.{id}:1"));
    Member { version: Version::FIRST, ..member }
}

fn cluster(voters: u64, config: AutopilotConfig) -> Membership {
    let membership = Membership::first((1..=voters).map(member));
    Membership { autopilot: config, ..membership }
}

/// Returns observations in which the members have been silent for the given number of seconds.
fn observed(membership: &Membership, silent: &[(u64, u32)]) -> Observations {
    let mut observations = Observations::default();
    observations.update(Duration::ZERO, SECOND, membership, |_| Some(observation(Duration::ZERO)));
    observations.update(100 * SECOND, SECOND, membership, |id| {
        let found = silent.iter().find(|(silent, _)| NodeId::from(*silent) == id);
        Some(observation(SECOND * found.map_or(0, |(_, seconds)| *seconds)))
    });
    observations
}

fn observation(silent_for: Duration) -> Observation {
    Observation {
        silent_for,
        unresponsive_for: silent_for,
        trailing: 0,
        is_usable: silent_for < SECOND,
    }
}

fn removes(id: u64) -> Option<Change> {
    Some(Change::Remove(NodeId::from(id)))
}

#[test]
fn three_voters_remain_by_default() {
    let default = || AutopilotConfig { min_quorum: 0, ..config() };
    let [three, four] = [3, 4].map(|voters| cluster(voters, default()));
    assert_eq!(observed(&three, &[(3, 11)]).next_removal(&three), None);
    assert_eq!(observed(&four, &[(3, 11)]).next_removal(&four), removes(3));
}

#[test]
fn failed_voter_is_removed_after_the_timeout() {
    let three = cluster(3, config());
    assert_eq!(observed(&three, &[(3, 10)]).next_removal(&three), None);
    assert_eq!(observed(&three, &[(3, 11)]).next_removal(&three), removes(3));
    let off = AutopilotConfig { cleanup_dead_servers: false, ..config() };
    let off = cluster(3, off);
    assert_eq!(observed(&off, &[(3, 11)]).next_removal(&off), None);
    let minimum = cluster(3, AutopilotConfig { min_quorum: 3, ..config() });
    assert_eq!(observed(&minimum, &[(3, 11)]).next_removal(&minimum), None);
}

/// P48. A majority must respond, or the cluster could not continue after another failure.
#[test]
fn no_voter_is_removed_while_others_restart() {
    let five = cluster(5, config());
    assert_eq!(observed(&five, &[(4, 11), (5, 1)]).next_removal(&five), removes(4));
    assert_eq!(observed(&five, &[(3, 1), (4, 11), (5, 1)]).next_removal(&five), None);
}

/// P49. The role of each member is known, so there is no failed server of an unknown type.
#[test]
fn failed_learner_is_removed_unless_it_has_not_joined_yet() {
    let mut four = cluster(3, AutopilotConfig { min_quorum: 3, ..config() });
    four.add(&Member { role: Role::Learner, ..member(4) }).unwrap();
    assert_eq!(observed(&four, &[(4, 11)]).next_removal(&four), removes(4));
    four.members.get_mut(&NodeId::from(4)).unwrap().version = Version::default();
    assert_eq!(observed(&four, &[(4, 11)]).next_removal(&four), None);
}

#[test]
fn no_server_is_removed_while_a_target_is_being_reached() {
    let mut membership = cluster(3, config());
    membership.set_target(&[member(1), member(2)]).unwrap();
    assert_eq!(observed(&membership, &[(3, 11)]).next_removal(&membership), None);
}

#[test]
fn health_depends_on_the_last_contact_and_on_missing_entries() {
    let membership = cluster(1, AutopilotConfig::default());
    let id = NodeId::from(1);
    let mut observations = Observations::default();
    let mut observe = |seconds, ms, trailing| {
        let silent_for = Duration::from_millis(ms);
        let latest =
            Observation { silent_for, unresponsive_for: silent_for, trailing, is_usable: true };
        observations.update(seconds * SECOND, Duration::ZERO, &membership, |_| Some(latest));
        let (health, time) = observations.health(id).unwrap();
        (health, time.as_secs())
    };
    assert_eq!(observe(0, 200, 250), (ServerHealth::Healthy, 0));
    assert_eq!(observe(1, 201, 250), (ServerHealth::Silent, 0));
    assert_eq!(observe(2, 200, 251), (ServerHealth::Behind, 1), "still unhealthy");
    assert_eq!(observe(3, 0, 0), (ServerHealth::Healthy, 0));
    assert_eq!(observe(4, 0, 0), (ServerHealth::Healthy, 1));
}

#[test]
fn learner_must_be_healthy_for_the_stabilization_time() {
    let wait = AutopilotConfig { server_stabilization_time: 5 * SECOND, ..config() };
    let mut membership = cluster(1, wait);
    membership.add(&member(2)).unwrap();
    let id = NodeId::from(2);
    let mut observations = Observations::default();
    assert!(!observations.may_promote(&membership, id), "nothing is known yet");
    let mut may_promote = |seconds| {
        let healthy = |_| Some(observation(Duration::ZERO));
        observations.update(seconds * SECOND, SECOND, &membership, healthy);
        observations.may_promote(&membership, id)
    };
    assert!(!may_promote(100) && !may_promote(104) && may_promote(105));
    membership.autopilot.server_stabilization_time = Duration::ZERO;
    assert!(Observations::default().may_promote(&membership, id));
}

#[test]
fn learner_waits_while_its_zone_has_a_voter() {
    let zones = AutopilotConfig { enable_redundancy_zones: true, min_quorum: 3, ..config() };
    let mut membership = cluster(3, zones);
    membership.add(&member(4)).unwrap();
    let id = NodeId::from(4);
    assert!(!membership.is_standby(id), "no server has a zone");
    for (id, zone) in [(1, "a"), (2, "b"), (3, "c"), (4, "c")] {
        let member = membership.members.get_mut(&NodeId::from(id)).unwrap();
        member.metadata.insert(ZONE.to_owned(), zone.to_owned());
    }
    assert!(membership.is_standby(id));
    assert_eq!(observed(&membership, &[(3, 10)]).next_removal(&membership), None);
    // The number of voters stays the same, so the minimum does not matter.
    let new = Member { role: Role::Voter, ..membership.member(id).unwrap().clone() };
    let replaces = Some(Change::Replace { old: NodeId::from(3), new });
    assert_eq!(observed(&membership, &[(3, 11)]).next_removal(&membership), replaces);
    assert_eq!(observed(&membership, &[(2, 11)]).next_removal(&membership), None, "another zone");
    assert_eq!(observed(&membership, &[(3, 11), (4, 1)]).next_removal(&membership), None);
}

/// The leader may have been elected long before.
#[test]
fn new_member_has_not_failed() {
    let mut membership = cluster(3, config());
    let mut observations = observed(&membership, &[]);
    membership.add(&member(4)).unwrap();
    let mut removal = |seconds| {
        observations.update(seconds * SECOND, SECOND, &membership, |id| {
            let is_new = id == NodeId::from(4);
            Some(observation(if is_new { 1_000 * SECOND } else { Duration::ZERO }))
        });
        observations.next_removal(&membership)
    };
    assert_eq!(removal(101), None);
    assert_eq!(removal(111), None);
    assert_eq!(removal(112), removes(4));
}

#[test]
fn server_that_was_shut_down_is_removed_later() {
    let membership = cluster(3, config());
    let mut observations = observed(&membership, &[]);
    let mut removal = |seconds, silent| {
        observations.update(seconds * SECOND, SECOND, &membership, |id| {
            let is_third = id == NodeId::from(3);
            Some(observation(if is_third { silent * SECOND } else { Duration::ZERO }))
        });
        if seconds == 200 {
            observations.shutdown_announced(3.into(), 200 * SECOND, &membership);
        }
        observations.next_removal(&membership)
    };
    assert_eq!(removal(200, 0), None);
    assert_eq!(removal(260, 60), None);
    assert_eq!(removal(261, 61), removes(3));
    // It has returned, and fails without an announcement.
    assert_eq!(removal(270, 0), None);
    assert_eq!(removal(281, 11), removes(3));
}

/// The server has returned under an earlier leader.
#[test]
fn old_announcement_of_a_shutdown_has_no_effect() {
    let membership = cluster(3, config());
    let mut observations = Observations::default();
    observations.shutdown_announced(3.into(), SECOND, &membership);
    let mut removal = |seconds: u32| {
        observations.update(seconds * SECOND, SECOND, &membership, |id| {
            let is_third = id == NodeId::from(3);
            Some(observation(if is_third { seconds * SECOND } else { Duration::ZERO }))
        });
        observations.next_removal(&membership)
    };
    assert_eq!(removal(1_000), None);
    assert_eq!(removal(1_011), removes(3));
}

#[test]
fn times_are_limited() {
    let mut membership = cluster(1, config());
    let short = AutopilotConfig { dead_server_timeout: Duration::ZERO, ..config() };
    membership.set_autopilot(&short);
    assert_eq!(membership.autopilot.dead_server_timeout, 5 * SECOND);
    let long = AutopilotConfig { dead_server_timeout: Duration::MAX, ..config() };
    membership.set_autopilot(&long);
    let bytes = membership.encode();
    assert_eq!(Membership::decode(bytes), Ok(membership));
}
