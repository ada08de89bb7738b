//! The data versions with envelopes: upgrades, downgrades, pins, witnesses, backups and stored
//! data.

use std::sync::Arc;

use futures::future::{join, join_all};
use futures::io::Cursor;
use kontiki::backup::RestoreError;
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::witness::MemoryWitness;
use kontiki::{Change, CommandId, Member, ProposeError, StartError, Status, WitnessStatus};

use super::envelopes::propose_in_every_way;
use super::{Database, Server, builder, member, start, three};
use crate::harness::{address, id};
use crate::machines::{LIMIT, Machines, SECOND, run};

/// Restarts a server of three with another release, and lets it announce its version.
async fn install(machines: &Machines, servers: &mut [Server], n: u64, database: Database) {
    servers[n as usize - 1].raft.clone().shutdown().await.unwrap();
    machines.sim.kill(n);
    servers[n as usize - 1] = start(member(machines, n, database)).await;
    machines.pause(5 * SECOND).await;
}

async fn assert_plain(server: &Server) {
    assert_eq!(propose_in_every_way(server).await, ["one", "first", "second", "session", "once"]);
    assert!(!server.peers().may_use_version(1));
    let error = server.peers().propose_envelope("[x]".into()).await.unwrap_err();
    assert!(matches!(error, ProposeError::NotYet { .. }), "{error}");
}

#[test]
fn cluster_without_a_companion_never_announces_envelopes() {
    run(|machines| async move {
        let servers = three(&machines, Database::old).await;
        machines.pause(LIMIT).await;
        assert_eq!(servers[0].write("x").await, "x");
        let members = servers[0].raft.status().membership;
        assert!(members.members().all(|member| member.version.kontiki == 10), "{members:?}");
        assert_eq!(servers[0].version(), 10);
    });
}

#[test]
fn envelopes_begin_after_the_last_upgrade() {
    run(|machines| async move {
        let mut servers = three(&machines, Database::old).await;
        let id =
            CommandId { session: servers[0].raft.register_session().await.unwrap(), number: 1 };
        servers[0].raft.propose_once(id, "early").await.unwrap();
        for n in 1..=2 {
            install(&machines, &mut servers, n, Database::default()).await;
        }
        let began = machines.sim.elapsed();
        assert_plain(&servers[0]).await;
        assert!(machines.sim.elapsed() - began < SECOND, "no command waits for the old server");
        assert_eq!(servers[0].peers().query("x".into()).await.unwrap().len(), 1);

        install(&machines, &mut servers, 3, Database::default()).await;
        assert!(servers[0].peers().may_use_version(1) && !servers[0].peers().may_use_version(2));
        assert_eq!(servers[0].write("x").await, "x!");
        assert_eq!(servers[1].peers().propose_envelope("[y]".into()).await.unwrap().response, "y!");
        assert_eq!(servers[0].raft.propose_once(id, "early").await.unwrap().response, "early");
        assert_eq!(servers[2].lines().await[5..], ["once", "x!", "y!"]);

        machines.sim.kill(3);
        let error = member(&machines, 3, Database::old()).start().await.unwrap_err();
        assert!(matches!(error, StartError::UnsupportedVersion(_)), "{error}");
    });
}

#[test]
fn pinned_version_permits_a_downgrade() {
    run(|machines| async move {
        let mut servers = three(&machines, Database::old).await;
        machines.pause(5 * SECOND).await;
        servers[0].raft.change_membership(Change::HoldVersion(true)).await.unwrap();
        for n in 1..=3 {
            install(&machines, &mut servers, n, Database::default()).await;
        }
        assert_plain(&servers[0]).await;
        install(&machines, &mut servers, 1, Database::old()).await;
        assert_eq!(servers[0].write("old").await, "old");
        install(&machines, &mut servers, 1, Database::default()).await;
        servers[0].raft.change_membership(Change::HoldVersion(false)).await.unwrap();
        servers[0]
            .raft
            .wait_until(LIMIT, |it| it.membership.version().kontiki == 11)
            .await
            .unwrap();
        assert_eq!(servers[0].write("new").await, "new!");
    });
}

#[test]
fn server_that_has_missed_the_activation_makes_envelopes() {
    run(|machines| async move {
        let mut servers = three(&machines, Database::old).await;
        machines.pause(5 * SECOND).await;
        servers[0].raft.change_membership(Change::HoldVersion(true)).await.unwrap();
        for n in 1..=3 {
            install(&machines, &mut servers, n, Database::default()).await;
        }
        machines.sim.kill(3);
        machines.pause(5 * SECOND).await;
        servers[0].raft.change_membership(Change::HoldVersion(false)).await.unwrap();
        assert_eq!(servers[0].write("x").await, "x!");
        let restarted = member(&machines, 3, Database::default()).start().await.unwrap();
        assert_eq!(restarted.write("y").await, "y!");
    });
}

