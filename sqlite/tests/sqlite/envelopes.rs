//! Commands in envelopes have the same results, however a server batches them or restarts.

use kontiki::Bytes;

use crate::plain::series;
use crate::replica::{Replica, command, migration, vacuum};

fn responses(sql: &[&str]) -> Vec<String> {
    responses_to("", &(0..).zip(sql).map(|(n, sql)| command(n, sql)).collect::<Vec<_>>())
}

/// Applies the envelopes in one call, one by one, and with a restart after each.
fn responses_to(file: &str, envelopes: &[Bytes]) -> Vec<String> {
    let [mut together, mut alone, mut restarting] = [(); 3].map(|()| Replica::with_file(file));
    let responses = together.apply(envelopes);
    for (envelope, response) in envelopes.chunks(1).zip(responses.chunks(1)) {
        assert_eq!(alone.apply(envelope), response);
        assert_eq!(restarting.apply(envelope), response);
        restarting = restarting.restart();
    }
    assert_eq!(alone.state(), together.state());
    assert_eq!(restarting.state(), together.state());
    responses
}

/// Checks that each response contains its text. An empty text stands for any success.
#[track_caller]
fn check(cases: &[(&str, &str)]) {
    let sql: Vec<&str> = cases.iter().map(|(sql, _)| *sql).collect();
    for ((sql, expected), response) in cases.iter().zip(responses(&sql)) {
        let is_expected = match *expected {
            "" => !response.starts_with("error"),
            text => response.contains(text),
        };
        assert!(is_expected, "{sql}: {response}");
    }
}

#[test]
fn current_time_is_that_of_the_envelope() {
    check(&[
        ("SELECT current_timestamp", "2026-01-01 00:00:00\""),
        ("SELECT current_date || current_time", "2026-01-0100:00:01"),
        ("SELECT datetime('NOW', '+1 day', 'utc')", "2026-01-02 00:00:02"),
        ("SELECT unixepoch()", "Integer(1767225603)"),
        ("SELECT unixepoch('subsec')", "Real(1767225604.25)"),
        ("SELECT strftime('%f')", "05.250"),
        ("SELECT timediff('now', '2026-01-01')", "+0000-00-00 00:00:06.250"),
        ("CREATE TABLE t (n, created DEFAULT CURRENT_TIMESTAMP, changed)", ""),
        (
            "CREATE TRIGGER c AFTER UPDATE OF n ON t BEGIN UPDATE t SET changed = time('now'); END",
            "",
        ),
        ("INSERT INTO t (n) VALUES (1)", ""),
        ("UPDATE t SET n = 2 | SELECT created || ' ' || changed FROM t", "00:00:09 00:00:10"),
        ("SELECT time('12:00', 'localtime')", "time zone"),
        ("SELECT datetime('now', 'localtime')", "time zone"),
    ]);
}

