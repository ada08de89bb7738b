//! Servers that start without their volume.

use futures::future::{join_all, try_join_all};
use kontiki::storage::StorageError;
use kontiki::{FormationProblem, JoinError, StartError};

use super::{read, refusal, write};
use crate::machines::{LIMIT, run, start};

#[test]
fn servers_that_must_not_form_a_cluster_wait_for_their_volumes() {
    run(|machines| async move {
        let [a, ..] = &machines.three_notes(|_| {}).await;
        write(a, "+first").await;
        let guarded = |n| machines.notes_of_three(n).never_form_cluster();
        let empty = try_join_all((1..=3).map(|n| guarded(n).data_dir("empty").start())).await;
        machines.pause(LIMIT).await;
        for node in empty.unwrap() {
            let error = node.status().join_error;
            assert_eq!(error, Some(JoinError::Formation(FormationProblem::JoinsOnly)));
        }
        let _nodes = join_all((1..=3).map(|n| start(guarded(n)))).await;
        assert_eq!(read(&start(guarded(4)).await).await, "+first");
        let reason = refusal(machines.notes(5).single_server().never_form_cluster()).await;
        assert!(reason.contains("must never form a cluster"), "{reason}");
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn hosts_that_must_not_form_a_cluster_wait() {
    run(|machines| async move {
        let hosts = (1..=3).map(|n| machines.notes_host(n).never_form_cluster().start());
        for host in try_join_all(hosts).await.unwrap() {
            host.ready(LIMIT).await.unwrap_err();
            assert!(host.raft().status().cluster.is_nil());
        }
    });
}

#[test]
fn start_needs_the_marker_file_and_never_creates_it() {
    run(|machines| async move {
        let builder = || machines.notes(1).single_server().require_marker_file("mounted");
        let of_node = builder().start().await.unwrap_err();
        let of_host = machines.notes_host(1).require_marker_file("mounted").start().await;
        for error in [of_node, of_host.unwrap_err()] {
            let StartError::DataDir { source, .. } = error else { panic!("{error}") };
            assert!(matches!(source, StorageError::MarkerMissing { .. }), "{source}");
        }
        for moved in ["keep", "log/mounted", "snapshots/mounted"] {
            let reason = refusal(builder().require_marker_file(moved)).await;
            assert!(reason.contains("must name a file"), "{reason}");
        }
        assert!(!machines.sim.exists(1, "data"));
        machines.write_files(1, "data", vec![("mounted".to_owned(), Vec::new())]).await;
        write(&start(builder()).await, "+first").await;
    });
}
