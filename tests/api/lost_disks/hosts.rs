//! Servers with many groups that lose their disks.

use std::sync::{Arc, Mutex};

use futures::future::join_all;
use kontiki::host::{HostBuilder, Kind};
use kontiki::{Change, GroupId, Host, LostDiskStep, recovery};

use super::{WAIT, steps, votes};
use crate::harness::{Journal, address};
use crate::machines::{LIMIT, Machines, SECOND, run};

const GROUP: GroupId = GroupId(1);

impl Machines {
    async fn one_host(&self, n: u64) -> Host {
        self.listed_host(n).start().await.unwrap()
    }

    fn listed_host(&self, n: u64) -> HostBuilder {
        let host = self.host_builder(n).kind(Kind::new("journal", |_| Journal::default()));
        host.cluster((1..=4).map(address))
    }

    /// Starts four hosts, with a group on the first `replicas` of them.
    async fn four_hosts(&self, replicas: usize) -> Vec<Host> {
        let hosts = join_all((1..=4).map(|n| self.one_host(n))).await;
        self.pause(20 * SECOND).await;
        let servers: Vec<_> = hosts[..replicas].iter().map(|host| host.raft().id()).collect();
        hosts[0].create_on(GROUP, "journal", &servers).await.unwrap();
        hosts[0].node::<Journal>(GROUP).unwrap().propose(&"x".to_owned()).await.unwrap();
        hosts
    }
}

#[test]
fn server_that_a_group_needs_keeps_its_place() {
    run(|machines| async move {
        let hosts = machines.four_hosts(2).await;
        machines.erase(2);
        let new = machines.one_host(2).await;
        machines.pause(3 * WAIT).await;
        assert_eq!([steps(hosts[0].raft()), steps(new.raft())], [[LostDiskStep::GroupsNeedIt]; 2]);
    });
}

#[test]
fn learner_that_a_group_needs_stays() {
    run(|machines| async move {
        let hosts = machines.four_hosts(2).await;
        let id = hosts[1].raft().id();
        hosts[0].raft().change_membership(Change::Demote(id)).await.unwrap();
        machines.erase(2);
        let new = machines.one_host(2).await;
        machines.pause(WAIT).await;
        assert_eq!(steps(new.raft()), [LostDiskStep::GroupsNeedIt]);
        assert!(hosts[0].raft().status().membership.member(id).is_some());
    });
}

/// The group waits for the server, and the server for the group.
#[test]
fn move_to_a_lost_server_is_given_up() {
    run(|machines| async move {
        let hosts = machines.four_hosts(3).await;
        machines.erase(4);
        let servers = [0, 1, 3].map(|at| hosts[at].raft().id());
        hosts[0].place(GROUP, &servers).await.unwrap_err();
        let new = machines.one_host(4).await;
        new.raft().wait_until(2 * WAIT, votes).await.unwrap();
        machines.pause(LIMIT).await;
        let group = &new.groups()[0];
        assert!(group.is_settled && group.servers.len() == 3, "{group:?}");
        let node = hosts[0].node::<Journal>(GROUP).unwrap();
        assert_eq!(node.propose(&"y".to_owned()).await.unwrap(), 2);
    });
}

/// Server 2 votes in the group until the move has ended, and its disk is mounted ten seconds late.
#[test]
fn learner_that_an_unsettled_group_needs_stays() {
    for target in [&[0, 1, 3][..], &[0, 3]] {
        run(|machines| async move {
            let hosts = machines.four_hosts(2).await;
            let ids: Vec<_> = hosts.iter().map(|host| host.raft().id()).collect();
            hosts[0].raft().change_membership(Change::Demote(ids[1])).await.unwrap();
            hosts[0].raft().transfer_leadership(ids[0]).await.unwrap();
            machines.sim.pause(4);
            let target: Vec<_> = target.iter().map(|at| ids[*at]).collect();
            hosts[0].place(GROUP, &target).await.unwrap_err();
            assert!(!hosts[0].groups()[0].is_settled);
            machines.sim.exit(2);
            machines.sim.move_directory(2, "data", "disk");
            let empty = machines.one_host(2).await;
            machines.pause(10 * SECOND).await;
            assert_eq!(steps(empty.raft()), [LostDiskStep::GroupsNeedIt]);

            machines.sim.exit(2);
            machines.sim.move_directory(2, "disk", "data");
            let _old = machines.one_host(2).await;
            machines.sim.resume(4);
            machines.pause(LIMIT).await;
            assert!(hosts[0].groups()[0].is_settled && steps(hosts[0].raft()).is_empty());
            let node = hosts[0].node::<Journal>(GROUP).unwrap();
            assert_eq!(node.propose(&"y".to_owned()).await.unwrap(), 2);
        });
    }
}

#[test]
fn move_to_a_lost_learner_is_given_up() {
    run(|machines| async move {
        let hosts = machines.four_hosts(3).await;
        let servers = [0, 1, 3].map(|at| hosts[at].raft().id());
        hosts[0].raft().change_membership(Change::Demote(servers[2])).await.unwrap();
        machines.erase(4);
        hosts[0].place(GROUP, &servers).await.unwrap_err();
        let new = machines.one_host(4).await;
        new.ready(LIMIT).await.unwrap();
        machines.pause(LIMIT).await;
        let group = &new.groups()[0];
        assert!(group.is_settled && group.servers.len() == 3, "{group:?}");
    });
}

#[test]
fn host_that_joins_again_deletes_the_states_of_its_old_replicas() {
    run(|machines| async move {
        let hosts = machines.four_hosts(3).await;
        let replica = hosts[2].group(GROUP).unwrap().id();
        machines.sim.kill(3);
        machines.pause(5 * SECOND).await;
        hosts[0].raft().change_membership(Change::Remove(hosts[2].raft().id())).await.unwrap();
        recovery::join_again_on(machines.sim.process(3), "data").await.unwrap();
        let deleted = Arc::new(Mutex::new(Vec::new()));
        let list = Arc::clone(&deleted);
        let builder = machines.listed_host(3).on_deleted(move |id| list.lock().unwrap().push(id));
        let host = builder.start().await.unwrap();
        assert_eq!(steps(host.raft()), [LostDiskStep::KeepsOldData]);
        assert_eq!(*deleted.lock().unwrap(), []);
        host.raft().wait_until(LIMIT, |status| status.lost_disks.is_empty()).await.unwrap();
        assert_eq!(*deleted.lock().unwrap(), [replica]);
    });
}
