//! What a companion does with its node and with the other servers.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures::FutureExt as _;
use futures::future::join;
use futures::io::Cursor;
use http::StatusCode;
use kontiki::http::{Body, Handler as _};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::runtime::ByteReader;
use kontiki::{
    BootstrapError, CommandId, DatabaseMismatch, DatabaseSpace, DiskSpace, EventKind, Member,
    ProposeError, StartError, StopReason,
};

use super::{Database, builder, leader, member, start, three};
use crate::harness::{address, id};
use crate::machines::{SECOND, run};

fn reader(state: String) -> ByteReader {
    Box::pin(Cursor::new(state))
}

/// SQLite shrinks its file with such an envelope.
#[test]
fn own_envelope_may_take_longer_than_the_request_timeout() {
    run(|machines| async move {
        for server in &three(&machines, Database::default).await {
            let began = machines.sim.elapsed();
            server.peers().propose_envelope("[slow]".into()).await.unwrap();
            assert!(machines.sim.elapsed() - began >= 15 * SECOND);
            machines.pause(SECOND).await;
        }
    });
}

#[test]
fn query_returns_when_all_members_have_responded() {
    run(|machines| async move {
        let servers = three(&machines, Database::default).await;
        let began = machines.sim.elapsed();
        let (one, two) = ["one", "two"].map(|text| servers[0].peers().query(text.into())).into();
        let (one, two) = join(one, two).await;
        for (responses, text) in [(one, "one"), (two, "two")] {
            let expected = servers[1..].iter().map(|server| (server.raft.id(), text.into()));
            assert_eq!(responses, Ok(expected.collect()));
        }
        assert!(machines.sim.elapsed() - began < SECOND / 10);
    });
}

#[test]
fn query_needs_no_leader_and_ends_after_an_election_timeout() {
    run(|machines| async move {
        let servers = three(&machines, Database::default).await;
        let first = leader(&servers);
        machines.sim.kill(first as u64 + 1);
        let began = machines.sim.elapsed();
        let responses = servers[(first + 1) % 3].peers().query("x".into()).await.unwrap();
        assert!(responses.into_keys().eq([servers[(first + 2) % 3].raft.id()]));
        assert_eq!((machines.sim.elapsed() - began).as_secs(), 1);
    });
}

#[test]
fn query_and_response_have_at_most_32_kib() {
    run(|machines| async move {
        machines.network.set_encoded(true);
        let servers = three(&machines, Database::default).await;
        for (bytes, expected) in [(32 << 10, 2), ((32 << 10) + 1, 0)] {
            for query in ["x".repeat(bytes), bytes.to_string()] {
                let responses = servers[0].peers().query(query.into()).await.unwrap();
                assert_eq!(responses.len(), expected, "{bytes} bytes");
                assert!(responses.values().all(|response| response.len() == bytes));
            }
        }
    });
}

#[test]
fn panic_of_a_companion_loses_only_its_response() {
    run(|machines| async move {
        let servers = three(&machines, Database::default).await;
        assert!(servers[0].peers().query("panic".into()).await.unwrap().is_empty());
        assert_eq!(servers[0].peers().query("x".into()).await.unwrap().len(), 2);
    });
}

#[test]
fn servers_respond_while_they_all_wait_inside_apply() {
    run(|machines| async move {
        let servers = three(&machines, Database::default).await;
        assert_eq!(servers[0].write("count").await, "2");
        assert_eq!(servers[0].raft.propose("wait").await, Err(ProposeError::Unknown));
        assert_eq!(servers[1].peers().query("x".into()).await.unwrap().len(), 2);
    });
}

#[test]
fn shutdown_does_not_wait_for_a_query_inside_apply() {
    run(|machines| async move {
        let servers = three(&machines, Database::default).await;
        servers[0].write("x").await;
        assert!(servers[0].raft.propose("wait").now_or_never().is_none());
        machines.pause(SECOND / 10).await;
        let (follower, began) = (&servers[(leader(&servers) + 1) % 3], machines.sim.elapsed());
        assert!(!follower.peers().is_stopping());
        follower.raft.clone().shutdown().await.unwrap();
        assert!(machines.sim.elapsed() - began < SECOND / 2);
        assert!(follower.peers().is_stopping());
        assert_eq!(follower.peers().query("x".into()).await, Err(StopReason::Shutdown));
    });
}

#[test]
fn peers_do_not_keep_the_node_running() {
    run(|machines| async move {
        let server = start(builder(&machines, 1, Database::default()).single_server()).await;
        let peers = server.peers().clone();
        assert!(peers.query("x".into()).await.unwrap().is_empty());
        drop(server);
        assert_eq!(peers.raft().stopped().await, StopReason::Shutdown);
    });
}

#[test]
fn companion_reports_problems_and_stops_its_node() {
    run(|machines| async move {
        let servers = three(&machines, Database::default).await;
        let (raft, peers) = (&servers[0].raft, servers[0].peers());
        assert!(!peers.is_quorum(|id| id == raft.id()) && peers.is_quorum(|id| id != raft.id()));
        assert!(!peers.has_diverged());

        peers.report("the replicas differ".to_owned());
        let mut events = raft.events();
        let last = std::iter::from_fn(|| events.try_next()).last().unwrap().kind;
        assert!(matches!(last, EventKind::StateMachineProblem { .. }), "{last}");
        assert_eq!(last.to_string(), "the replicas differ");
        let reason = StopReason::StateMachine("this replica is wrong".into());
        peers.stop(reason.clone());
        assert_eq!(raft.stopped().await, reason);
    });
}

