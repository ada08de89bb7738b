//! A migration treats foreign keys as plain SQLite does, except that a rebuild deletes nothing.

use kontiki_sqlite::Connection;

use crate::plain::{self, Dump};
use crate::replica::{Replica, attempt, in_version_11, without_foreign_keys};
use crate::run;
use crate::servers::Servers;

const ON: &str = "PRAGMA foreign_keys = ON";
const OFF: &str = "PRAGMA foreign_keys = OFF";
/// The admin gets the rowid of the guest, so no violation remains without a cascade.
const REPLACE_GUEST: &str =
    "DELETE FROM users WHERE name = 'guest'; INSERT INTO users (name) VALUES ('admin')";
const COLUMNS: &str = "(id INTEGER PRIMARY KEY, name)";
const ACTIONS: [&str; 5] = ["CASCADE", "SET NULL", "SET DEFAULT", "RESTRICT", "NO ACTION"];

fn schema(action: &str) -> String {
    format!(
        "CREATE TABLE users {COLUMNS};
         CREATE TABLE tokens (
             user DEFAULT 1 REFERENCES users ON DELETE {action} ON UPDATE {action},
             token PRIMARY KEY
         ) WITHOUT ROWID;
         CREATE TABLE uses (token REFERENCES tokens ON DELETE CASCADE);
         INSERT INTO users (name) VALUES ('member'), ('guest');
         INSERT INTO tokens VALUES (2, 'of the guest');
         INSERT INTO uses VALUES ('of the guest')"
    )
}

/// Returns the content after a script in plain SQLite, or `None` if the script fails.
fn in_plain_sqlite(schema: &str, script: &str, has_foreign_keys: bool) -> Option<Dump> {
    let db = Connection::open_in_memory().unwrap();
    db.execute_batch(schema).unwrap();
    db.pragma_update(None, "foreign_keys", has_foreign_keys).unwrap();
    db.execute_batch(script).ok()?;
    Some(plain::dump(&db))
}

/// Returns the content after a migration, or `None` if it has failed and changed nothing.
fn in_migration(schema: &str, script: &str, has_foreign_keys: bool) -> Option<Dump> {
    let mut envelope = in_version_11(attempt(1, 0, script));
    if !has_foreign_keys {
        envelope = without_foreign_keys(envelope);
    }

    let mut replica = Replica::with_file(schema);
    let (_, before) = replica.state();
    let response = replica.apply(&[envelope]).remove(0);
    let (_, after) = replica.state();
    if response.is_empty() {
        return Some(after);
    }
    assert!(response.contains("FOREIGN KEY"), "{script}: {response}");
    assert_eq!(after, before, "{script}");
    None
}

fn assert_as_in_plain_sqlite(schema: &str, script: &str) {
    for has_foreign_keys in [true, false] {
        assert_eq!(
            in_migration(schema, script, has_foreign_keys),
            in_plain_sqlite(schema, script, has_foreign_keys),
            "{schema}\n{script}\nforeign keys at first: {has_foreign_keys}"
        );
    }
}

#[test]
fn each_action_has_the_result_of_plain_sqlite() {
    let changes = [
        REPLACE_GUEST,
        "UPDATE users SET id = 3 WHERE id = 2; INSERT INTO users VALUES (2, 'admin')",
        "REPLACE INTO users VALUES (2, 'admin')",
        "INSERT INTO tokens VALUES (3, 'early'); INSERT INTO users VALUES (3, 'late')",
        &format!(
            "DROP TABLE users; CREATE TABLE users {COLUMNS}; INSERT INTO users VALUES (2, 'admin')"
        ),
        "DROP TABLE tokens; DROP TABLE users; DROP TABLE uses",
    ];
    for action in ACTIONS {
        for change in changes {
            assert_as_in_plain_sqlite(&schema(action), change);
        }
    }
}

#[test]
fn pragma_has_the_effect_of_plain_sqlite_in_each_place_and_spelling() {
    let beginnings = [
        ON,
        OFF,
        &format!("{ON}; UPDATE users SET name = name; {OFF}"),
        &format!("{OFF}; BEGIN; UPDATE users SET name = name; COMMIT; {ON}"),
        &format!("{ON}; PRAGMA foreign_keys"),
        &format!("{OFF}; PRAGMA foreign_keys"),
        &format!("SELECT '; {OFF};' /* ; {OFF}; */"),
        "\u{feff}pragma main.\"FOREIGN_KEYS\"('yes')",
        "PRAGMA temp.foreign_keys = 0x1",
        "PRAGMA foreign_keys = -1",
        "PRAGMA foreign_keys = 1.0",
        "PRAGMA foreign_keys = ''",
    ];
    for beginning in beginnings {
        assert_as_in_plain_sqlite(&schema("CASCADE"), &format!("{beginning}; {REPLACE_GUEST}"));
    }
    for end in [ON, OFF] {
        assert_as_in_plain_sqlite(&schema("CASCADE"), &format!("{REPLACE_GUEST}; {end}"));
    }
}

