//! An error that may come from a command or from one server is rejected only if the servers agree.

use std::panic::AssertUnwindSafe;

use kontiki_sqlite::{Connection, Error, Options};
use rusqlite::functions::FunctionFlags;

use crate::plain::{self, series};
use crate::run;
use crate::servers::{Servers, Sql, address};

/// The full-text index lacks the row of the table.
const STALE_INDEX: &str = "CREATE TABLE notes (body) | INSERT INTO notes VALUES ('green tea') | \
    CREATE VIRTUAL TABLE search USING fts5 (body, content = notes)";
const DELETE: &str = "INSERT INTO search (search, rowid, body) VALUES ('delete', 1, 'green tea')";

pub(crate) fn with_slug(options: Options) -> Options {
    options.on_connect(|db: &Connection| {
        let flags = FunctionFlags::SQLITE_DETERMINISTIC;
        db.create_scalar_function("slug", 1, flags, |it| Ok(it.get::<String>(0)?.to_lowercase()))
    })
}

#[test]
fn error_of_all_servers_is_a_rejection() {
    let endless = format!("{} SELECT count(*) FROM s", series(u64::MAX >> 1));
    let cases = [
        (DELETE, "may need a 'rebuild'"),
        ("SELECT slug('A')", "no such function: slug"),
        ("ignore INSERT OR ROLLBACK INTO ids VALUES (1)", "ignored an error"),
        (
            "UPDATE sqlite_sequence SET seq = 9223372036854775807 | INSERT INTO ids VALUES (NULL)",
            "no numbers left",
        ),
        (&format!("interrupt | {endless}"), "interrupted"),
        (&endless, "exceeded the limit of 1000000 steps"),
    ];
    run(async |runtime| {
        for count in [1, 3] {
            let servers = Servers::start_all(runtime, count, |it| it.max_steps(1_000_000)).await;
            servers.execute(STALE_INDEX).await;
            servers.execute("CREATE TABLE ids (id INTEGER PRIMARY KEY AUTOINCREMENT)").await;
            servers.execute("INSERT INTO ids VALUES (NULL)").await;
            for (sql, expected) in cases {
                let reason = servers.rejection(sql).await;
                assert!(reason.contains(expected), "{sql}: {reason}");
            }
            // This needs more than half of the limit.
            servers.execute(&format!("{} SELECT count(*) FROM s", series(45_000))).await;
            assert_eq!(servers.content().await["ids"].len(), 1);
            servers.stop_all().await;
        }
    });
}

/// The conflict also undoes the first command on a server that has both in one transaction.
#[test]
fn ignored_end_of_the_transaction_does_not_depend_on_the_batch() {
    const FIND: &str =
        "ignore INSERT INTO t VALUES (1) | SELECT abs(-9223372036854775807 - 1 + count(*)) FROM t";
    run(async |runtime| {
        let servers = Servers::start_all(runtime, 3, |options| options).await;
        servers.execute("CREATE TABLE t (n UNIQUE ON CONFLICT ROLLBACK)").await;
        let command = serde_json::to_vec(&Sql(FIND.to_owned(), 0)).unwrap();
        let mut results = servers[0].raft().propose_many([command.clone(), command]).await;
        let second = kontiki_sqlite::response(results.pop().unwrap().unwrap().response);
        assert!(second.unwrap_err().to_string().contains("ignored an error"));
        assert_eq!(servers.content().await["t"].len(), 1);
        servers.stop_all().await;
    });
}

#[test]
fn server_that_was_off_learns_the_rejection_from_restarted_servers() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, |options| options).await;
        servers.execute(STALE_INDEX).await;
        servers.stop(2).await;
        servers.rejection(DELETE).await;
        servers.execute("INSERT INTO notes VALUES ('black tea')").await;
        servers.stop(1).await;
        servers.stop(0).await;
        servers.start(0).await;
        servers.start(2).await;
        assert_eq!(servers.content().await["notes"].len(), 2);
        servers.stop_all().await;
    });
}

#[test]
fn server_that_lacks_a_function_stops_instead_of_rejecting() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, with_slug).await;
        servers.execute("CREATE TABLE t (path)").await;
        servers.stop(2).await;
        servers.start(2).await;
        servers.execute("INSERT INTO t VALUES (slug('Tea'))").await;
        let reason = servers.stop_reason(2).await;
        assert!(reason.contains("no such function: slug") && !reason.contains("disk"), "{reason}");
        assert!(reason.contains("did not get this error"), "{reason}");

        servers.stop(2).await;
        servers.start_with(2, with_slug).await;
        assert_eq!(servers.content().await["t"].len(), 1);
        servers.stop_all().await;
    });
}

#[test]
fn server_without_a_quorum_waits_and_can_shut_down() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, |options| {
            options.on_connect(|db| {
                db.create_scalar_function("cut", 0, FunctionFlags::empty(), |_| Ok(0))
            })
        })
        .await;
        servers.execute(STALE_INDEX).await;
        servers.stop(2).await;
        // The last server is cut off when it has received the command.
        let network = servers.network.clone();
        let cut_off = move |options: Options| {
            let network = network.clone();
            options.on_connect(move |db| {
                let network = AssertUnwindSafe(network.clone());
                db.create_scalar_function("cut", 0, FunctionFlags::empty(), move |_| {
                    network.isolate(&address(2));
                    Ok(0)
                })
            })
        };
        servers.rejection(&format!("SELECT cut() | {DELETE}")).await;
        servers.start_with(2, cut_off).await;
        servers.problem(2, "this server waits until a quorum").await;
        servers.stop(2).await;

        servers.network.heal();
        servers.start(2).await;
        servers.content().await;
        servers.stop_all().await;
    });
}

#[test]
fn schema_with_a_missing_function_refuses_the_start() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 1, with_slug).await;
        servers.execute("CREATE TABLE t (title, path AS (slug(title)) STORED)").await;
        servers.stop(0).await;
        let error = servers.builder(0, |options| options).unwrap_err();
        let text = kontiki::Chain(&error).to_string();
        assert!(matches!(error, Error::Open { .. }) && text.contains("slug"), "{text}");
        assert!(text.contains("Options::on_connect"), "{text}");
        kontiki_sqlite::Database::open(servers.path(0), crate::execute).unwrap();
    });
}

#[test]
fn corrupt_page_stops_only_its_server() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, |options| options).await;
        servers.execute("CREATE TABLE t (n) | INSERT INTO t VALUES (1)").await;
        servers.content().await;
        servers.stop(2).await;
        plain::corrupt(&servers.path(2), "t");
        servers.start(2).await;
        servers.execute("INSERT INTO t VALUES (2)").await;
        let reason = servers.stop_reason(2).await;
        assert!(reason.contains("kontiki data reset"), "{reason}");
        assert_eq!(servers.number(1, "SELECT sum(n) FROM t").await, 3);
        servers.stop_all().await;
    });
}
