//! Servers that return without their data. The simulator combines this with other faults.

use std::time::Duration;

use futures::future::join_all;
use kontiki::membership::AutopilotConfig;
use kontiki::runtime::{FileOp, Files as _, OpenMode};
use kontiki::{
    Builder, Change, Config, EventKind, JoinError, LostDiskStep, Member, MembershipError, Node,
    Raft, Role, Status, StopReason,
};

use crate::harness::{Journal, address};
use crate::machines::{LIMIT, Machines, SECOND, run, start};

mod directories;
#[cfg(feature = "slow-tests")]
mod hosts;
#[cfg(feature = "slow-tests")]
mod messages;
#[cfg(feature = "slow-tests")]
mod needed_votes;
#[cfg(feature = "slow-tests")]
mod old_data;

const WAIT: Duration = Duration::from_secs(120);

impl Machines {
    /// Returns the builder of server `n` of `count`.
    fn one_of(&self, n: u64, count: u64) -> Builder<Node<Journal>> {
        self.builder(n, Journal::default()).cluster((1..=count).map(address))
    }

    /// Forms a cluster that server 1 leads, with one command.
    async fn led_by_first(&self, count: u64, change: fn(&mut Config)) -> Vec<Node<Journal>> {
        let builder = |n| {
            let builder = self.one_of(n, count).configure(change);
            builder.configure(|config| config.priority = i32::from(n == 1))
        };
        let nodes = join_all((1..=count).map(|n| start(builder(n)))).await;
        self.pause(20 * SECOND).await;
        assert!(nodes[0].status().can_serve);
        nodes[0].propose(&"x".to_owned()).await.unwrap();
        nodes
    }

    fn erase(&self, n: u64) {
        self.sim.kill(n);
        self.sim.remove_directory(n, "data");
    }

    /// Writes files to a folder of a machine.
    pub(crate) async fn write_files(&self, n: u64, folder: &str, content: Vec<(String, Vec<u8>)>) {
        let files = self.sim.process(n).files(folder);
        for (name, bytes) in content {
            let file = files.open(&name, OpenMode::Create).await.unwrap();
            let write = FileOp::Write { file, at: 0, parts: vec![bytes.into()] };
            files.run(vec![write, FileOp::SyncData { file }, FileOp::SyncDir]).await.unwrap();
        }
    }

    pub(crate) async fn read_files(&self, n: u64, folder: &str) -> Vec<(String, Vec<u8>)> {
        let (files, mut content) = (self.sim.process(n).files(folder), Vec::new());
        for (name, len) in files.list().await.unwrap() {
            let file = files.open(&name, OpenMode::Read).await.unwrap();
            content.push((name, files.read(file, 0, len as usize).await.unwrap().to_vec()));
        }
        content
    }
}

fn steps(raft: &Raft) -> Vec<LostDiskStep> {
    raft.status().lost_disks.iter().map(|lost| lost.step).collect()
}

fn events(raft: &Raft) -> Vec<EventKind> {
    let mut events = raft.events();
    std::iter::from_fn(|| events.try_next()).map(|event| event.kind).collect()
}

fn votes(status: &Status) -> bool {
    status.member().is_some_and(|own| own.role == Role::Voter)
}

#[test]
fn empty_server_takes_its_place_after_two_minutes() {
    run(|machines| async move {
        let nodes = machines.led_by_first(3, |_| {}).await;
        machines.erase(3);
        let new = machines.one_of(3, 3).start().await.unwrap();
        machines.pause(WAIT / 2).await;
        for node in [&nodes[0], &nodes[1], &new] {
            let text = node.status().lost_disks[0].to_string();
            let expected = "has no data, and replaces the voter at its address in 1 min";
            assert!(text.starts_with(&format!("{} {expected}", address(3))), "{text}");
        }
        machines.pause(WAIT / 2 - SECOND).await;
        assert!(nodes[0].status().membership.member(nodes[2].raft().id()).is_some());

        let status = new.raft().wait_until(10 * SECOND, votes).await.unwrap();
        assert_eq!(
            (status.membership.voters().count(), status.membership.vacant_place()),
            (3, None)
        );
        assert_eq!(new.propose(&"y".to_owned()).await.unwrap(), 2);
        machines.pause(SECOND).await;
        assert!([&nodes[0], &nodes[1], &new].iter().all(|node| steps(node.raft()).is_empty()));
        let reported = events(nodes[0].raft()).into_iter().filter_map(|event| match event {
            EventKind::LostDisk(lost) => Some(lost.step),
            _ => None,
        });
        let expected = [LostDiskStep::Waiting { remaining: WAIT }, LostDiskStep::Vacant];
        assert_eq!(reported.collect::<Vec<_>>(), expected);
    });
}

