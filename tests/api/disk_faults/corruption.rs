//! Bits that flip at the end of the log, or while a server runs.

use std::time::Duration;

use kontiki::host::Kind;
use kontiki::{Chain, Config, DiskSpace, EventKind, GroupId, MayStopError, Raft};
use metrics_exporter_prometheus::PrometheusBuilder;

use super::{Notes, events, group, read, refusal, write};
use crate::machines::{LIMIT, Machines, SECOND, run, run_with_seed, start};

fn scrub_often(config: &mut Config) {
    config.scrub_every = 60 * SECOND;
}

async fn wait_for_healing(raft: &Raft) {
    let status =
        raft.wait_until(LIMIT, |one| one.counters.corrupt_files > 0 && !one.has_corrupt_files);
    assert_eq!(status.await.unwrap().counters.corrupt_files, 1);
    let events = events(raft);
    assert!(events.iter().any(|event| matches!(event, EventKind::CorruptionFound { .. })));
    assert!(events.iter().any(|event| matches!(event, EventKind::CorruptionHealed)));
}

#[test]
fn corrupt_last_record_is_noticed_after_the_window() {
    for seed in crate::harness::seeds(10) {
        for (fsync_watermark, window_ms) in [(false, 120), (true, 0)] {
            run_with_seed(seed, |machines| async move {
                let builder = machines.notes(1).single_server();
                let node =
                    start(builder.configure(|it| it.fsync_watermark = fsync_watermark)).await;
                write(&node, "+acknowledged").await;
                machines.pause(Duration::from_millis(window_ms)).await;
                machines.sim.kill(1);
                machines.flip(1, "log", "+acknowledged").await;
                let reason = refusal(machines.notes(1).single_server()).await;
                assert!(reason.contains("is corrupt"), "{reason}");
            });
        }
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn cluster_that_has_scrubbed_its_disks_survives_a_power_failure() {
    for (store, text) in [("log", "+old"), ("log", "+new"), ("snapshots", "+old")] {
        run(|machines| async move {
            let nodes = machines.three_notes(scrub_often).await;
            write(&nodes[0], "+old").await;
            machines.load(&nodes[0], 50).await.unwrap();
            for node in &nodes {
                node.raft().snapshot().await.unwrap();
            }
            write(&nodes[0], "+new").await;
            machines.pause(SECOND).await;
            for n in 1..=3 {
                machines.flip(n, store, text).await;
            }
            for node in &nodes {
                wait_for_healing(node.raft()).await;
            }
            (1..=3).for_each(|n| machines.sim.kill(n));
            for node in &machines.three_notes(scrub_often).await {
                assert_eq!(read(node).await, "+old+new");
            }
        });
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn shared_segment_is_dropped_after_snapshots_of_all_its_groups() {
    run(|machines| async move {
        let hosts = machines.three_hosts(scrub_often).await;
        write(&group(&hosts[0], 1), "+one").await;
        write(&group(&hosts[0], 2), "+two").await;
        // The groups sleep by then.
        machines.pause(LIMIT).await;
        for (n, host) in (1..).zip(&hosts) {
            machines.flip(n, "log", "+one").await;
            wait_for_healing(host.raft()).await;
        }
        (1..=3).for_each(|n| machines.sim.kill(n));
        for host in &machines.three_hosts(scrub_often).await {
            assert_eq!(read(&group(host, 1)).await + &read(&group(host, 2)).await, "+one+two");
        }
    });
}

#[test]
fn group_that_does_not_run_keeps_no_corrupt_segment() {
    run(|machines| async move {
        let builder = || machines.lone_host().configure(scrub_often);
        let other = || Kind::new("other", |_| Notes::default());
        let host = builder().kind(other()).start().await.unwrap();
        host.ready(LIMIT).await.unwrap();
        for (id, kind) in [(1, "notes"), (2, "other")] {
            host.create(GroupId(id), kind).await.unwrap();
            write(&group(&host, id), &format!("+{kind}")).await;
        }
        let host = builder().start().await.unwrap();
        machines.pause(10 * SECOND).await;
        machines.flip(1, "log", "+notes").await;
        wait_for_healing(host.raft()).await;
        machines.sim.kill(1);
        let host = builder().kind(other()).start().await.unwrap();
        machines.pause(10 * SECOND).await;
        assert_eq!(read(&group(&host, 1)).await + &read(&group(&host, 2)).await, "+notes+other");
    });
}

#[test]
fn one_kind_closes_the_window_for_its_host() {
    for seed in crate::harness::seeds(10) {
        run_with_seed(seed, |machines| async move {
            let kind = Kind::new("safe", |_| Notes::default());
            let kind = kind.configure(|it| it.fsync_watermark = true);
            let host = machines.lone_host().kind(kind).start().await.unwrap();
            host.ready(LIMIT).await.unwrap();
            host.create(GroupId(1), "safe").await.unwrap();
            write(&group(&host, 1), "+acknowledged").await;
            machines.sim.kill(1);
            machines.flip(1, "log", "+acknowledged").await;
            let reason = Chain(&machines.lone_host().start().await.unwrap_err()).to_string();
            assert!(reason.contains("is corrupt"), "{reason}");
        });
    }
}

#[test]
fn leader_replaces_a_segment_that_it_cannot_read() {
    run(|machines| async move {
        let [a, ..] = &machines.three_notes(|it| it.max_log_cache_bytes = 4 << 10).await;
        machines.sim.kill(3);
        write(a, "+old").await;
        machines.load(a, 50).await.unwrap();
        machines.sim.process(1).files("data/log").fail_next_read();
        let c = start(machines.notes_of_three(3)).await;
        wait_for_healing(a.raft()).await;
        assert_eq!(read(&c).await, "+old");
    });
}

#[test]
fn last_good_snapshot_stays_on_a_full_disk() {
    run(|machines| async move {
        let builder = || machines.notes(1).single_server().configure(|it| it.snapshots_to_keep = 2);
        let node = start(builder()).await;
        for command in ["200000", "+new"] {
            write(&node, command).await;
            node.raft().snapshot().await.unwrap();
        }
        machines.flip(1, "snapshots", "+new").await;
        machines.sim.set_free_disk_bytes(1, Some(0));
        machines.pause(LIMIT).await;
        assert!(node.status().has_corrupt_files);
        assert_eq!(read(&start(builder()).await).await, "+new");
    });
}

/// The older snapshots must stay, so only new space lets the server replace the corrupt one.
#[test]
fn corrupt_snapshot_on_a_full_disk_is_replaced_when_there_is_space() {
    run(|machines| async move {
        let builder = machines.notes(1).single_server().configure(|config| {
            config.snapshots_to_keep = 3;
            scrub_often(config);
        });
        let node = start(builder).await;
        for command in ["200000", "+old", "+new"] {
            write(&node, command).await;
            node.raft().snapshot().await.unwrap();
        }
        machines.flip(1, "snapshots", "+new").await;
        machines.pause(SECOND).await;
        machines.sim.set_free_disk_bytes(1, Some(100_000));
        machines.pause(LIMIT).await;
        assert!(node.status().has_corrupt_files);
        assert_eq!(node.status().disk_space, DiskSpace::Full);

        machines.sim.set_free_disk_bytes(1, Some(500_000));
        node.raft().wait_until(LIMIT, |status| !status.has_corrupt_files).await.unwrap();
        write(&node, "+after").await;
        assert_eq!(read(&node).await, "+old+new+after");
    });
}

#[test]
fn corrupt_segment_stays_until_a_snapshot_is_durable() {
    run(|machines| async move {
        let node = start(machines.notes(1).single_server().configure(scrub_often)).await;
        write(&node, "+first").await;
        write(&node, "1000000").await;
        machines.sim.set_free_disk_bytes(1, Some(500_000));
        machines.flip(1, "log", "+first").await;
        machines.pause(LIMIT).await;
        assert!(node.status().has_corrupt_files);
        assert_eq!(node.may_stop(Duration::ZERO).await, Err(MayStopError::CorruptFiles));
        let reason = refusal(machines.notes(1).single_server()).await;
        assert!(reason.contains("is corrupt"), "{reason}");
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn gauge_counts_the_groups_that_cannot_replace_a_corrupt_snapshot() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = recorder.handle();
    let gauge = move || {
        let text = metrics.render();
        let line = text.lines().find(|line| line.starts_with("raft_groups_corrupt"));
        line.unwrap().rsplit_once(' ').unwrap().1.to_owned()
    };
    let test = |machines: Machines| async move {
        let host = machines.lone_host().configure(scrub_often).start().await.unwrap();
        host.ready(LIMIT).await.unwrap();
        host.create(GroupId(1), "notes").await.unwrap();
        for command in ["200000", "+saved"] {
            write(&group(&host, 1), command).await;
        }
        group(&host, 1).raft().snapshot().await.unwrap();
        machines.flip(1, "snapshots", "+saved").await;
        for (free_bytes, corrupt) in [(Some(0), "1"), (None, "0")] {
            machines.sim.set_free_disk_bytes(1, free_bytes);
            machines.pause(LIMIT).await;
            assert_eq!(gauge(), corrupt);
            let reason = Chain(&host.may_stop(Duration::ZERO).await.unwrap_err()).to_string();
            assert_eq!(reason.contains("corrupt files"), corrupt == "1", "{reason}");
        }
    };
    metrics::with_local_recorder(&recorder, || run(test));
}
