//! Replicas that differ are reported.

use std::time::Duration;

use kontiki::{Change, Health, StopReason};
use kontiki_sqlite::Options;

use crate::plain;
use crate::run;
use crate::servers::Servers;

const ACCOUNTS: &str = "CREATE TABLE accounts (balance) | CREATE TABLE other (n) | \
    INSERT INTO accounts VALUES (10)";

/// Another program changes a row on the last server.
async fn plant(servers: &Servers) {
    servers.execute(ACCOUNTS).await;
    servers.content().await;
    plain::execute(&servers.path(2), "UPDATE accounts SET balance = 99");
}

#[test]
fn different_outcome_is_reported_by_default_and_no_server_stops() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, |options| options).await;
        plant(&servers).await;
        servers.execute("UPDATE accounts SET balance = balance + 1").await;
        servers.problem(2, "this server differs from a quorum").await;
        servers.problem(0, "replicas have diverged").await;
        let found = servers[0].database().divergence().unwrap();
        assert_eq!((found.different, found.is_outvoted), (vec![servers[2].raft().id()], false));
        assert!(servers[2].raft().status().counters.state_differences > 0);
        let health = |n: usize| servers[n].raft().status().health();
        assert_eq!([health(0), health(2)], [Health::Ready, Health::Diverged]);

        // The hash is stored, and stays different after the rows have become equal.
        servers.execute("UPDATE accounts SET balance = 0").await;
        servers.content().await;
        servers.stop(2).await;
        servers.start(2).await;
        servers.problem(2, "this server differs from a quorum").await;

        let removal = Change::Remove(servers[2].raft().id());
        servers[0].raft().change_membership(removal).await.unwrap();
        assert_eq!(servers[0].database().divergence(), None);
        servers.stop_all().await;
    });
}

#[test]
fn only_the_outvoted_server_stops_if_the_application_asks_for_it() {
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 3, Options::stop_on_divergence).await;
        plant(&servers).await;
        let comparison = servers[0].database().compare().await.unwrap();
        assert_eq!(comparison.tables, ["accounts"]);
        assert!(matches!(servers[2].raft().stopped().await, StopReason::DifferentState { .. }));
        assert_eq!(servers.number(1, "SELECT balance FROM accounts").await, 10);
        servers.stop_all().await;
    });
}

#[test]
fn no_server_stops_without_a_quorum_against_it() {
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 3, Options::stop_on_divergence).await;
        plant(&servers).await;
        plain::execute(&servers.path(1), "UPDATE accounts SET balance = 98");
        for n in 0..3 {
            let comparison = servers[n].database().compare().await.unwrap();
            assert_eq!((comparison.different.len(), comparison.is_outvoted), (2, false));
        }
        servers.execute("INSERT INTO other VALUES (1)").await;
        servers.stop_all().await;
    });
}

#[test]
fn regular_comparison_finds_a_row_that_no_command_changes() {
    run(async |runtime| {
        let mut servers = Servers::new(runtime, 3);
        for n in 0..3 {
            let builder = servers.builder(n, |options| options).unwrap();
            let every = Duration::from_secs(1);
            servers.launch(n, builder.configure(|it| it.compare_states_every = every)).await;
        }
        plant(&servers).await;
        let reason = servers.problem(2, "this server differs from a quorum").await;
        assert!(reason.contains("in accounts"), "{reason}");

        plain::execute(&servers.path(2), "UPDATE accounts SET balance = 10");
        servers.until(async || servers[2].database().divergence().is_none()).await;
        assert_ne!(servers[2].raft().status().health(), Health::Diverged);
        servers.stop_all().await;
    });
}

#[test]
fn equal_servers_with_different_files_are_equal() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, |options| options).await;
        servers.execute("CREATE VIRTUAL TABLE search USING fts5 (body)").await;
        servers.stop(2).await;
        for n in 0..20 {
            servers.execute(&format!("INSERT INTO search VALUES ('word{n}')")).await;
        }
        // The pages of the index differ after commands without envelopes, too.
        plain::execute(&servers.path(0), "INSERT INTO search (search) VALUES ('optimize')");
        // Litestream adds such a table to the file that it copies.
        plain::execute(&servers.path(1), "CREATE TABLE _litestream_seq (id, seq)");
        servers.execute("ANALYZE").await;
        servers.start(2).await;
        assert!(servers[2].database().compare().await.unwrap().is_equal());
        let count = || servers[0].raft().status().counters;
        servers.until(async || count().state_comparisons >= 2).await;
        assert_eq!(count().state_differences, 0);
        servers.stop_all().await;
    });
}