/// Starts two of three founders. The third one never announces its version.
async fn two_of_three(machines: &Machines, exactly_once: bool) -> Vec<Server> {
    let found = async |n| {
        let builder = builder(machines, n, Database::default());
        let builder =
            builder.configure(|it| (it.id, it.exactly_once) = (Some(id(n)), exactly_once));
        let server = builder.start().await.unwrap();
        let members = (1..=3).map(|n| Member::voter(id(n), address(n))).collect();
        server.raft.bootstrap(members, "test").await.unwrap();
        server.raft.ready(LIMIT).await.unwrap();
        server
    };
    let (one, two) = join(found(1), found(2)).await;
    vec![one, two]
}

#[test]
fn member_that_never_starts_delays_only_the_first_command() {
    run(|machines| async move {
        let servers = two_of_three(&machines, false).await;
        for seconds in [4, 0] {
            let began = machines.sim.elapsed();
            assert_eq!(servers[0].write("x").await, "x");
            assert_eq!((machines.sim.elapsed() - began).as_secs(), seconds);
        }
    });
}

#[test]
fn wait_for_the_versions_counts_for_the_request_timeout() {
    for exactly_once in [false, true] {
        run(|machines| async move {
            let servers = two_of_three(&machines, exactly_once).await;
            let (raft, began) = (&servers[0].raft, machines.sim.elapsed());
            let id = CommandId { session: raft.register_session().await.unwrap(), number: 1 };
            let calls = join(raft.propose("x"), raft.propose_many(["y"]));
            let calls = join(calls, raft.propose_once(id, "z"));
            let loss_of_quorum = async {
                machines.pause(SECOND).await;
                machines.sim.kill(2);
            };
            let (((one, many), once), ()) = join(calls, loss_of_quorum).await;
            assert!(one.is_err() && many[0].is_err() && once.is_err());
            assert!(machines.sim.elapsed() - began < 11 * SECOND);
        });
    }
}

#[test]
fn witness_is_added_only_when_both_servers_have_its_store() {
    run(|machines| async move {
        let store = MemoryWitness::new();
        let of_pair = |n| builder(&machines, n, Database::default()).cluster([1, 2].map(address));
        let first = of_pair(1).witness(store.clone()).configure(|config| config.priority = 1);
        let servers = join_all([first, of_pair(2)].map(start)).await;
        machines.pause(LIMIT).await;
        assert!(servers[0].raft.status().can_serve);
        assert_eq!(servers[0].version(), 11);
        assert!(!servers[0].raft.status().membership.has_witness());

        machines.sim.kill(2);
        let second = start(of_pair(2).witness(store)).await;
        let is_ready = |status: &Status| status.witness == Some(WitnessStatus::Ready);
        second.raft.wait_until(LIMIT, is_ready).await.unwrap();
        assert!(!second.peers().is_quorum(|id| id == second.raft.id()));
        assert!(second.peers().is_quorum(|_| true));
        machines.sim.kill(1);
        second.raft.wait_until(LIMIT, |status| status.can_serve).await.unwrap();
        assert_eq!(second.write("x").await, "x!");
    });
}

#[test]
fn backup_with_envelopes_needs_a_companion() {
    run(|machines| async move {
        let single = |n, database| builder(&machines, n, database).single_server();
        let (server, mut backup) = (start(single(1, Database::default())).await, Vec::new());
        server.write("x").await;
        server.raft.backup(&mut backup).await.unwrap();
        let backup = || Box::pin(Cursor::new(backup.clone()));
        let old = start(single(2, Database::old())).await;
        let error = old.raft.restore(backup()).await.unwrap_err();
        assert!(matches!(error, RestoreError::Propose(ProposeError::NotYet { .. })), "{error}");

        let (log, snapshots) = (MemoryLogStore::new(), Arc::new(MemorySnapshotStore::new()));
        let (process, empty) = (machines.sim.process(3), Box::new(log.clone()));
        kontiki::recovery::restore(backup(), &*process, empty, snapshots.clone()).await.unwrap();
        let restored = single(3, Database::default()).log_store(Box::new(log));
        let restored = start(restored.snapshot_store(snapshots)).await;
        restored.write("y").await;
        assert_eq!(restored.lines().await, ["x!", "y!"]);
    });
}

#[test]
fn stored_envelopes_of_version_7_open() {
    run(|machines| async move {
        let data = concat!(env!("CARGO_MANIFEST_DIR"), "/tools/released/data/version-7");
        for store in ["log", "snapshots"] {
            let files = std::fs::read_dir(format!("{data}/{store}")).unwrap().map(Result::unwrap);
            let read = |file: std::fs::DirEntry| {
                (file.file_name().into_string().unwrap(), std::fs::read(file.path()).unwrap())
            };
            machines.write_files(1, &format!("data/{store}"), files.map(read).collect()).await;
        }
        let server = start(builder(&machines, 1, Database::default()).single_server()).await;
        let expected =
            ["plain", "in the snapshot!", "one!", "first!", "second!", "session!", "once!"];
        assert_eq!(server.lines().await, expected);
    });
}
