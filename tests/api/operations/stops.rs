//! Readiness, the check before a stop, and the graceful shutdown.

use std::time::Duration;

use futures::future::{join_all, join3};
use kontiki::{Health, MayStopError, ProposeError, StopReason};
use kontiki_transport_memory::Faults;

use super::servers::Servers;
use crate::harness::address;
use crate::machines::SECOND;

const NOW: Duration = Duration::ZERO;

pub(super) async fn failed_voter_prevents_a_stop(servers: &mut Servers) {
    servers.machines.sim.kill(3);
    servers.server(2).may_stop(NOW).await.unwrap_err();

    servers.work(1, 3).await;
    for n in [1, 2] {
        let silent = MayStopError::Silent { servers: vec!["n3".to_owned()] };
        assert_eq!(servers.server(n).may_stop(NOW).await, Err(silent));
    }
    servers.start(3).await;
}

/// The fsyncs of earlier checks say nothing about the disk now.
pub(super) async fn hung_disk_of_an_idle_follower_prevents_a_stop(servers: &mut Servers) {
    let log = servers.machines.sim.process(3).files("data/log");
    servers.machines.pause(SECOND / 2).await;
    log.set_stalled(true);
    for n in [2, 1] {
        servers.server(n).may_stop(NOW).await.unwrap_err();
    }

    servers.work(1, 4).await;
    let health = servers.server(3).raft().status().health();
    assert!(matches!(health, Health::DiskStalled { .. }), "{health}");
    log.set_stalled(false);
}

pub(super) async fn leader_must_stay_while_its_followers_are_apart(servers: &mut Servers) {
    servers.machines.network.partition(&address(2), &address(3));
    servers.server(1).may_stop(NOW).await.unwrap_err();
    servers.work(1, 3).await;
    servers.server(1).may_stop(NOW).await.unwrap_err();
    servers.machines.network.heal();
}

pub(super) async fn isolated_server_is_not_ready(servers: &mut Servers) {
    servers.machines.network.isolate(&address(3));
    servers.work(1, 6).await;
    for raft in servers.server(3).rafts() {
        assert_ne!(raft.status().health(), Health::Ready);
    }

    // It is ready again only when it has caught up, which the slow network delays.
    delay_messages(servers);
    servers.machines.network.heal();
    for group in servers.server(3).groups() {
        while group.status().health() != Health::Ready {
            servers.machines.pause(SECOND / 100).await;
        }
        assert_eq!(group.read_stale(|notes| notes.text.clone()), servers.notes);
    }
    servers.machines.network.set_faults(Faults::default());
}

pub(super) async fn shutdown_completes_pending_commands_and_rejects_new_ones(
    servers: &mut Servers,
) {
    for n in [1, 2] {
        let server = servers.server(n);
        let groups = server.groups();
        let machines = &servers.machines;
        delay_messages(servers);

        let note = "+pending".to_owned();
        let pending = join_all(groups.iter().map(|group| group.propose(&note)));
        let shutdown = server.run_until(machines.pause(SECOND / 100));
        let late = async {
            machines.pause(SECOND / 50).await;
            join_all(groups.iter().map(|group| group.propose(&note))).await
        };
        let began = machines.sim.elapsed();
        let (pending, shutdown, late) = join3(pending, shutdown, late).await;

        assert_eq!(pending, vec![Ok(()); groups.len()]);
        assert_eq!(late, vec![Err(ProposeError::Stopped(StopReason::Shutdown)); groups.len()]);
        assert_eq!(shutdown, Ok(()));
        assert!(machines.sim.elapsed() - began < 2 * SECOND, "the drain has timed out");

        machines.network.set_faults(Faults::default());
        servers.notes += &note;
        servers.start(n).await;
        servers.settle().await;
    }
}

fn delay_messages(servers: &Servers) {
    let delay = Duration::from_millis(50)..Duration::from_millis(51);
    servers.machines.network.set_faults(Faults { delay, ..Faults::default() });
}
