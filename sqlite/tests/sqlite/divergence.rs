//! Replicas that differ are found, and heal.

use kontiki::Health;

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

/// Waits until the last server has been outvoted, and is equal to the others again.
async fn wait_for_healing(servers: &Servers) {
    let status = || servers[2].raft().status();
    servers.until(async || status().counters.state_differences > 0).await;
    servers.until(async || servers[2].database().divergence().is_none()).await;
    servers.until(async || status().health() == Health::Ready).await;
}

#[test]
fn changed_row_is_found_after_the_next_command() {
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 3, |options| options).await;
        plant(&servers).await;
        servers.execute("INSERT INTO other VALUES (1)").await;

        wait_for_healing(&servers).await;
        assert_eq!(servers.number(2, "SELECT balance FROM accounts").await, 10);
        servers.stop_all().await;
    });
}

#[test]
fn different_outcome_is_healed_and_does_not_return_after_a_restart() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, |options| options).await;
        plant(&servers).await;
        servers.execute("UPDATE accounts SET balance = balance + 1").await;
        wait_for_healing(&servers).await;

        servers.stop(2).await;
        servers.start(2).await;
        servers.execute("UPDATE accounts SET balance = balance + 1").await;
        assert_eq!(servers.number(2, "SELECT balance FROM accounts").await, 12);
        assert!(servers[2].database().compare().await.unwrap().is_equal());
        servers.stop_all().await;
    });
}

#[test]
fn comparison_names_the_table_and_the_outvoted_leader_heals() {
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 3, |options| options).await;
        servers.lead(2).await;
        plant(&servers).await;
        let comparison = servers[0].database().compare().await.unwrap();
        assert_eq!(comparison.different, [servers[2].raft().id()]);
        assert_eq!((comparison.tables, comparison.is_outvoted), (vec!["accounts".into()], false));

        wait_for_healing(&servers).await;
        assert_eq!(servers.number(2, "SELECT balance FROM accounts").await, 10);
        servers.stop_all().await;
    });
}

#[test]
fn all_servers_serve_without_a_quorum_against_one() {
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 3, |options| options).await;
        plant(&servers).await;
        plain::execute(&servers.path(1), "UPDATE accounts SET balance = 98");
        for n in 0..3 {
            let comparison = servers[n].database().compare().await.unwrap();
            assert_eq!((comparison.different.len(), comparison.is_outvoted), (2, false));
        }
        servers.execute("INSERT INTO other VALUES (1)").await;
        assert_eq!(servers.number(2, "SELECT balance FROM accounts").await, 99);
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
        servers.until(async || count().state_comparisons >= 1).await;
        assert_eq!(count().state_differences, 0);
        servers.stop_all().await;
    });
}
