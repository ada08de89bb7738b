//! Counters and metrics of commits.

use super::server::{leader, propose};

#[test]
fn leader_counts_the_entries_that_it_commits() {
    let server = leader();
    server.ticks(1);
    let before = server.raft.status().counters.commits;
    for _ in 0..3 {
        server.wait_for(&mut propose(&server, "x")).unwrap();
    }
    server.ticks(1);
    assert_eq!(server.raft.status().counters.commits, before + 3);
}

#[cfg(feature = "metrics")]
#[test]
fn leader_records_the_time_of_its_commits() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || drop(leader()));
    let text = recorder.handle().render();
    assert!(text.contains("raft_commitTime_count"), "{text}");
}
