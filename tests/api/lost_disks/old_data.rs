//! Servers that join again, and keep their old data.

use kontiki::membership::AutopilotConfig;
use kontiki::recovery::{RecoveryError, join_again_on};
use kontiki::storage::{MemoryLogStore, StorageError};
use kontiki::{
    BootstrapError, Change, EventKind, FormationProblem, LostDiskStep, Member, Role, StartError,
    Status, StopReason,
};

use super::{WAIT, events, steps, votes};
use crate::harness::{Journal, address};
use crate::machines::{LIMIT, Machines, SECOND, run, start};

impl Machines {
    pub(super) async fn join_again(&self, n: u64) -> Result<(), RecoveryError> {
        self.sim.kill(n);
        join_again_on(self.sim.process(n), "data").await
    }

    fn has_old_data(&self, n: u64) -> bool {
        self.sim.exists(n, "data/replaced")
    }
}

#[test]
fn start_needs_the_mount() {
    run(|machines| async move {
        let builder = || machines.builder(1, Journal::default()).single_server().require_mount();
        let error = builder().start().await.unwrap_err();
        assert!(matches!(error, StartError::DataDir { source: StorageError::NotMounted, .. }));
        assert!(!machines.sim.exists(1, "data"));
        assert!(matches!(builder().in_memory().start().await, Err(StartError::Config(_))));
        machines.sim.set_mount_point(1, "data", true);
        builder().start().await.unwrap();
    });
}

#[test]
fn server_finds_its_cluster_without_a_list() {
    run(|machines| async move {
        let nodes = machines.led_by_first(3, |_| {}).await;
        machines.join_again(3).await.unwrap();
        let single = machines.builder(3, Journal::default()).single_server().start().await;
        assert!(matches!(single, Err(StartError::Config(_))));
        machines.sim.exit(3);

        let new = machines.builder(3, Journal::default()).start().await.unwrap();
        assert_eq!(steps(new.raft()), [LostDiskStep::KeepsOldData]);
        let own = vec![Member::voter(new.raft().id(), address(3))];
        assert_eq!(new.raft().bootstrap(own, "").await, Err(BootstrapError::AlreadyInitialized));
        let status = new.raft().wait_until(2 * WAIT, votes).await.unwrap();
        assert!(status.cluster == nodes[0].status().cluster && machines.has_old_data(3));
        machines.pause(2 * SECOND).await;
        assert!(!machines.has_old_data(3) && steps(new.raft()).is_empty());
        assert!(events(new.raft()).contains(&EventKind::OldDataDeleted));
    });
}

#[test]
fn old_data_outlasts_another_cluster() {
    run(|machines| async move {
        let cluster = machines.led_by_first(3, |_| {}).await[0].status().cluster;
        machines.join_again(3).await.unwrap();
        [1, 2].into_iter().for_each(|n| machines.erase(n));
        let _other = machines.growing(Journal::default()).await;
        let last = machines.one_of(3, 3).start().await.unwrap();
        machines.pause(WAIT).await;
        assert_eq!(last.status().join_error, Some(FormationProblem::OldData { cluster }.into()));

        // The program may decide otherwise.
        last.raft().join([address(1)]).await.unwrap();
        machines.pause(WAIT).await;
        assert!(votes(&last.status()) && machines.has_old_data(3));
        let old = machines.read_files(3, "data/replaced/log").await;
        machines.join_again(3).await.unwrap();
        assert!(machines.read_files(3, "data/old-1/log").await == old);
    });
}

#[test]
fn unfinished_log_does_not_replace_the_old_one() {
    run(|machines| async move {
        let nodes = machines.led_by_first(3, |_| {}).await;
        nodes[0].raft().change_membership(Change::Remove(nodes[2].raft().id())).await.unwrap();
        machines.join_again(3).await.unwrap();
        let old = machines.read_files(3, "data/replaced/log").await;
        let slow = AutopilotConfig { server_stabilization_time: 2 * WAIT, ..Default::default() };
        nodes[0].raft().change_membership(Change::SetAutopilot(slow)).await.unwrap();
        let _learner = start(machines.one_of(3, 3)).await;
        machines.pause(WAIT).await;
        for _ in 0..2 {
            machines.join_again(3).await.unwrap();
            assert!(machines.read_files(3, "data/replaced/log").await == old);
            assert!(
                !machines.sim.exists(3, "data/log") && !machines.sim.exists(3, "data/snapshots")
            );
        }
        assert!(matches!(machines.join_again(4).await, Err(RecoveryError::Uninitialized)));
    });
}