#[test]
fn empty_server_whose_id_was_removed_joins_with_another_one() {
    run(|machines| async move {
        let nodes = machines.led_by_first(3, |_| {}).await;
        let id = machines.builder(4, Journal::default()).start().await.unwrap().raft().id();
        machines.sim.kill(4);
        for change in [Change::Add(Member::voter(id, address(4))), Change::Remove(id)] {
            nodes[0].raft().change_membership(change).await.unwrap();
        }
        let rejected = machines.one_of(4, 3).start().await.unwrap();
        machines.pause(10 * SECOND).await;
        assert_eq!(rejected.status().stop_reason, Some(StopReason::UsedId));

        machines.sim.kill(4);
        let new = machines.one_of(4, 3).start().await.unwrap();
        assert_ne!(new.raft().wait_until(LIMIT, votes).await.unwrap().id, id);
    });
}

/// An operator then gets the results that earlier releases have given.
#[cfg(feature = "slow-tests")]
#[test]
fn replacement_needs_the_setting_and_the_version() {
    let changes: [fn(&mut Config); 2] =
        [|config| config.replace_lost_after = Duration::ZERO, |config| config.kontiki_version = 4];
    for change in changes {
        run(|machines| async move {
            let nodes = machines.led_by_first(3, change).await;
            machines.erase(3);
            let new = machines.one_of(3, 3).start().await.unwrap();
            machines.pause(3 * WAIT).await;
            assert_eq!(
                [steps(nodes[1].raft()), steps(new.raft())],
                [[LostDiskStep::SwitchedOff]; 2]
            );
            let id = nodes[2].raft().id();
            let source = MembershipError::AddressTaken { address: address(3), id };
            let rejected = JoinError::Rejected { id: new.raft().id(), source };
            assert_eq!(new.status().join_error, Some(rejected));
            let after = nodes[0].raft().change_membership(Change::Remove(id)).await.unwrap();
            assert_eq!(after.vacant_place(), None);
            new.raft().wait_until(LIMIT, votes).await.unwrap();
        });
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn pause_of_the_requests_begins_the_wait_again() {
    run(|machines| async move {
        let _nodes = machines.led_by_first(3, |_| {}).await;
        machines.erase(3);
        let new = machines.builder(3, Journal::default()).start().await.unwrap();
        for (pause, seconds) in [(5, 120), (25, 95), (25, 70), (35, 120)] {
            machines.pause(pause * SECOND).await;
            new.raft().join([address(2)]).await.unwrap_err();
            let [LostDiskStep::Waiting { remaining }] = steps(new.raft())[..] else {
                unreachable!()
            };
            assert!(remaining.as_secs().abs_diff(seconds) <= 1, "{remaining:?}, not {seconds} s");
        }
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn server_that_could_not_vote_takes_no_place() {
    let changes: [fn(&mut Config); 3] = [
        |config| config.kontiki_version = 4,
        |config| (config.role, config.cluster) = (Role::Learner, vec![address(1)]),
        // The other voter of this zone would keep it a learner.
        |config| config.metadata = [("zone".into(), "z".into())].into(),
    ];
    for change in changes {
        run(|machines| async move {
            let in_zone =
                |config: &mut Config| config.metadata = [("zone".into(), "z".into())].into();
            let nodes = machines.led_by_first(3, in_zone).await;
            let zones = AutopilotConfig { enable_redundancy_zones: true, ..Default::default() };
            let before =
                nodes[0].raft().change_membership(Change::SetAutopilot(zones)).await.unwrap();
            machines.erase(3);
            let new = machines.one_of(3, 3).configure(change).start().await.unwrap();
            machines.pause(3 * WAIT).await;
            assert_eq!(
                [steps(nodes[1].raft()), steps(new.raft())],
                [[LostDiskStep::Unsuitable]; 2]
            );
            assert_eq!(nodes[0].status().membership, before);
        });
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn last_voter_of_two_reports_the_missing_majority() {
    run(|machines| async move {
        let nodes = machines.led_by_first(2, |_| {}).await;
        machines.erase(2);
        let new = machines.one_of(2, 2).start().await.unwrap();
        machines.pause(3 * WAIT).await;
        assert_eq!(steps(nodes[0].raft()), [LostDiskStep::NoMajority]);
        assert!(new.status().cluster.is_nil());
        let is_reported = |event: &&EventKind| matches!(event, EventKind::LostDisk(_));
        assert!(events(nodes[0].raft()).iter().filter(is_reported).count() <= 2);
    });
}

/// Lets the place of the last server become vacant, and switches its successor off.
async fn vacate(machines: &Machines, nodes: &[Node<Journal>]) {
    let count = nodes.len() as u64;
    machines.erase(count);
    let _new = machines.one_of(count, count).start().await.unwrap();
    let is_vacant = |status: &Status| status.membership.vacant_place().is_some();
    nodes[0].raft().wait_until(2 * WAIT, is_vacant).await.unwrap();
    machines.network.isolate(&address(count));
    machines.sim.kill(count);
}

#[cfg(feature = "slow-tests")]
#[test]
fn vacant_place_stops_autopilot_until_an_operator_acts() {
    run(|machines| async move {
        let nodes = machines.led_by_first(5, |_| {}).await;
        vacate(&machines, &nodes).await;
        let (cleanup_dead_servers, dead_server_timeout) = (true, 10 * SECOND);
        let config =
            AutopilotConfig { cleanup_dead_servers, dead_server_timeout, ..Default::default() };
        let leader = nodes[0].raft();
        leader.change_membership(Change::SetAutopilot(config)).await.unwrap();
        machines.sim.kill(4);
        machines.pause(WAIT).await;
        let members = leader.status().membership;
        assert_eq!((members.voters().count(), members.vacant_place()), (4, Some(&*address(5))));

        let target = Change::SetTarget(members.members().cloned().collect());
        assert_eq!(leader.change_membership(target).await.unwrap().vacant_place(), None);
        leader.wait_until(LIMIT, |status| status.membership.voters().count() == 3).await.unwrap();
    });
}

#[test]
fn lost_learner_reports_the_cancelled_target() {
    run(|machines| async move {
        let nodes = machines.led_by_first(3, |_| {}).await;
        let (leader, id) = (nodes[0].raft(), 9.into());
        let staying = leader
            .status()
            .membership
            .members()
            .filter(|one| one.address != address(3))
            .cloned()
            .collect();
        let target = [staying, vec![Member::voter(id, address(4))]].concat();
        leader.change_membership(Change::SetTarget(target)).await.unwrap();
        let new = machines.one_of(4, 3).start().await.unwrap();
        new.raft().wait_until(LIMIT, votes).await.unwrap();
        assert!(events(leader).contains(&EventKind::TargetCancelled { id }));
    });
}

/// The files are those of the leader of three servers, after the place of the third became vacant.
#[test]
fn stored_vacant_place_of_version_5_opens() {
    run(|machines| async move {
        let data = concat!(env!("CARGO_MANIFEST_DIR"), "/tools/released/data/version-5");
        for store in ["log", "snapshots"] {
            let files = std::fs::read_dir(format!("{data}/{store}")).unwrap().map(Result::unwrap);
            let read = |file: std::fs::DirEntry| {
                (file.file_name().into_string().unwrap(), std::fs::read(file.path()).unwrap())
            };
            machines.write_files(1, &format!("data/{store}"), files.map(read).collect()).await;
        }
        let node = machines.one_of(1, 3).start().await.unwrap();
        let members = node.status().membership;
        assert_eq!((members.voters().count(), members.vacant_place()), (2, Some(&*address(3))));
        assert_eq!(node.read_stale(|journal| journal.0.clone()), ["x"]);
    });
}
