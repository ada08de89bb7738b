//! The options of nodes, hosts and kinds of groups.

use futures::future::try_join_all;
use kontiki::host::{HostBuilder, Kind};
use kontiki::storage::{FileStoreConfig, StorageError};
use kontiki::{Chain, Config, GroupId, ProposeError, StartError};

use crate::harness::{Journal, address};
use crate::machines::{LIMIT, Machines, SECOND, run};

fn host(machines: &Machines, n: u64) -> HostBuilder {
    machines
        .host_builder(n)
        .store_config(FileStoreConfig { segment_bytes: 1 << 20 })
        .kind(kind("plain"))
}

fn kind(name: &str) -> Kind {
    Kind::new(name, |_| Journal::default())
}

#[test]
fn host_needs_its_mount_at_every_start() {
    run(|machines| async move {
        let builder = || host(&machines, 1).single_server().require_mount();
        assert!(matches!(builder().in_memory().start().await, Err(StartError::Config(_))));

        for _ in 0..2 {
            let error = builder().start().await.unwrap_err();
            assert!(matches!(error, StartError::DataDir { source: StorageError::NotMounted, .. }));

            machines.sim.set_mount_point(1, "data", true);
            builder().start().await.unwrap().shutdown().await.unwrap();
            machines.sim.set_mount_point(1, "data", false);
        }
    });
}

#[test]
fn election_timeout_also_sets_the_heartbeat_interval() {
    run(|machines| async move {
        let mut timings = Vec::new();
        let mut record = |config: &mut Config| {
            timings.push((config.election_timeout, config.heartbeat_interval));
        };

        drop(machines.builder(1, ()).election_timeout(10 * SECOND).configure(&mut record));
        drop(host(&machines, 2).election_timeout(10 * SECOND).configure(&mut record));
        assert_eq!(timings, [(10 * SECOND, SECOND); 2]);
    });
}

#[test]
fn invalid_store_config_prevents_the_start() {
    run(|machines| async move {
        let invalid = || FileStoreConfig { segment_bytes: 7 };
        let node = machines.builder(1, ()).single_server().store_config(invalid()).start().await;
        let host = host(&machines, 2).single_server().store_config(invalid()).start().await;

        for error in [node.unwrap_err(), host.unwrap_err()] {
            let text = Chain(&error).to_string();
            assert!(text.contains("segment_bytes is 7"), "{text}");
        }
    });
}

#[test]
fn group_has_the_settings_of_its_host_unless_its_kind_changes_them() {
    run(|machines| async move {
        let halved = kind("halved").configure(|config| config.max_command_bytes /= 2);
        let builder = host(&machines, 1).single_server().kind(halved);
        let builder = builder.configure(|config| config.max_command_bytes = 20_000);
        let host = builder.start().await.unwrap();
        host.ready(LIMIT).await.unwrap();

        for (group, kind, limit) in [(1, "plain", 20_000), (2, "halved", 10_000)] {
            host.create(GroupId(group), kind).await.unwrap();
            let node = host.node::<Journal>(GroupId(group)).unwrap();

            node.propose(&"x".repeat(limit - 1_000)).await.unwrap();
            let error = node.propose(&"x".repeat(limit + 1_000)).await.unwrap_err();
            assert!(matches!(error, ProposeError::TooLarge { .. }), "{kind}: {error}");
        }
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn kind_determines_the_number_of_replicas() {
    run(|machines| async move {
        let builder = |n| host(&machines, n).cluster((1..=3).map(address));
        let hosts = (1..=3).map(|n| builder(n).kind(kind("pair").replicas(2)).start());
        let hosts = try_join_all(hosts).await.unwrap();
        try_join_all(hosts.iter().map(|host| host.ready(LIMIT))).await.unwrap();

        hosts[0].create(GroupId(1), "plain").await.unwrap();
        hosts[0].create(GroupId(2), "pair").await.unwrap();
        machines.pause(10 * SECOND).await;

        let replicas = Vec::from_iter(hosts[0].groups().iter().map(|group| group.servers.len()));
        assert_eq!(replicas, [3, 2]);
    });
}
