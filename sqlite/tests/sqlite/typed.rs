//! Typed commands, async reads, migrations and upgrades.

use std::sync::mpsc;

use kontiki::{Change, CommandId, ProposeError};
use kontiki_sqlite::{Constraint, Error, Options};

use crate::plain::{self, series};
use crate::run;
use crate::servers::{LIMIT, Servers, Sql};

const USERS: &str = "CREATE TABLE users (name UNIQUE NOT NULL CHECK (name != ''));
    CREATE TABLE orders (user REFERENCES users (name)); INSERT INTO users VALUES ('a')";
const EMAIL: &str = "ALTER TABLE users ADD COLUMN email";

fn first_release(options: Options) -> Options {
    options.migrations([USERS])
}

fn second_release(options: Options) -> Options {
    options.migrations([USERS, EMAIL])
}

#[test]
fn violated_constraint_has_its_kind() {
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 1, first_release).await;
        let cases = [
            ("INSERT INTO users VALUES ('')", Some(Constraint::Check)),
            ("INSERT INTO orders VALUES ('b')", Some(Constraint::ForeignKey)),
            ("INSERT INTO users VALUES (NULL)", Some(Constraint::NotNull)),
            ("INSERT INTO users VALUES ('a')", Some(Constraint::Unique)),
            ("INSERT INTO nothing", None),
        ];
        for (sql, kind) in cases {
            assert_eq!(servers.propose(0, sql).await.unwrap_err().constraint(), kind, "{sql}");
        }
        servers.stop_all().await;
    });
}

#[test]
fn foreign_keys_are_those_of_the_proposer() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, first_release).await;
        servers.stop(2).await;
        servers.start_with(2, |options| first_release(options).foreign_keys(false)).await;
        servers.propose(0, "INSERT INTO orders VALUES ('b')").await.unwrap_err();
        servers.propose(2, "INSERT INTO orders VALUES ('b')").await.unwrap();
        assert_eq!(servers.content().await["orders"].len(), 1);
        servers.stop_all().await;
    });
}

#[test]
fn repeated_command_has_its_first_random_value() {
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 3, |options| options).await;
        let session = servers[0].raft().register_session().await.unwrap();
        let (id, token) = (CommandId { session, number: 1 }, Sql("SELECT random()".into(), 0));
        let first = servers[1].propose_once(id, &token).await.unwrap();
        assert_eq!(servers[2].propose_once(id, &token).await.unwrap(), first);
        assert_ne!(servers[1].propose(&token).await.unwrap(), first);
        servers.stop_all().await;
    });
}

#[test]
fn only_stale_reads_work_without_a_quorum() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, first_release).await;
        servers.content().await;
        for n in 0..3 {
            servers.stop(n).await;
        }
        let builder = servers.builder(2, first_release).unwrap();
        servers.launch(2, builder.configure(|it| it.request_timeout = LIMIT / 100)).await;
        let count = |db: &kontiki_sqlite::Connection| Ok(plain::dump(db)["users"].len());
        assert!(matches!(servers[2].read(count).await, Err(Error::Read(_))));
        assert_eq!(servers[2].read_stale(count).await.unwrap(), 1);
        servers.stop_all().await;
    });
}

#[test]
fn read_does_not_block_the_executor_and_ends_when_it_is_dropped() {
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 1, first_release).await;
        let ((has_begun, begun), (has_ended, ended)) = (smol::channel::bounded(1), mpsc::channel());
        let endless = servers[0].read(move |db| {
            has_begun.send_blocking(()).unwrap();
            let endless = format!("{} SELECT count(*) FROM s", series(u64::MAX >> 1));
            has_ended.send(db.query_row(&endless, [], |_| Ok(())).is_err()).unwrap();
            Ok(())
        });
        let others = async {
            begun.recv().await.unwrap();
            servers.execute("INSERT INTO users VALUES ('b')").await;
            Ok(())
        };
        smol::future::or(endless, others).await.unwrap();
        assert!(ended.recv().unwrap());
        servers.stop_all().await;
    });
}