#[test]
fn replaced_state_reaches_all_servers_and_ends_the_sessions() {
    run(|machines| async move {
        let servers = three(&machines, Database::default).await;
        servers[0].write("old").await;
        let id =
            CommandId { session: servers[0].raft.register_session().await.unwrap(), number: 1 };
        // The state needs several parts.
        let line = "x".repeat(1_200_000);
        servers[1].peers().replace_state(reader(line.clone())).await.unwrap();
        // The leader rejects commands until it has loaded the state itself.
        servers[leader(&servers)].lines().await;
        servers[2].write("new").await;
        for server in &servers {
            assert!(server.lines().await == [&line, "new!"]);
        }
        assert_eq!(servers[0].raft.propose_once(id, "x").await, Err(ProposeError::SessionExpired));
    });
}

#[test]
fn local_failure_of_a_restore_does_not_advise_to_skip_it() {
    run(|machines| async move {
        let servers = three(&machines, Database::default).await;
        let (healthy, broken) = (&servers[leader(&servers)], &servers[(leader(&servers) + 1) % 3]);
        broken.database.is_broken.store(true, Relaxed);
        healthy.peers().replace_state(reader("new".to_owned())).await.unwrap();
        let reason = broken.raft.stopped().await.to_string();
        assert!(reason.ends_with("replace this database"), "{reason}");
    });
}

#[test]
fn only_a_single_server_begins_with_an_imported_state() {
    run(|machines| async move {
        let error = member(&machines, 1, Database::imported()).start().await.unwrap_err();
        assert!(matches!(error, StartError::Database(DatabaseMismatch::NotEmpty)), "{error}");
        machines.sim.kill(1);
        start(builder(&machines, 1, Database::imported()).single_server()).await.write("x").await;
        machines.sim.kill(1);
        // The list has no effect on a member.
        assert_eq!(start(member(&machines, 1, Database::imported())).await.lines().await, ["x!"]);

        let fixed = builder(&machines, 2, Database::imported()).configure(|it| it.id = Some(id(2)));
        let members = [2, 3].map(|n| Member::voter(id(n), address(n))).into();
        let error = fixed.start().await.unwrap().raft.bootstrap(members, "x").await.unwrap_err();
        assert!(matches!(error, BootstrapError::Membership(_)), "{error}");
    });
}

#[test]
fn announced_work_is_no_hang_until_it_ends() {
    run(|machines| async move {
        let server = start(builder(&machines, 1, Database::default()).single_server()).await;
        let raft = server.raft.clone();
        let api = OperatorApi::new(raft.clone(), Arc::new(AllowAll::new()), ApiConfig::default());
        let get = async |path: &str| {
            api.handle(http::Request::get(path).body(Body::empty()).unwrap()).await
        };
        let probes = async || (get("/live").await.status(), get("/ready").await.status());

        server.peers().set_busy_with(Some("migration 2 is running".to_owned()));
        server.peers().set_pending_migration(Some("migration 3 waits".to_owned()));
        assert_eq!(raft.propose("hang").await, Err(ProposeError::Unknown));
        assert_eq!(probes().await, (StatusCode::OK, StatusCode::OK));

        machines.pause(100 * SECOND).await;
        assert_eq!(probes().await, (StatusCode::OK, StatusCode::SERVICE_UNAVAILABLE));
        let status = get("/v1/kontiki/status").await.into_body().collect(1 << 20).await.unwrap();
        let status: serde_json::Value = serde_json::from_slice(&status).unwrap();
        assert_eq!(status["BusyWith"], "migration 2 is running");
        assert_eq!(status["PendingMigration"], "migration 3 waits");
        assert!(!status["Events"].to_string().contains("state machine"), "{status}");

        // The time of a hang begins with the end of the work.
        server.peers().set_busy_with(None);
        machines.pause(50 * SECOND).await;
        assert_eq!(probes().await.0, StatusCode::OK);
        machines.pause(20 * SECOND).await;
        assert_eq!(probes().await.0, StatusCode::SERVICE_UNAVAILABLE);
        machines.sim.kill(1);
    });
}

#[test]
fn full_database_refuses_commands_until_it_has_space_again() {
    run(|machines| async move {
        // The log either has a much larger volume, or cannot measure it.
        for log_bytes in [Some(1 << 40), None] {
            machines.sim.set_free_disk_bytes(1, log_bytes);
            let server = start(builder(&machines, 1, Database::default()).single_server()).await;
            let raft = &server.raft;
            let report = |available_bytes| {
                raft.set_database_space(DatabaseSpace { available_bytes, reserved_bytes: 5 << 20 })
            };

            report(1 << 20);
            machines.pause(5 * SECOND).await;
            assert_eq!(raft.status().disk_space, DiskSpace::Full);
            assert_eq!(raft.propose("grow").await, Err(ProposeError::StorageFull));

            assert!(raft.allow_cleanup(100, 10 * SECOND).await.unwrap() > 0);
            server.write("delete").await;

            report(100 << 20);
            machines.pause(20 * SECOND).await;
            assert_eq!(raft.status().disk_space, DiskSpace::Enough);
            server.write("grow").await;
            server.raft.shutdown().await.unwrap();
        }
    });
}
