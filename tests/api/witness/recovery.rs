//! Old images of a disk, backups, and the recovery of a cluster with a witness.

use kontiki::recovery::{RecoveryError, StoppedServer};
use kontiki::storage::FileStoreConfig;
use kontiki::{ClusterId, StopReason};

use super::*;

pub(super) async fn stopped(machines: &Machines, n: u64) -> StoppedServer {
    machines.stopped(n, FileStoreConfig::default()).await
}

#[test]
fn image_from_before_the_last_check_gets_no_vote() {
    run(|machines| async move {
        let (store, [(a, first), (b, _)]) = machines.pair().await;
        machines.sim.kill(b);
        machines.take_image(b).await;
        let second = machines.with_witness(b, &store).await;
        until(&second, WitnessStatus::Ready).await;
        write(&first).await;
        machines.pause(CHECK + SECOND).await;

        machines.sim.kill(a);
        machines.restore_image(b);
        let old = machines.with_witness(b, &store).await;
        until(&old, WitnessStatus::Waits { server: address(a) }).await;
    });
}

/// The record names this server itself, so the status must not take the name from it.
#[test]
fn image_of_the_server_that_has_worked_alone_waits_for_the_other_one() {
    run(|machines| async move {
        let (store, [(a, first), (b, _second)]) = machines.pair().await;
        machines.pause(SECOND).await;
        machines.take_image(a).await;
        write(&first).await;
        machines.pause(CHECK + SECOND).await;
        machines.sim.kill(b);
        write(&first).await;

        machines.restore_image(a);
        let old = machines.with_witness(a, &store).await;
        until(&old, WitnessStatus::Waits { server: address(b) }).await;
    });
}

#[test]
fn recovery_stops_the_server_that_has_worked_alone() {
    run(|machines| async move {
        let (store, [(a, first), (b, _)]) = machines.pair().await;
        machines.sim.kill(b);
        write(&first).await;
        machines.sim.kill(a);

        let cluster = ClusterId::from_random(1, 2);
        let refused = stopped(&machines, b).await.recover(cluster).await;
        assert!(matches!(refused, Err(RecoveryError::Witness { .. })), "{refused:?}");
        let (mut server, runtime) = (stopped(&machines, b).await, machines.sim.process(b));
        let other = server.retire_witness(runtime.clone(), Arc::new(Store::default())).await;
        assert!(other.unwrap_err().to_string().ends_with("its object is missing"));
        assert!(server.retire_witness(runtime, Arc::new(store.clone())).await.unwrap().is_some());
        server.recover(cluster).await.unwrap();

        let first = machines.with_witness(a, &store).await;
        let _ = first.raft().wait_until(LIMIT, |status| status.can_serve).await;
        assert_eq!(first.status().stop_reason, Some(StopReason::Recovered));

        // The new cluster gets a new witness.
        let second = machines.with_witness(b, &store).await;
        assert_eq!(write(&second).await, 2);
        machines.sim.kill(a);
        machines.sim.remove_directory(a, "data");
        let first = machines.with_witness(a, &store).await;
        until(&first, WitnessStatus::Ready).await;
    });
}

#[test]
fn backup_needs_no_witness() {
    run(|machines| async move {
        let (_store, [(_, first), _second]) = machines.pair().await;
        let mut archive = Vec::new();
        first.raft().backup(&mut archive).await.unwrap();
        let single = start(machines.builder(3, Journal::default()).single_server()).await;
        single.raft().restore(Box::pin(futures::io::Cursor::new(archive))).await.unwrap();
        assert_eq!(write(&single).await, 2);
        assert_eq!(single.status().membership.version().kontiki, 10);
    });
}
