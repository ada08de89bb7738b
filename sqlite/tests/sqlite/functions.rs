//! Releases with different functions and collations.

use kontiki_sqlite::{Error, Options};
use rusqlite::functions::{Context, FunctionFlags};

use crate::errors::with_slug;
use crate::run;
use crate::servers::Servers;

fn extended(options: Options) -> Options {
    options.on_connect(|db| {
        for (name, arguments) in
            [("slug", 1), ("slug", 2), ("floor", 1), ("lower", 1), ("upper", 2)]
        {
            db.create_scalar_function(name, arguments, FunctionFlags::SQLITE_UTF8, |_| Ok(1))?;
        }
        db.create_collation("folded", str::cmp)
    })
}

#[test]
fn additions_are_usable_when_all_servers_have_them() {
    let inserts = ["floor(1)", "slug(1, 2)", "upper(1, 2)", "'a' < 'b' COLLATE folded"]
        .map(|it| format!("INSERT INTO t VALUES ({it})"));
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, with_slug).await;
        servers.execute("CREATE TABLE t (n)").await;
        servers.stop(2).await;
        for sql in &inserts {
            servers.rejection(sql).await;
        }
        servers.start_with(2, extended).await;
        for sql in &inserts {
            assert!(matches!(servers.propose(2, sql).await, Err(Error::Rejected(_))), "{sql}");
        }
        assert!(servers.content().await["t"].is_empty());
        assert_eq!(servers.propose(2, "SELECT lower('A')").await.unwrap(), "Text(\"a\")");
        servers.roll(&[1, 0], extended).await;
        for sql in &inserts {
            servers.propose(2, sql).await.unwrap();
        }
        assert_eq!(servers.content().await["t"].len(), 4);
        assert_eq!(servers.execute("SELECT lower('A')").await, "Integer(1)");
        servers.stop_all().await;
    });
}

#[test]
fn last_server_with_a_removed_function_rejects_it_too() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, with_slug).await;
        servers.execute("CREATE TABLE t (n)").await;
        servers.roll(&[1, 0], |options| options).await;
        servers.rejection("INSERT INTO t VALUES (slug('A'))").await;
        assert!(servers.content().await["t"].is_empty());
        servers.stop_all().await;
    });
}

#[test]
fn replacements_of_built_in_functions_can_be_rolled_out_and_back() {
    const SCHEMA: &str = "CREATE TABLE t (id PRIMARY KEY) WITHOUT ROWID";
    let plain = |options: Options| options.migrations([SCHEMA]);
    let replaced = |options: Options| {
        plain(options).on_connect(|db| {
            let functions = [
                ("coalesce", 2),
                ("count", 0),
                ("glob", 2),
                ("instr", 2),
                ("like", 2),
                ("lower", 1),
                ("max", 1),
                ("min", 1),
            ];
            for (name, arguments) in functions {
                let fail = |_: &Context<'_>| Err::<i64, _>(rusqlite::Error::InvalidQuery);
                db.create_scalar_function(name, arguments, FunctionFlags::SQLITE_UTF8, fail)?;
            }
            Ok(())
        })
    };

    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, plain).await;
        let mut rows = 0;
        for release in [&replaced as &dyn Fn(Options) -> Options, &plain] {
            for n in 0..3 {
                servers.roll(&[n], release).await;
                rows += 1;
                servers.propose(n, &format!("INSERT INTO t VALUES ({rows})")).await.unwrap();
                let backup = servers.backup(n).await;
                servers.restore(n, &backup).await;
            }
        }
        assert_eq!(servers.content().await["t"].len(), rows);
        servers.stop_all().await;
    });
}

#[test]
fn usual_pragmas_work_on_all_connections() {
    run(async |runtime| {
        for pragma in [
            "journal_mode = WAL",
            "journal_mode = DELETE",
            "auto_vacuum = INCREMENTAL",
            "optimize = 0x10002",
        ] {
            let release = |options: Options| {
                let options = options.migrations(["CREATE TABLE t (n UNIQUE)"]);
                options.on_connect(move |db| db.execute_batch(&format!("PRAGMA {pragma}")))
            };
            let servers = Servers::start_all(runtime, 1, release).await;
            servers.execute("INSERT INTO t VALUES (1)").await;
            let (database, copy) = (servers[0].database(), servers.file("copy.db"));
            database.export(&copy).await.unwrap();
            database.import(&copy).await.unwrap();
            database.vacuum().await.unwrap();
            assert_eq!(
                servers.number(0, "SELECT count(*) FROM t, sqlite_schema").await,
                3,
                "{pragma}"
            );
            servers.stop_all().await;
        }
    });
}