#[test]
fn permanent_learner_deletes_its_old_data() {
    run(|machines| async move {
        let _nodes = machines.led_by_first(3, |_| {}).await;
        let learner = || machines.one_of(4, 3).configure(|config| config.role = Role::Learner);
        let _old = start(learner()).await;
        machines.join_again(4).await.unwrap();
        let _new = start(learner()).await;
        machines.pause(3 * SECOND).await;
        assert!(!machines.has_old_data(4));
    });
}

#[test]
fn snapshots_without_a_log_stay() {
    run(|machines| async move {
        let _nodes = machines.led_by_first(3, |_| {}).await;
        machines.sim.kill(3);
        machines.sim.remove_directory(3, "data/log");
        machines.one_of(3, 3).start().await.unwrap_err();
        assert!(matches!(machines.join_again(3).await, Err(RecoveryError::Uninitialized)));
        assert!(!machines.read_files(3, "data/snapshots").await.is_empty());
    });
}

#[test]
fn damaged_old_data_stops_only_a_server_without_a_cluster() {
    run(|machines| async move {
        let _nodes = machines.led_by_first(3, |_| {}).await;
        let mut log = machines.read_files(3, "data/log").await;
        log.iter_mut().filter(|(name, _)| name.ends_with(".seg")).for_each(|(_, one)| one[20] ^= 1);
        for n in [3, 4] {
            machines.sim.kill(n);
            machines.write_files(n, "data/replaced/log", log.clone()).await;
        }
        let _member = start(machines.one_of(3, 3)).await;
        let error = machines.one_of(4, 3).start().await.unwrap_err();
        assert!(matches!(error, StartError::Storage(StorageError::Corrupt { .. })), "{error}");
        machines.pause(WAIT).await;
        assert!(machines.has_old_data(3));
    });
}

#[test]
fn server_with_its_own_log_forms_no_cluster_beside_old_data() {
    run(|machines| async move {
        let _node = machines.single(Journal::default()).await;
        machines.join_again(1).await.unwrap();
        let own =
            machines.builder(1, Journal::default()).log_store(Box::new(MemoryLogStore::new()));
        assert!(own.single_server().start().await.unwrap().status().cluster.is_nil());
    });
}

#[test]
fn data_stays_after_a_reported_loss() {
    run(|machines| async move {
        let nodes = machines.led_by_first(3, |_| {}).await;
        let image = machines.read_files(3, "data/log").await;
        nodes[2].propose(&"y".to_owned()).await.unwrap();
        machines.pause(SECOND).await;
        machines.sim.kill(3);
        machines.write_files(3, "data/log", image).await;
        let stopped = machines.one_of(3, 3).start().await.unwrap().stopped().await;
        assert!(matches!(stopped, StopReason::DataLoss(_)), "{stopped}");
        assert!(matches!(machines.join_again(3).await, Err(RecoveryError::Kept)));
        assert!(machines.sim.exists(3, "data/log") && !machines.has_old_data(3));
    });
}

#[test]
fn file_prevents_the_deletion_of_old_data() {
    run(|machines| async move {
        let _nodes = machines.led_by_first(3, |_| {}).await;
        machines.join_again(3).await.unwrap();
        machines.write_files(3, "data", vec![("keep".to_owned(), Vec::new())]).await;
        let new = machines.one_of(3, 3).start().await.unwrap();
        machines.pause(3 * WAIT).await;
        assert!(votes(&new.status()) && machines.has_old_data(3));
    });
}

/// No server that it knows exists any more, so none reports the removal when it connects.
#[test]
fn old_disk_learns_of_its_removal_from_new_servers() {
    run(|machines| async move {
        let mut nodes = machines.led_by_first(3, |_| {}).await;
        for n in [3, 2, 1] {
            machines.sim.kill(n);
            machines.sim.move_directory(n, "data", "old");
            nodes.push(machines.one_of(n, 3).start().await.unwrap());
            nodes.last().unwrap().raft().wait_until(2 * WAIT, votes).await.unwrap();
            machines.pause(SECOND).await;
        }
        machines.sim.kill(3);
        machines.sim.move_directory(3, "old", "data");
        let old = machines.one_of(3, 3).start().await.unwrap();
        let is_replaced = |status: &Status| status.removed.is_some_and(|one| one.by_autopilot);
        old.raft().wait_until(LIMIT, is_replaced).await.unwrap();
    });
}
