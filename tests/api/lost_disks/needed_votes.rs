//! A server that autopilot has removed keeps its vote until a quorum knows of the commit.

use kontiki::membership::AutopilotConfig;
use kontiki::runtime::sim::Sim;
use kontiki::{Change, EventKind, Node};

use crate::harness::{Journal, address};
use crate::machines::{LIMIT, Machines, SECOND, run, start};

#[test]
fn removed_fourth_voter_keeps_its_vote_while_the_others_need_it() {
    run(|machines| async move {
        let nodes = machines.led_by_first(4, |_| {}).await;
        machines.begin_removal(&nodes, 4, Sim::kill).await;
        machines.lose_those_that_know(&nodes, 4, &[1], &[2, 3]).await;
    });
}

#[test]
fn removed_voter_keeps_its_vote_if_its_log_has_the_removal() {
    run(|machines| async move {
        let nodes = machines.led_by_first(4, |_| {}).await;
        machines.begin_removal(&nodes, 4, Sim::pause).await;
        machines.sim.resume(4);
        machines.lose_those_that_know(&nodes, 4, &[1], &[2, 3]).await;
    });
}

#[test]
fn removed_sixth_voter_keeps_its_vote_if_only_one_follower_knows() {
    run(|machines| async move {
        let nodes = machines.led_by_first(6, |_| {}).await;
        machines.begin_removal(&nodes, 6, Sim::kill).await;
        machines.lose_those_that_know(&nodes, 6, &[1, 2], &[3, 4, 5]).await;
    });
}

/// A leader announces a commit before it has stored it, so it may forget the commit in a crash.
#[test]
fn removed_voter_keeps_its_vote_while_the_leader_has_not_stored_the_commit() {
    run(|machines| async move {
        let nodes = machines.led_by_first(4, |_| {}).await;
        machines.begin_removal(&nodes, 4, Sim::kill).await;

        // All three store the entry, but the leader does not receive the responses yet.
        machines.sim.pause(2);
        machines.sim.pause(3);
        machines.sim.resume(1);
        machines.pause(SECOND / 10).await;
        machines.sim.pause(1);
        machines.sim.resume(2);
        machines.sim.resume(3);
        machines.pause(SECOND / 10).await;

        // Only server 2 stores the commit.
        let log_of_leader = || machines.sim.process(1).files("data/log");
        log_of_leader().set_stalled(true);
        machines.network.partition(&address(1), &address(3));
        machines.sim.resume(1);
        machines.pause(SECOND / 5).await;
        let knows = |n: usize| nodes[n - 1].status().membership.members().count() == 3;
        assert!(knows(2) && !knows(3));

        let removed = machines.one_of(4, 4).start().await.unwrap();
        machines.pause(2 * SECOND).await;
        assert_eq!(removed.status().removed, None);

        // Servers 1 and 3 still have four voters, and need the vote of the removed one.
        machines.sim.kill(1);
        machines.sim.kill(2);
        log_of_leader().set_stalled(false);
        machines.network.heal();
        let restarted = start(machines.one_of(1, 4)).await;
        assert_eq!(restarted.propose(&"y".to_owned()).await.unwrap(), 2);
    });
}

#[test]
fn replaced_voter_keeps_its_vote_while_the_others_are_in_the_joint_configuration() {
    run(|machines| async move {
        let zone = |config: &mut kontiki::Config| {
            config.metadata.insert("zone".into(), "a".into());
        };
        let mut nodes = machines.led_by_first(3, zone).await;
        nodes[0].raft().change_membership(autopilot()).await.unwrap();
        nodes.push(start(machines.one_of(4, 3).configure(zone)).await);
        machines.begin_removal(&nodes, 3, Sim::kill).await;
        // The leader commits the first entry, and sends the one that ends the joint configuration.
        machines.pause(SECOND / 10).await;
        [2, 4].into_iter().for_each(|n| machines.sim.pause(n));
        machines.sim.resume(1);
        machines.pause(SECOND / 5).await;
        assert!(nodes[0].status().membership.is_joint());
        machines.sim.pause(1);
        [2, 4].into_iter().for_each(|n| machines.sim.resume(n));
        machines.lose_those_that_know(&nodes, 3, &[1], &[2, 4]).await;
    });
}

impl Machines {
    /// Lets server `n` fail, and pauses the leader when it has proposed the removal.
    async fn begin_removal(&self, nodes: &[Node<Journal>], n: u64, fail: fn(&Sim, u64)) {
        let (leader, id) = (nodes[0].raft(), nodes[n as usize - 1].raft().id());
        leader.change_membership(autopilot()).await.unwrap();
        self.pause(SECOND).await;
        fail(&self.sim, n);
        let mut events = leader.events();
        while events.try_next().is_none_or(|it| it.kind != EventKind::RemovingFailedServer { id }) {
            self.pause(SECOND / 10_000).await;
        }
        self.sim.pause(1);
    }

    /// Only the leader's `minority` learns that the removal of server `n` is committed, and then
    /// fails. That server returns in between, and joins again as soon as it may.
    async fn lose_those_that_know(
        &self,
        nodes: &[Node<Journal>],
        n: u64,
        minority: &[u64],
        others: &[u64],
    ) {
        self.pause(SECOND / 10).await;
        for &one in minority {
            others.iter().for_each(|&other| self.network.partition(&address(one), &address(other)));
        }
        self.sim.resume(1);
        self.pause(SECOND / 10).await;
        let index = |n: u64| nodes[n as usize - 1].status().membership.index();
        assert!(others.iter().all(|&other| index(other) < index(1)));

        others.iter().for_each(|&other| self.sim.pause(other));
        self.sim.kill(n);
        let application = async {
            let old = self.one_of(n, n).start().await.unwrap();
            old.raft().wait_until(LIMIT, |it| it.removed.is_some()).await.unwrap();
            self.join_again(n).await.unwrap();
            start(self.one_of(n, n)).await
        };
        let failure = async {
            self.pause(5 * SECOND).await;
            minority.iter().for_each(|&one| self.sim.kill(one));
            others.iter().for_each(|&other| self.sim.resume(other));
        };
        let (new, ()) = futures::future::join(application, failure).await;
        assert_eq!(new.propose(&"y".to_owned()).await.unwrap(), 2);
    }
}

fn autopilot() -> Change {
    Change::SetAutopilot(AutopilotConfig {
        cleanup_dead_servers: true,
        dead_server_timeout: 10 * SECOND,
        enable_redundancy_zones: true,
        ..AutopilotConfig::default()
    })
}
