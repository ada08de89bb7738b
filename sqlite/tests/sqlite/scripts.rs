//! What a migration may do in data version 8, and what it did in version 7.

use crate::replica::{Replica, agreement, attempt, command, migration};

const BLOG: &str = "PRAGMA foreign_keys = OFF;
    CREATE TABLE users (id INTEGER PRIMARY KEY AUTOINCREMENT);
    CREATE TABLE posts (user REFERENCES users ON DELETE CASCADE);
    INSERT INTO users VALUES (1), (2); INSERT INTO posts VALUES (1), (2), (9)";

#[test]
fn only_marked_migrations_get_the_new_rules() {
    // The script, and a part of its error in version 7 and in version 8.
    let cases = [
        ("ALTER TABLE posts RENAME TO articles", "FOREIGN KEY", ""),
        ("ALTER TABLE users RENAME TO people", "FOREIGN KEY", ""),
        ("ALTER TABLE posts RENAME TO p; UPDATE p SET user = 10 - user", "FOREIGN", "FOREIGN"),
        ("PRAGMA foreign_keys = ON; DELETE FROM users", "FOREIGN KEY", ""),
        ("DELETE FROM users", "FOREIGN KEY", "FOREIGN KEY"),
        ("SELECT '; VACUUM;'; VACUUM", "cannot VACUUM", ""),
        ("VACUUM;\n\nwrong;\nVACUUM", "cannot VACUUM", "syntax error in line 3"),
    ];
    for (sql, old, new) in cases {
        for (envelope, error) in [(migration(1, sql), old), (attempt(1, 0, sql), new)] {
            let response = Replica::with_file(BLOG).apply(&[envelope]).remove(0);
            assert!(
                response.contains(error) && response.is_empty() == error.is_empty(),
                "{sql}: {response}"
            );
        }
    }
}

#[test]
fn deleted_rows_cascade_but_a_rebuilt_table_does_not() {
    let sql = "PRAGMA foreign_keys = 'on'; DELETE FROM users WHERE id = 1;
        CREATE TABLE new (id INTEGER PRIMARY KEY); INSERT INTO new SELECT * FROM users;
        DROP TABLE users; ALTER TABLE new RENAME TO users";
    let log = [attempt(1, 0, sql), command(0, "SELECT sum(user) FROM posts")];
    assert_eq!(Replica::with_file(BLOG).apply(&log), ["", "Integer(11)"]);
}

#[test]
fn temporary_sequence_does_not_stay_in_the_connection() {
    let sql = "CREATE TEMP TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE t";
    let insert =
        "UPDATE sqlite_sequence SET seq = 1000 | INSERT INTO users VALUES (NULL) RETURNING id";
    for log in [&[attempt(1, 0, sql)][..], &[migration(1, sql), agreement(r#"{"checksums":[]}"#)]] {
        let mut replica = Replica::with_file(BLOG);
        replica.apply(log);
        assert_eq!(replica.apply(&[command(0, insert)]), ["Integer(1001)"]);
    }
}

#[test]
fn history_has_its_format_and_survives_restarts_and_transfers() {
    let (mut sender, mut receiver) = (Replica::new(), Replica::new());
    let fails = "DROP TABLE t";
    let log = [
        migration(1, ""),
        attempt(2, 0, "\u{feff}\r\n"),
        attempt(3, 0, fails),
        attempt(3, 0, fails),
        attempt(3, 1, fails),
    ];
    let responses = sender.apply(&log);
    assert_eq!(
        responses.iter().map(|it| it.is_empty()).collect::<Vec<_>>(),
        [true, true, false, true, false]
    );
    sender.apply(&[agreement(r#"{"checksums":[7,8,9],"functions":[["binary",-2],["f",1]]}"#)]);
    receiver.receive_from(&mut sender.restart());
    let select = "SELECT owner FROM _kontiki WHERE owner GLOB '{*'";
    let json: String =
        receiver.database.read(|db| db.query_row(select, [], |row| row.get(0))).unwrap();
    let expected = concat!(
        r#"{"checksums":{"1":7,"2":17241709254077376921},"failure":{"number":3,"#,
        r#""checksum":5409663188042383906,"functions":0,"attempts":2,"#,
        r#""reason":"no such table: t"},"functions":[["binary",-2],["f",1]]}"#
    );
    assert_eq!(json, expected);
}

#[test]
fn seen_scripts_have_their_format_and_leave_no_trace() {
    let seen = r#""seen_scripts":{"count":2,"hashes":{"a":7,"b":8}}"#;
    let none = r#""seen_scripts":{"count":0,"hashes":{}}"#;
    let select = "SELECT owner FROM _kontiki WHERE owner GLOB '{*'";
    let stored = |replica: &Replica| -> Option<String> {
        replica.database.read(|db| db.query_row(select, [], |row| row.get(0))).ok()
    };

    let mut replica = Replica::new();
    replica.apply(&[agreement(&format!(r#"{{"checksums":[],{seen}}}"#))]);
    let mut replica = replica.restart();
    replica.apply(&[agreement(r#"{"checksums":[]}"#)]);
    let expected = format!(r#"{{"checksums":{{}},"failure":null,"functions":null,{seen}}}"#);
    assert_eq!(stored(&replica), Some(expected));

    replica.apply(&[agreement(&format!(r#"{{"checksums":[],{none}}}"#))]);
    assert_eq!(stored(&replica), None);
}

/// A newer build of SQLite has modules and built-in functions that the cluster has not recorded.
#[test]
fn unrecorded_parts_of_sqlite_are_missing() {
    let restricted = || {
        let mut replica = Replica::new();
        replica.apply(&[agreement(
            r#"{"checksums":[],"functions":[["binary",-2],
            ["glob",-3],["coalesce",-3],["instr",-3],["lower",-3]]}"#,
        )]);
        replica
    };
    for (sql, error) in [
        ("CREATE VIRTUAL TABLE t USING rtree (id, a, b)", "no such module: rtree"),
        ("CREATE VIEW v AS SELECT hex(1)", "hex()"),
    ] {
        // Without a node, an error that the peers must confirm is returned.
        let found = restricted().try_apply(&[attempt(1, 0, sql)]).unwrap_err().to_string();
        assert!(found.contains(error) && found.contains("not confirmed"), "{found}");
    }
    let select = "SELECT * FROM fts3tokenize";
    let log =
        [command(0, select), command(0, &format!("CREATE TABLE fts3tokenize (n) | {select}"))];
    let responses = restricted().apply(&log);
    assert!(responses[0].contains("no such table") && responses[1].is_empty(), "{responses:?}");
}