/// The values must never change, because servers with different releases compute them.
#[test]
fn random_values_are_chacha20_of_the_seed_at_each_execution() {
    let responses = responses(&[
        "SELECT hex(randomblob(8))",
        "SELECT hex(randomblob(8))",
        "SELECT random() != random()",
        "CREATE TABLE t (token DEFAULT (randomblob(16)) UNIQUE, n CHECK (n))",
        "INSERT INTO t (n) VALUES (1), (1)",
        // The commands before a rejected one are executed again.
        "INSERT INTO t (n) VALUES (0)",
        "SELECT length(randomblob(-1)) || length(randomblob('3'))",
    ]);
    // The first test vector of RFC 8439, whose key is zero.
    assert_eq!(responses[0], r#"Text("76B8E0ADA0F13D90")"#);
    assert_ne!(responses[0], responses[1]);
    assert_eq!([&responses[2], &responses[4], &responses[6]], ["Integer(1)", "", r#"Text("13")"#]);
}

#[test]
fn current_time_is_refused_where_plain_sqlite_refuses_it() {
    const REFUSED: &str = "non-deterministic";
    check(&[
        ("CREATE TABLE c (due CHECK (due > date('now')))", ""),
        ("INSERT INTO c VALUES ('2030-01-01')", REFUSED),
        ("CREATE TABLE g (n, age AS (julianday() - n) STORED)", ""),
        ("INSERT INTO g VALUES (1)", REFUSED),
        ("CREATE TABLE t (day, at DEFAULT CURRENT_TIME) | CREATE INDEX i ON t (date(day))", ""),
        ("INSERT INTO t (day) VALUES (date('now'))", ""),
        ("INSERT INTO t (day) VALUES ('now')", REFUSED),
        ("CREATE INDEX recent ON t (at) WHERE day > date('now')", REFUSED),
        ("CREATE TABLE w (day PRIMARY KEY CHECK (date(day) NOT NULL)) WITHOUT ROWID", ""),
        ("INSERT INTO w VALUES ('now')", REFUSED),
        ("CREATE INDEX r ON t (random())", REFUSED),
        ("CREATE INDEX r ON t (at) WHERE at < CURRENT_TIME", REFUSED),
        ("CREATE TABLE p (born CHECK (born <= CURRENT_DATE)) | INSERT INTO p VALUES (1)", ""),
    ]);
}

#[test]
fn refusal_names_the_statement_and_the_reason() {
    check(&[
        ("COMMIT", "COMMIT or ROLLBACK is refused: each command is one transaction"),
        ("ATTACH ':memory:' AS other", "only one file is replicated"),
        ("CREATE TEMP TABLE t (n)", "a restarted server would lack it"),
        ("SELECT * FROM _kontiki", "the table _kontiki is refused"),
        ("SELECT sum(payload) FROM dbstat", "dbstat is refused"),
        ("SELECT total_changes()", "total_changes differs between servers"),
        ("PRAGMA optimize", "use ANALYZE"),
        ("PRAGMA secure_delete = on", "PRAGMA secure_delete is refused"),
        ("PRAGMA incremental_vacuum", "Database::vacuum"),
        ("VACUUM", "Database::vacuum"),
        ("-- the end", "only a comment"),
        ("PRAGMA application_id = 5 | PRAGMA foreign_keys = on | PRAGMA foreign_key_check", ""),
    ]);
}

#[test]
fn undone_statistics_do_not_change_a_query_plan() {
    let fill = format!("{} INSERT INTO jobs SELECT i, 1, i, i, -i, NULL FROM s", series(200));
    let take = "UPDATE jobs SET worker = 'w' WHERE id =
        (SELECT id FROM jobs WHERE queue = 1 AND state = 1 LIMIT 1) RETURNING id";
    let responses = responses(&[
        "CREATE TABLE jobs (id INTEGER PRIMARY KEY, queue, state, due, size, worker)",
        "CREATE INDEX by_queue ON jobs (queue, due) | CREATE INDEX by_state ON jobs (state, size)",
        &format!("{fill} | ANALYZE"),
        "UPDATE jobs SET state = 1, queue = CASE WHEN id < 3 THEN 1 ELSE id END",
        take,
        "ANALYZE | INSERT INTO jobs (id) VALUES (1)",
        take,
        "ANALYZE",
        take,
    ]);
    assert_eq!(responses[4], responses[6]);
    assert_ne!(responses[4], responses[8], "the statistics matter for this query");
}

/// A vacuum may fail on one server.
#[test]
fn vacuum_changes_nothing_that_a_command_can_see() {
    let file = "CREATE TABLE gone (id INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE gone;
        CREATE TABLE t (a); CREATE VIEW v AS SELECT 1; CREATE INDEX i ON t (a); CREATE TABLE u (a);
        INSERT INTO u (rowid) VALUES (7)";
    let select = "SELECT group_concat(rowid || name) || (SELECT rowid FROM u) FROM sqlite_schema";
    let responses = responses_to(file, &[command(0, select), vacuum(), command(0, select)]);
    assert_eq!([&responses[1], &responses[2]], ["", &responses[0]]);
}

#[test]
fn cached_statement_sees_a_new_column() {
    let select = "columns SELECT * FROM t";
    let sql = ["CREATE TABLE t (a)", select, "ALTER TABLE t ADD COLUMN b", select];
    assert_eq!(responses(&sql), ["", "1", "", "2"]);
    let both = format!("{} | {select}", sql[2]);
    assert_eq!(responses(&[sql[0], select, &both]), ["", "1", "2"]);
}

#[test]
fn savepoint_ends_with_its_command() {
    check(&[
        ("CREATE TABLE t (n)", ""),
        ("SAVEPOINT a | INSERT INTO t VALUES (1) | ROLLBACK TO a | INSERT INTO t VALUES (2)", ""),
        ("ROLLBACK TO a", "no such savepoint"),
        ("SELECT sum(n) FROM t", "Integer(2)"),
    ]);
}

#[test]
fn undone_configuration_of_a_full_text_index_has_no_effect() {
    let best = "SELECT rowid FROM f ('x') ORDER BY rank LIMIT 1";
    let weights = "INSERT INTO f (f, rank) VALUES ('rank', 'bm25(0.1, 10)')";
    check(&[
        ("CREATE VIRTUAL TABLE f USING fts5 (a, b)", ""),
        ("INSERT INTO f VALUES ('x x x', 'y'), ('y', 'x x')", ""),
        (best, "Integer(1)"),
        (&format!("{weights} | SELECT missing"), "no such column"),
        (best, "Integer(1)"),
        (weights, ""),
        (best, "Integer(2)"),
    ]);
}

#[test]
fn table_of_the_application_may_look_like_one_of_a_module() {
    check(&[
        ("CREATE TABLE docs_content (id INTEGER PRIMARY KEY, body) WITHOUT ROWID", ""),
        ("CREATE VIRTUAL TABLE docs USING fts5 (body, content=docs_content, content_rowid=id)", ""),
        ("INSERT INTO docs_content VALUES (1, 'tea')", ""),
        (
            "INSERT INTO docs (docs) VALUES ('rebuild') | SELECT rowid FROM docs ('tea')",
            "Integer(1)",
        ),
    ]);
}

#[test]
fn schema_may_have_text_that_is_no_utf_8() {
    let file = "CREATE TABLE t (a DEFAULT 'ö'); CREATE TABLE u (ö PRIMARY KEY) WITHOUT ROWID;
        PRAGMA writable_schema = on; UPDATE sqlite_schema SET sql = replace(sql, 'ö', x'f6')";
    let envelopes = [command(0, "INSERT INTO t DEFAULT VALUES"), migration(1, "DROP TABLE t")];
    assert_eq!(Replica::with_file(file).apply(&envelopes), ["", ""]);
}

/// With a scan for each changed row, this would take hours.
#[test]
fn changed_rows_are_found_by_the_collation_of_their_key() {
    let create = "CREATE TABLE t (k, PRIMARY KEY (k COLLATE nocase)) WITHOUT ROWID";
    let fill = format!("{} INSERT INTO t SELECT 'k' || i FROM s", series(100_000));
    assert_eq!(Replica::new().apply(&[command(0, create), command(0, &fill)]), ["", ""]);
}

#[test]
fn settings_end_with_their_command() {
    check(&[
        ("CREATE TABLE users (id INTEGER PRIMARY KEY) | INSERT INTO users VALUES (1), (2)", ""),
        ("CREATE TABLE orders (user REFERENCES users ON DELETE CASCADE)", ""),
        ("INSERT INTO orders VALUES (1), (2)", ""),
        ("keys off | DROP TABLE misspelled", "no such table"),
        ("DELETE FROM users WHERE id = 1 | SELECT count(*) FROM orders", "Integer(1)"),
        ("keys off | unhook", ""),
        ("PRAGMA foreign_keys", "Integer(1)"),
        ("INSERT INTO users VALUES (9223372036854775807)", "largest rowid"),
        ("PRAGMA defer_foreign_keys = on | PRAGMA recursive_triggers = on", ""),
        ("INSERT INTO orders VALUES (3) | INSERT INTO users VALUES (3)", "FOREIGN KEY"),
        ("PRAGMA recursive_triggers", "Integer(0)"),
    ]);
}

#[test]
fn inner_tables_of_a_full_text_index_cannot_be_changed() {
    check(&[
        ("CREATE VIRTUAL TABLE search USING fts5 (body) | INSERT INTO search VALUES ('tea')", ""),
        ("DELETE FROM search_config", "may not be modified"),
        ("SELECT count(*) FROM search ('tea')", "Integer(1)"),
    ]);
}

#[test]
fn table_with_the_largest_rowid_gets_no_random_ones() {
    let file = "CREATE TABLE t (n); INSERT INTO t (rowid) VALUES (9223372036854775807)";
    let insert = "INSERT INTO t VALUES (1) RETURNING rowid";
    let sql = [insert, "UPDATE t SET rowid = 7", insert].map(|sql| command(0, sql));
    let responses = responses_to(file, &sql);
    assert!(responses[0].contains("largest rowid"), "{responses:?}");
    assert_eq!(responses[2], "Integer(8)");
}

const SHOP: &str = "CREATE TABLE users (id INTEGER PRIMARY KEY, name);
    CREATE TABLE orders (user REFERENCES users ON DELETE CASCADE);
    INSERT INTO users VALUES (1, 'a'), (2, 'b'); INSERT INTO orders VALUES (1), (1), (2)";
const REBUILD: &str = "CREATE TABLE next (id INTEGER PRIMARY KEY, name NOT NULL);
    INSERT INTO next SELECT * FROM users; DROP TABLE users; ALTER TABLE next RENAME TO users";

#[test]
fn migration_rebuilds_a_table_once_and_keeps_its_children() {
    let script = format!(
        "PRAGMA journal_mode = wal; PRAGMA foreign_keys = off; BEGIN; {REBUILD};
         INSERT INTO orders VALUES (2); PRAGMA foreign_key_check; COMMIT;
         PRAGMA foreign_keys = on; -- the end"
    );
    let count = command(0, "SELECT count(*) FROM orders");
    let envelopes = [
        migration(2, "DROP TABLE orders"),
        migration(1, &script),
        migration(1, &script),
        count,
        migration(2, "DELETE FROM users"),
        command(0, "PRAGMA user_version"),
        command(0, "DELETE FROM users WHERE id = 1 | SELECT count(*) FROM orders"),
    ];
    let mut responses = responses_to(SHOP, &envelopes);
    assert!(responses.remove(4).contains("a row of orders has none in users"));
    assert_eq!(responses, ["", "", "", "Integer(4)", "Integer(1)", "Integer(2)"]);
}

#[test]
fn migration_may_use_temporary_tables_and_keep_old_violations() {
    let file = format!(
        "PRAGMA foreign_keys = off; {SHOP}; INSERT INTO orders VALUES (9);
         CREATE TABLE posts (author REFERENCES users (name))"
    );
    let script = "PRAGMA encoding = 'UTF-8'; CREATE TEMP TABLE old AS SELECT * FROM users;
        DROP TABLE users; CREATE TABLE users (id INTEGER PRIMARY KEY, name);
        INSERT INTO users SELECT * FROM old";
    let envelopes = [
        migration(1, script),
        command(0, "SELECT * FROM old"),
        migration(2, "INSERT INTO orders VALUES (9)"),
    ];
    let responses = responses_to(&file, &envelopes);
    assert_eq!(responses[0], "");
    assert!(responses[1].contains("no such table") && responses[2].contains("FOREIGN KEY"));
}

#[test]
fn command_can_switch_foreign_keys_off_but_must_not_violate_them() {
    let rebuild = format!("PRAGMA foreign_keys = off | {}", REBUILD.replace(';', " | "));
    let sql =
        [&rebuild, "PRAGMA foreign_keys = 0 | DELETE FROM users", "SELECT count(*) FROM orders"];
    let responses = responses_to(SHOP, &sql.map(|sql| command(0, sql)));
    assert!(responses[1].contains("FOREIGN KEY"), "{responses:?}");
    assert_eq!([&responses[0], &responses[2]], ["", "Integer(3)"]);
}

#[test]
fn running_hash_covers_acceptance_and_changed_rows_but_no_texts() {
    let hash = |file: &str, sql: &str| {
        let mut replica = Replica::with_file(file);
        replica.apply(&[command(0, sql)]);
        replica.state().0
    };
    for options in ["", "WITHOUT ROWID"] {
        let file = |n| {
            format!("CREATE TABLE t (k PRIMARY KEY, n) {options}; INSERT INTO t VALUES ('k', {n})")
        };
        let update = "UPDATE t SET n = n + 1";
        assert_eq!(hash(&file(1), update), hash(&file(1), update));
        assert_ne!(hash(&file(1), update), hash(&file(2), update));
    }
    let search = "CREATE VIRTUAL TABLE posts USING fts5 (body); CREATE TABLE posts_stat (n)";
    let [one, two] = [1, 2].map(|n| hash(search, &format!("INSERT INTO posts_stat VALUES ({n})")));
    assert_ne!(one, two);
    assert_ne!(hash("", "SELECT 1"), hash("", "SELECT missing"));
    assert_eq!(hash("", "SELECT absent"), hash("", "SELECT missing"));
    assert_ne!(hash("", "CREATE TABLE a (n)"), hash("", "CREATE TABLE b (n)"));
}
