//! Nodes and hosts that run until a signal or a failure. `tests/examples` sends real signals.

use std::future::pending;

use futures::future::join;
use kontiki::host::Kind;
use kontiki::{GroupId, Health, Host, StopReason};

use crate::machines::{LIMIT, Machines, SECOND, run};

#[test]
fn node_serves_until_the_signal_and_then_hands_over() {
    run(|machines| async move {
        let nodes = machines.three_with_past::<()>().await;
        let (leader, id) = (&nodes[0], nodes[0].raft().id());
        leader.raft().transfer_leadership(id).await.unwrap();
        let signal = async {
            machines.pause(10 * SECOND).await;
            leader.propose(&()).await.unwrap();
        };
        leader.clone().run_until(signal).await.unwrap();
        assert!(matches!(leader.status().stop_reason, Some(StopReason::Shutdown)));
        machines.pause(SECOND / 10).await;
        assert!(nodes[1].status().leader.is_some_and(|new| new != id));
    });
}

#[test]
fn failure_ends_a_node_without_a_signal() {
    run(|machines| async move {
        let node = machines.single(()).await;
        machines.sim.process(1).files("data/log").fail_next_sync();
        let (ended, _) = join(node.clone().run_until(pending::<()>()), node.propose(&())).await;
        assert!(matches!(ended, Err(StopReason::Storage(_))), "{ended:?}");
    });
}

#[test]
fn host_runs_until_the_signal_or_a_failure() {
    run(|machines| async move {
        let host = start_host(&machines).await;
        let signal = async { host.create(GroupId(1), "empty").await.unwrap() };
        host.clone().run_until(signal).await.unwrap();
        // The first host has released the directory.
        let host = start_host(&machines).await;
        machines.sim.process(1).files("data/log").fail_next_sync();
        let write = host.create(GroupId(2), "empty");
        let (ended, _) = join(host.clone().run_until(pending::<()>()), write).await;
        assert!(matches!(ended, Err(StopReason::Storage(_))), "{ended:?}");
    });
}

async fn start_host(machines: &Machines) -> Host {
    let builder =
        machines.host_builder(1).single_server().kind(Kind::new("empty", |_| ()).replicas(1));
    let host = builder.start().await.unwrap();
    host.ready(LIMIT).await.unwrap();
    host
}

#[test]
fn executor_that_does_not_run_is_diagnosed() {
    run(|machines| async move {
        let node = machines.single(()).await;
        machines.sim.pause(1);
        machines.pause(2 * SECOND).await;
        assert_eq!(node.status().health(), Health::ExecutorStalled);
        machines.sim.resume(1);
        machines.pause(SECOND / 10).await;
        assert_eq!(node.status().health(), Health::Ready);
    });
}
