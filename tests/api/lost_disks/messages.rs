//! What the messages about lost and corrupt data tell an operator.

use futures::future::join_all;
use kontiki::witness::MemoryWitness;
use kontiki::{Chain, WitnessStatus};
use kontiki_transport_tcp::Tcp;

use crate::harness::Journal;
use crate::machines::{LIMIT, SECOND, leader, run, start};

#[test]
fn server_that_waits_for_its_place_says_that_no_action_is_needed() {
    run(|machines| async move {
        let _nodes = machines.led_by_first(3, |_| {}).await;
        machines.erase(3);
        let new = machines.one_of(3, 3).start().await.unwrap();
        machines.pause(10 * SECOND).await;
        let health = new.status().health().to_string();
        assert!(health.contains("no action is needed") && !health.contains("remove"), "{health}");
    });
}

#[test]
fn empty_server_that_rejects_connections_is_no_fault_of_the_transport() {
    run(|machines| async move {
        let port = |n| format!("10.0.0.{n}:4647");
        let builder = |n| {
            let transport = Tcp::listen(port(n)).trust_network();
            machines.builder(n, Journal::default()).transport(transport).cluster((1..=3).map(port))
        };
        let nodes = join_all((1..=3).map(|n| start(builder(n)))).await;
        let lost = leader(&nodes) % 3 + 1;
        let leader = &nodes[leader(&nodes) as usize - 1];

        machines.erase(lost);
        machines.pause(10 * SECOND).await;
        assert!(leader.status().transport_error.is_some());

        let _empty = builder(lost).start().await.unwrap();
        machines.pause(30 * SECOND).await;
        assert_eq!(leader.status().lost_disks.len(), 1);
        assert_eq!(leader.status().transport_error, None);
    });
}

#[test]
fn last_server_with_data_names_the_recovery() {
    run(|machines| async move {
        let nodes = machines.led_by_first(3, |_| {}).await;
        (2..=3).for_each(|n| machines.erase(n));
        let _empty = join_all((2..=3).map(|n| machines.one_of(n, 3).start())).await;
        machines.pause(LIMIT).await;
        let text = nodes[0].status().lost_disks[0].to_string();
        assert!(text.contains("mount") && text.contains("`kontiki data recover`"), "{text}");
    });
}

#[test]
fn empty_server_of_a_pair_names_the_command_with_the_old_id() {
    run(|machines| async move {
        let store = MemoryWitness::new();
        let builder = |n| machines.one_of(n, 2).witness(store.clone());
        let nodes = join_all((1..=2).map(|n| start(builder(n)))).await;
        for node in &nodes {
            let ready = Some(WitnessStatus::Ready);
            node.raft().wait_until(LIMIT, |status| status.witness == ready).await.unwrap();
        }
        machines.erase(2);
        let new = builder(2).start().await.unwrap();
        machines.pause(LIMIT).await;
        let id = nodes[1].raft().id();
        let command = format!("`kontiki operator raft remove-witness --with-peer {id}`");
        let texts = [
            new.status().health().to_string(),
            Chain(&new.status().join_error.unwrap()).to_string(),
            nodes[0].status().lost_disks[0].to_string(),
        ];
        assert!(texts.iter().all(|text| text.contains(&command)), "{texts:?}");
    });
}

#[test]
fn start_with_corrupt_or_missing_files_names_the_reset() {
    type Damage = fn(&mut Vec<(String, Vec<u8>)>);
    let flip: Damage = |files| {
        let is_data = |name: &str| name.starts_with("log-") || name.starts_with("snapshot-");
        let (_, bytes) = files.iter_mut().find(|(name, _)| is_data(name)).unwrap();
        bytes[20] ^= 1;
    };
    let cut: Damage = |files| files.iter_mut().for_each(|(_, bytes)| bytes.truncate(30));
    let cases = [
        ("data/log", flip, "log-"),
        ("data/log", Vec::clear, "the log is missing"),
        ("data/snapshots", flip, "snapshot-"),
        ("data/snapshots", cut, "snapshot-"),
        ("data/snapshots", Vec::clear, "no snapshot"),
    ];
    for (folder, damage, subject) in cases {
        run(|machines| async move {
            let node = machines.single(Journal::default()).await;
            node.propose(&"x".to_owned()).await.unwrap();
            machines.sim.kill(1);
            let mut files = machines.read_files(1, folder).await;
            damage(&mut files);
            machines.sim.kill(1);
            machines.sim.remove_directory(1, folder);
            machines.write_files(1, folder, files).await;
            let error = machines.builder(1, Journal::default()).start().await.unwrap_err();
            let text = Chain(&error).to_string();
            assert!(text.contains(subject) && text.contains("`kontiki data reset`"), "{text}");
        });
    }
}