#[test]
fn migration_runs_by_itself_when_the_last_server_has_it() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, first_release).await;
        let needs_email = Sql("UPDATE users SET email = 'x'".into(), 2);
        for n in 0..3 {
            servers.execute(&format!("INSERT INTO users VALUES ({n})")).await;
            assert_eq!(servers[0].database().schema_version(), 1);
            servers.stop(n).await;
            servers.start_with(n, second_release).await;
            servers[n].raft().ready(LIMIT).await.unwrap();
            if n == 0 {
                let error = servers[0].propose(&needs_email).await.unwrap_err();
                assert!(matches!(error, Error::Propose(ProposeError::NotYet { .. })), "{error:?}");
            }
        }
        for n in 0..3 {
            servers.until(async || servers[n].database().schema_version() == 2).await;
        }
        servers[1].propose(&needs_email).await.unwrap();
        assert_eq!(servers.content().await["users"].len(), 4);
        servers.stop_all().await;
    });
}

#[test]
fn failed_migration_keeps_the_old_schema_in_service_until_a_release_corrects_it() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 1, first_release).await;
        servers.content().await;
        servers.stop(0).await;
        let broken =
            "DELETE FROM users;\nALTER TABLE users\nADD COLUMN email email email 7;\nSELECT 1";
        servers.start_with(0, |options| options.migrations([USERS, broken])).await;
        servers.problem(0, "migration 2 has failed: near \"7\": syntax error in line 3;").await;
        servers.execute("INSERT INTO users VALUES ('b')").await;
        let error = servers[0].database().migrate().await.unwrap_err();
        assert!(matches!(error, Error::Migration { number: 2, .. }), "{error:?}");

        servers.stop(0).await;
        servers.start_with(0, second_release).await;
        assert_eq!(servers[0].database().migrate().await.unwrap(), 2);
        assert_eq!(servers.content().await["users"].len(), 2);
        servers.stop_all().await;
    });
}

#[test]
fn imported_file_gets_the_migrations_that_it_lacks() {
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 3, second_release).await;
        servers.execute("DELETE FROM users").await;
        let old = servers.file("old.db");
        plain::execute(&old, &format!("{USERS}; PRAGMA user_version = 1"));
        servers[1].database().import(&old).await.unwrap();
        assert_eq!(servers[1].database().schema_version(), 2);
        assert_eq!(servers.number(2, "SELECT count(*) FROM users WHERE email IS NULL").await, 1);
        servers.stop_all().await;
    });
}

#[test]
fn commands_keep_the_old_rules_until_all_servers_are_upgraded_and_the_version_is_released() {
    const ONLY_NEW: &str = "INSERT INTO t VALUES (random())";
    const ONLY_OLD: &str = "INSERT INTO t SELECT 1 FROM dbstat LIMIT 1";
    run(async |runtime| {
        let mut servers = Servers::new(runtime, 3);
        for n in 0..3 {
            let builder = servers.builder(n, |options| options).unwrap();
            servers.launch(n, builder.configure(|config| config.kontiki_version = 5)).await;
        }
        servers.execute("CREATE TABLE t (n)").await;
        servers[0].raft().change_membership(Change::HoldVersion(true)).await.unwrap();
        for n in 0..3 {
            servers.stop(n).await;
            servers.start(n).await;
            assert!(servers.rejection(ONLY_NEW).await.contains("differs between servers"));
            servers.execute(ONLY_OLD).await;
        }
        // This server applies commands by both rules when it catches up.
        let members = || servers[0].raft().status().membership;
        servers.until(async || members().members().all(|it| it.version.kontiki == 11)).await;
        servers.lead(0).await;
        servers.stop(2).await;
        servers.rejection(ONLY_NEW).await;
        servers.execute(ONLY_OLD).await;
        servers[0].raft().change_membership(Change::HoldVersion(false)).await.unwrap();
        servers.until(async || servers.propose(0, ONLY_NEW).await.is_ok()).await;
        assert!(servers.rejection(ONLY_OLD).await.contains("dbstat is refused"));
        servers.start(2).await;
        assert_eq!(servers.content().await["t"].len(), 5);
        servers.stop_all().await;
    });
}