#[test]
fn pragma_takes_effect_inside_the_transaction_of_a_script() {
    let schema = schema("CASCADE");
    for (pragma, is_on) in [(ON, true), (OFF, false)] {
        let script = format!("BEGIN; {pragma}; {REPLACE_GUEST}; COMMIT");
        let expected = in_plain_sqlite(&schema, REPLACE_GUEST, is_on);
        assert_eq!(in_migration(&schema, &script, !is_on), expected, "{script}");
    }
}

#[test]
fn rebuild_keeps_the_dependent_rows_and_later_statements_cascade() {
    let rebuilds = [
        format!(
            "CREATE TABLE new {COLUMNS}; INSERT INTO new SELECT * FROM users;
             DROP TABLE users; ALTER TABLE new RENAME TO users"
        ),
        format!(
            "CREATE TEMP TABLE saved AS SELECT * FROM [Users]; DROP TABLE IF EXISTS main.\"USERS\";
             CREATE TABLE users {COLUMNS}; INSERT INTO users SELECT * FROM saved"
        ),
        format!(
            "CREATE VIEW v AS SELECT * FROM users; CREATE TABLE saved AS SELECT * FROM v;
             DROP TABLE users; CREATE TABLE users {COLUMNS};
             WITH old AS (SELECT * FROM saved) INSERT INTO users SELECT * FROM old"
        ),
        format!(
            "CREATE TABLE new {COLUMNS}; INSERT INTO new VALUES (1, 'member'), (2, 'guest');
             DROP TABLE users; ALTER TABLE new RENAME TO `users`"
        ),
        format!(
            "PRAGMA legacy_alter_table = ON; ALTER TABLE users RENAME TO \"the \"\"old\"\" one\";
             CREATE TABLE users {COLUMNS}; INSERT INTO users SELECT * FROM \"the \"\"old\"\" one\";
             DROP TABLE \"the \"\"old\"\" one\""
        ),
    ];
    for action in ACTIONS {
        let schema = schema(action);
        for rebuild in &rebuilds {
            for rest in ["", REPLACE_GUEST] {
                let expected = in_plain_sqlite(&schema, &format!("{rebuild}; {ON}; {rest}"), false);
                let script = format!("{rebuild}; {rest}");
                assert_eq!(in_migration(&schema, &script, true), expected, "{action}: {script}");
            }
        }
    }
}

/// The references follow the renamed table, so plain SQLite would delete all tokens.
#[test]
fn rebuild_that_renames_the_original_fails_instead_of_deleting() {
    let script = format!(
        "CREATE TABLE new {COLUMNS}; INSERT INTO new SELECT * FROM users;
         ALTER TABLE users RENAME TO old; ALTER TABLE new RENAME TO users; DROP TABLE old"
    );
    assert_eq!(in_migration(&schema("CASCADE"), &script, true), None);
}

#[test]
fn violation_at_the_end_fails_the_migration() {
    let deferred = schema("NO ACTION")
        .replace("UPDATE NO ACTION", "UPDATE NO ACTION DEFERRABLE INITIALLY DEFERRED");
    assert_as_in_plain_sqlite(&deferred, &format!("{ON}; DELETE FROM users"));
    assert_as_in_plain_sqlite(&deferred, &format!("{ON}; BEGIN; {REPLACE_GUEST}; COMMIT"));

    let script = format!("{OFF}; DELETE FROM users");
    assert_eq!(in_migration(&schema("CASCADE"), &script, true), None);
}

#[test]
fn envelope_of_version_9_keeps_its_result() {
    for action in ACTIONS {
        let schema = schema(action);
        let mut replica = Replica::with_file(&schema);
        assert_eq!(replica.apply(&[attempt(1, 0, &format!("{ON}; {REPLACE_GUEST}"))]), [""]);

        let (_, content) = replica.state();
        assert_eq!(Some(content), in_plain_sqlite(&schema, REPLACE_GUEST, false), "{action}");
    }
}

#[test]
fn migration_gets_the_rules_of_the_active_version() {
    run(async |runtime| {
        let scripts = [schema("CASCADE"), format!("{ON}; {REPLACE_GUEST}")];
        for (version, tokens) in [(9, 1), (11, 0)] {
            let mut servers = Servers::new(runtime, 1);
            let builder = servers.builder(0, |options| options.migrations(&scripts)).unwrap();
            servers.launch(0, builder.configure(|config| config.kontiki_version = version)).await;

            servers.reach_schema(2).await;
            assert_eq!(servers.number(0, "SELECT count(*) FROM tokens").await, tokens);
            servers.stop_all().await;
        }
    });
}
