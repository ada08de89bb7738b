//! Releases that correct the script of a migration.

use std::time::Duration;

use kontiki::Change;
use kontiki_sqlite::{Error, Options};

use crate::run;
use crate::servers::Servers;

const USERS: &str = "CREATE TABLE users (active); INSERT INTO users VALUES (1), (1), (0)";
const HARMFUL: &str = "DELETE FROM users WHERE active";
const CORRECT: &str = "DELETE FROM users WHERE NOT active";
const COUNT: &str = "SELECT count(*) FROM users";

fn first(options: Options) -> Options {
    options.migrations([USERS])
}

fn harmful(options: Options) -> Options {
    options.migrations([USERS, HARMFUL])
}

fn undeclared(options: Options) -> Options {
    options.migrations([USERS, CORRECT])
}

/// Returns the checksum that the error for the undeclared correction has, and prints.
fn checksum_in_error(servers: &Servers) -> u64 {
    let error = undeclared(Options::new("")).check_migrations(servers.path(0)).unwrap_err();
    let Error::ChangedMigration { number: 2, checksum, .. } = error else { panic!("{error}") };
    assert!(error.to_string().contains(&format!("replaces_migration(2, {checksum:#018x})")));
    checksum
}

#[test]
fn declared_correction_runs_only_where_the_earlier_script_has_not() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, first).await;
        servers.content().await;
        let before = servers.backup(0).await;
        servers.roll(&[2, 1, 0], harmful).await;
        servers.reach_schema(2).await;
        let after = servers.backup(0).await;

        let checksum = checksum_in_error(&servers);
        let corrected = |options| undeclared(options).replaces_migration(2, checksum);
        servers.roll(&[2, 1, 0], corrected).await;
        assert_eq!(servers.number(0, COUNT).await, 1);
        assert_eq!(checksum_in_error(&servers), checksum, "the history has the script that ran");

        servers.restore(1, &before).await;
        assert_eq!(servers.number(0, COUNT).await, 2);
        servers.stop(0).await;
        assert!(servers.builder(0, harmful).is_err());

        // The backups with either script stay usable.
        servers.start_with(0, corrected).await;
        servers.restore(1, &after).await;
        assert_eq!(servers.content().await["users"].len(), 1);
        servers.stop_all().await;
    });
}

#[test]
fn declaration_covers_only_its_number_and_its_checksum() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 1, harmful).await;
        servers.reach_schema(2).await;
        let checksum = checksum_in_error(&servers);
        servers.stop(0).await;

        for (number, checksum) in [(0, checksum), (1, checksum), (3, checksum), (2, !checksum)] {
            let release = |options| undeclared(options).replaces_migration(number, checksum);
            assert!(servers.builder(0, release).is_err(), "{number}");
        }
        let twice = |options| {
            undeclared(options).replaces_migration(2, checksum).replaces_migration(2, !checksum)
        };
        servers.builder(0, twice).unwrap();
    });
}

#[test]
fn lagging_server_runs_the_script_in_the_log_and_not_its_correction() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, first).await;
        hold_version(&servers, true).await;
        servers.roll(&[2, 1, 0], harmful).await;
        servers.pending_migration(0, "no longer pinned").await;

        // A silent member that had the same scripts does not delay the migration.
        servers.stop(2).await;
        hold_version(&servers, false).await;
        servers.reach_schema(2).await;

        let checksum = checksum_in_error(&servers);
        servers.start_with(2, |it| undeclared(it).replaces_migration(2, checksum)).await;
        assert_eq!(servers.content().await["users"].len(), 1);
        servers.stop_all().await;
    });
}

async fn hold_version(servers: &Servers, is_held: bool) {
    servers.content().await;
    let change = async || servers[0].raft().change_membership(Change::HoldVersion(is_held)).await;
    servers.until(async || change().await.is_ok()).await;
}

/// Returns a cluster whose last server is off, and was the only one with the correction.
async fn with_silent_correction(runtime: &kontiki_conformance::TestRuntime) -> Servers {
    let mut servers = Servers::start_all(runtime, 3, first).await;
    servers.content().await;
    servers.roll(&[1, 0], harmful).await;
    let last = servers[2].raft().id();
    servers.pending_migration(0, &format!("server {last} runs a release that contains it")).await;
    assert_eq!(servers[0].raft().status().migration_error, None);

    servers.roll(&[2], undeclared).await;
    servers.pending_migration(0, "has other scripts").await;
    servers.stop(2).await;

    // The difference outlasts the restarts of all who have seen it.
    for n in [0, 1] {
        servers.stop(n).await;
    }
    for n in [0, 1] {
        servers.start_with(n, harmful).await;
    }
    servers.pending_migration(0, "had other scripts, and does not respond").await;
    servers.sleep(Duration::from_secs(1)).await;
    assert_eq!(servers.number(0, COUNT).await, 3);
    servers
}

#[test]
#[cfg(feature = "slow-tests")]
fn withdrawn_script_never_runs_while_its_correction_restarts() {
    run(async |runtime| {
        let mut servers = with_silent_correction(runtime).await;
        servers.start_with(2, undeclared).await;
        servers.roll(&[1, 0], undeclared).await;
        servers.reach_schema(2).await;
        assert_eq!(servers.number(0, COUNT).await, 2);
        servers.until(async || servers[0].raft().status().pending_migration.is_none()).await;
        servers.stop_all().await;
    });
}

#[test]
#[cfg(feature = "slow-tests")]
fn removal_of_the_silent_member_ends_the_wait() {
    run(async |runtime| {
        let servers = with_silent_correction(runtime).await;
        let raft = servers[0].raft();
        let silent = raft.status().membership.member_at(&crate::servers::address(2)).unwrap().id;
        servers.until(async || raft.change_membership(Change::Remove(silent)).await.is_ok()).await;
        servers.reach_schema(2).await;
        servers.stop_all().await;
    });
}

#[test]
fn status_names_the_member_that_a_correction_waits_for() {
    run(async |runtime| {
        let typo = |options: Options| options.migrations([USERS, "DELETE FROM typo"]);
        let mut servers = Servers::start_all(runtime, 3, typo).await;
        servers.problem(0, "`Options::replaces_migration(2, 0x").await;

        for n in 0..3 {
            servers.stop(n).await;
        }
        for n in [0, 1] {
            servers.start_with(n, undeclared).await;
        }
        servers.pending_migration(0, "does not respond").await;
        let error = servers.migration_error(0).await;
        assert!(error.starts_with("migration 2 waits") && error.contains("typo"), "{error}");
        servers.stop_all().await;
    });
}
