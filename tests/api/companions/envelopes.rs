//! The ways to propose a command, and the errors of envelopes.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{join, join_all};
use kontiki::recovery::StoppedServer;
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::{ClusterId, CommandId, ProposeError};
use kontiki_transport_memory::Faults;

use super::{Database, Server, builder, leader, member, start, three};
use crate::machines::{SECOND, run};

/// Proposes commands in every way, and returns their responses.
pub(super) async fn propose_in_every_way(server: &Server) -> Vec<String> {
    let raft = &server.raft;
    let mut results = vec![raft.propose("one").await];
    results.extend(raft.propose_many(["first", "second"]).await);
    results.push(raft.session().await.unwrap().propose("session").await);
    let id = CommandId { session: raft.register_session().await.unwrap(), number: 1 };
    results.push(raft.propose_once(id, "once").await);
    let responses = results.into_iter().map(|result| result.unwrap().response.to_vec());
    responses.map(|response| String::from_utf8(response).unwrap()).collect()
}

#[test]
fn every_way_to_propose_makes_envelopes_on_every_server() {
    for exactly_once in [false, true] {
        run(|machines| async move {
            machines.network.set_encoded(true);
            let member = |n| member(&machines, n, Database::default());
            let configured = |n| member(n).configure(|config| config.exactly_once = exactly_once);
            let servers = join_all((1..=3).map(|n| start(configured(n)))).await;
            let expected = ["one!", "first!", "second!", "session!", "once!"];
            for server in &servers {
                assert_eq!(propose_in_every_way(server).await, expected);
            }
            for server in &servers {
                assert_eq!(server.lines().await, expected.repeat(3));
            }
            machines.sim.kill(1);
            assert_eq!(start(configured(1)).await.lines().await, expected.repeat(3));
        });
    }
}

#[test]
fn first_commands_of_a_new_cluster_are_envelopes() {
    run(|machines| async move {
        let member = |n| member(&machines, n, Database::default()).start().map(Result::unwrap);
        let servers = join_all((1..=3).map(member)).await;
        let many = servers[1].raft.propose_many(["a", "b"]);
        let (one, many) = join(servers[0].write("x"), many).await;
        assert_eq!(one, "x!");
        assert!(many.into_iter().map(|result| result.unwrap().response).eq(["a!", "b!"]));
    });
}

#[test]
fn dropped_first_command_is_not_cancelled() {
    run(|machines| async move {
        let member = |n| member(&machines, n, Database::default()).start().map(Result::unwrap);
        let servers = join_all((1..=3).map(member)).await;
        assert!(servers[0].raft.propose("x").now_or_never().is_none());
        machines.pause(10 * SECOND).await;
        assert_eq!(servers[0].lines().await, ["x!"]);
    });
}

#[test]
fn repeated_envelopes_are_applied_once() {
    run(|machines| async move {
        let member = |n| start(member(&machines, n, Database::default()).exactly_once());
        let servers = join_all((1..=3).map(member)).await;
        let id =
            CommandId { session: servers[0].raft.register_session().await.unwrap(), number: 1 };
        for server in &servers {
            assert_eq!(server.raft.propose_once(id, "once").await.unwrap().response, "once!");
        }
        let delay = Duration::from_millis(20)..Duration::from_millis(40);
        machines.network.set_faults(Faults { loss: 0.0, duplication: 0.3, delay });
        let first = leader(&servers);
        let other = &servers[(first + 1) % 3];
        other.write("registers").await;
        let crash = async {
            // The leader has sent the commands to its followers, but has not responded.
            machines.pause(Duration::from_millis(45)).await;
            machines.sim.kill(first as u64 + 1);
        };
        let (responses, ()) = join(join_all((0..20).map(|_| other.write("x"))), crash).await;
        assert_eq!(responses, ["x!"; 20]);
        assert_eq!(other.lines().await.len(), 22);
    });
}

#[test]
fn envelope_counts_for_the_limit_of_a_command() {
    // An entry with one envelope has 10 more bytes, and the id in a session has 24.
    for (exactly_once, max) in [(false, 10_000 - 2 - 10), (true, 10_000 - 2 - 10 - 24)] {
        run(|machines| async move {
            let member = |n| {
                start(member(&machines, n, Database::default()).configure(|config| {
                    (config.max_command_bytes, config.exactly_once) = (10_000, exactly_once);
                }))
            };
            let too_large = ProposeError::TooLarge { bytes: 10_001, max_bytes: 10_000 };
            for Server { raft, .. } in &join_all((1..=3).map(member)).await {
                assert_eq!(raft.propose("x".repeat(max + 1)).await.unwrap_err(), too_large);
                assert_eq!(raft.propose("x".repeat(max)).await.unwrap().response.len(), max + 1);
                let results = raft.propose_many(["x".to_owned(), "x".repeat(max + 1)]).await;
                assert!(matches!(results[0], Err(ProposeError::Skipped { .. })), "{results:?}");
                assert_eq!(results[1], Err(too_large.clone()));
            }
        });
    }
}

#[test]
fn command_without_a_valid_envelope_does_not_block_a_resumed_session() {
    run(|machines| async move {
        let server = start(builder(&machines, 1, Database::default()).single_server()).await;
        let next = server.raft.session().await.unwrap().next_id();
        let mut session = server.raft.resume_session(next);
        let error = session.propose("invalid").await.unwrap_err();
        assert!(matches!(error, ProposeError::Encoding { .. }), "{error}");
        // The command fits, but its envelope does not.
        let error = session.propose("x".repeat((1 << 20) - 24)).await.unwrap_err();
        assert!(matches!(error, ProposeError::TooLarge { .. }), "{error}");
        assert_eq!(session.propose("x").await.unwrap().response, "x!");
    });
}

#[test]
fn local_failure_stops_one_server_with_its_own_advice() {
    run(|machines| async move {
        let servers = three(&machines, Database::default).await;
        let (healthy, broken) = (&servers[leader(&servers)], &servers[(leader(&servers) + 1) % 3]);
        broken.database.is_broken.store(true, Relaxed);
        assert_eq!(broken.raft.propose("x").await, Err(ProposeError::Unknown));
        let reason = broken.raft.stopped().await.to_string();
        assert!(reason.ends_with("failed: replace this database"), "{reason}");
        assert_eq!(healthy.lines().await, ["x!"]);
    });
}

#[test]
fn recovery_skips_an_envelope() {
    for exactly_once in [false, true] {
        run(|machines| async move {
            let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
            let snapshots = std::sync::Arc::new(snapshots);
            let single = || {
                let builder = builder(&machines, 1, Database::default()).single_server();
                let builder = builder.configure(|config| config.exactly_once = exactly_once);
                start(builder.log_store(Box::new(log.clone())).snapshot_store(snapshots.clone()))
            };
            let server = single().await;
            server.write("before").await;
            let error = server.raft.propose("poison").await.unwrap_err();
            let ProposeError::StateMachine { log_id, .. } = error else { panic!("{error}") };
            server.raft.stopped().await;
            machines.sim.kill(1);

            let stopped = StoppedServer::new(Box::new(log.clone()), snapshots.clone()).await;
            let mut stopped = stopped.unwrap();
            assert_eq!(stopped.skip(log_id).await.unwrap().data, "[poison]");
            stopped.recover(ClusterId::from_random(1, 2)).await.unwrap();
            let server = single().await;
            server.write("after").await;
            assert_eq!(server.lines().await, ["before!", "after!"]);
        });
    }
}
