//! Generated schemas and statements, on replicas that restart, receive the state and batch their
//! commands differently, and on plain SQLite. `SQLITE_FIRST_SEED` and `SQLITE_SEEDS` select seeds.

use fastrand::Rng;
use kontiki::{Bytes, LogId};
use kontiki_sqlite::Connection;

use crate::plain;
use crate::replica::{Replica, command, in_version_8, vacuum};

#[test]
fn replicas_stay_equal_to_each_other_and_to_plain_sqlite() {
    let mut accepted = 0;
    for seed in seeds(30) {
        let mut rng = Rng::with_seed(seed);
        // Plain SQLite has another clock and other random numbers.
        let is_repeatable = seed % 3 != 0;
        let mut generator = Generator { rng: rng.fork(), is_repeatable };
        let sql: Vec<String> = (0..COMMANDS).map(|number| generator.command(number)).collect();
        let log: Vec<Bytes> = (0..)
            .zip(&sql)
            .map(|(number, sql)| if sql.is_empty() { vacuum() } else { command(number, sql) })
            .map(|envelope| if seed % 2 == 0 { in_version_8(envelope) } else { envelope })
            .collect();
        let (responses, replicas) = replicate(&mut rng, &log, &format!("seed {seed}: {sql:#?}"));
        for replica in &replicas[1..] {
            assert_eq!(replica.state(), replicas[0].state(), "seed {seed}: {sql:#?}");
        }
        if is_repeatable {
            assert_eq!(replicas[0].state().1, on_plain_sqlite(seed, &sql, &responses), "{seed}");
        }
        accepted += responses.iter().filter(|it| !it.starts_with("error")).count() as u64;
    }
    let percent = 100 * accepted / (seeds(30).count() as u64 * COMMANDS);
    assert!((40..90).contains(&percent), "{percent} % of the commands were accepted");
}

pub(crate) fn seeds(default_count: u64) -> std::ops::Range<u64> {
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let first = number("SQLITE_FIRST_SEED", 0);
    first..first + number("SQLITE_SEEDS", default_count)
}

/// Returns the responses, which must be the same on each replica that computes them.
fn replicate(rng: &mut Rng, log: &[Bytes], context: &str) -> (Vec<String>, Vec<Replica>) {
    let mut replicas: Vec<_> = (0..3).map(|_| (Replica::new(), 0)).collect();
    let mut responses = Vec::new();
    while replicas.iter().any(|(_, next)| *next < log.len()) {
        let (mut replica, mut next) = replicas.swap_remove(rng.usize(..3));
        match rng.u8(..12) {
            0 => replica = replica.restart(),
            1 if replicas[0].1 > next => {
                replica.receive_from(&mut replicas[0].0);
                next = replicas[0].1;
            }
            _ => {
                let most = if rng.bool() { 2 } else { 20 };
                let end = log.len().min(next + rng.usize(1..most));
                for response in replica.apply(&log[next..end]) {
                    responses.extend((next == responses.len()).then(|| response.clone()));
                    assert_eq!(response, responses[next], "command {next} of {context}");
                    next += 1;
                }
            }
        }
        replicas.push((replica, next));
    }
    (responses, replicas.into_iter().map(|(replica, _)| replica).collect())
}

/// Executes each command on a new connection, in a transaction of its own.
fn on_plain_sqlite(seed: u64, commands: &[String], responses: &[String]) -> plain::Dump {
    let directory = tempfile::tempdir_in(crate::memory_if_available()).unwrap();
    let open = || Connection::open(directory.path().join("plain.db")).unwrap();
    for (at, sql) in commands.iter().enumerate().filter(|(_, sql)| !sql.is_empty()) {
        let mut db = open();
        db.pragma_update(None, "foreign_keys", true).unwrap();
        let transaction = db.transaction().unwrap();
        let response = crate::execute(&transaction, LogId::default(), sql.as_bytes());
        // Plain SQLite lets `REPLACE` violate a cyclic foreign key of a table without a rowid. A
        // replica rightly rejects that, because it has triggers on such tables.
        if response.is_ok()
            && responses[at].contains("FOREIGN KEY")
            && transaction.prepare("PRAGMA foreign_key_check").unwrap().exists([]).unwrap()
        {
            continue;
        }
        let response = response.and_then(|bytes| Ok(transaction.commit().map(|()| bytes)?));
        let (response, expected) =
            (response.map(|it| String::from_utf8(it).unwrap()), &responses[at]);
        let is_equal =
            response.as_ref().map_or_else(|_| expected.starts_with("error"), |it| it == expected);
        assert!(is_equal, "seed {seed}: {response:?} is not {expected}: {:#?}", &commands[..=at]);
    }
    plain::dump(&open())
}

/// All tables have the columns `k`, `a` and `b`, so that most statements fit most tables.
pub(crate) struct Generator {
    pub(crate) rng: Rng,
    pub(crate) is_repeatable: bool,
}

impl Generator {
    /// An empty command is a vacuum.
    pub(crate) fn command(&mut self, number: u64) -> String {
        match number {
            0..TABLES => self.create(&format!("t{number}")),
            TABLES => "CREATE VIRTUAL TABLE search USING fts5 (body)".to_owned(),
            _ if self.rng.u8(..60) == 0 => String::new(),
            _ => {
                let count = [1, 1, 1, 2, 3][self.rng.usize(..5)];
                (0..count).map(|_| self.statement()).collect::<Vec<_>>().join(" | ")
            }
        }
    }

    fn statement(&mut self) -> String {
        let (table, other, k) = (self.table(), self.table(), self.rng.u8(..30));
        let (a, b) = (self.value(), self.value());
        let conflict = self.pick(&["", "", "OR IGNORE", "OR REPLACE", "OR FAIL", "OR ROLLBACK"]);
        let into = format!("INTO {table} (k, a, b)");
        match self.rng.u8(..32) {
            0..8 => format!("INSERT {conflict} {into} VALUES ({k}, {a}, {b}), ({k} + 9, {b}, {a})"),
            8 => format!("INSERT {into} VALUES ({k}, {a}, 1) ON CONFLICT DO UPDATE SET b = {b}"),
            9 => format!("INSERT {conflict} {into} SELECT k + {k}, b, a FROM {other} LIMIT 9"),
            10 => format!("INSERT INTO {table} (a) VALUES ({a}) RETURNING k"),
            11..14 => format!("UPDATE {conflict} {table} SET a = {a} WHERE k % 5 = {k} % 5"),
            14 => format!("UPDATE {conflict} {table} SET k = k + 1 WHERE k > {k}"),
            // The row depends on the query plan.
            15 | 16 => format!(
                "UPDATE {table} SET b = {b} WHERE k =
                 (SELECT k FROM {table} WHERE a > 0 AND b > 0 LIMIT 1) RETURNING k"
            ),
            17 | 18 => format!("DELETE FROM {table} WHERE k % 7 = {k} % 7 | SELECT changes()"),
            19 => format!("DELETE FROM {table} | SELECT changes()"),
            20 => format!("INSERT INTO search SELECT 'tea ' || a || ' ' || b FROM {table}"),
            21 => format!("DELETE FROM search WHERE rowid % 4 = {k} % 4"),
            22 => "SELECT group_concat(rowid) FROM search ('tea')".to_owned(),
            23 if self.rng.bool() => self.pick(&["SAVEPOINT a", "ROLLBACK TO a"]).to_owned(),
            23 => format!("columns SELECT * FROM {table}"),
            24 => format!("SELECT group_concat(k) FROM {table} WHERE a > 1 AND b > 1"),
            25 => self.pick(&["ANALYZE", "REINDEX", "PRAGMA defer_foreign_keys = on"]).to_owned(),
            _ => self.schema_change(&table, &other),
        }
    }

    fn schema_change(&mut self, table: &str, other: &str) -> String {
        let (name, value) = (self.rng.u8(..4), self.value());
        let unique = self.pick(&["", "", "", "UNIQUE"]);
        let columns = self.pick(&["a", "b", "a, b", "b DESC", "length(a)", "date(b)"]);
        let event = self.pick(&["AFTER INSERT", "AFTER UPDATE OF a", "AFTER DELETE"]);
        let trigger = format!("CREATE TRIGGER r{name}_{table} {event} ON {table} BEGIN");
        match self.rng.u8(..12) {
            0..3 => format!("CREATE {unique} INDEX i{name}_{table} ON {table} ({columns})"),
            3 => format!("DROP INDEX IF EXISTS i{name}_{table}"),
            4 | 5 => format!("{trigger} UPDATE {other} SET b = {value} WHERE k % 4 = 0; END"),
            6 => format!("{trigger} SELECT RAISE(ROLLBACK, 'no') FROM {other} WHERE k = 7; END"),
            7 => format!("DROP TRIGGER IF EXISTS r{name}_{table}"),
            8 => format!("ALTER TABLE {table} ADD COLUMN c{name} DEFAULT {name}"),
            9 => format!("ALTER TABLE {table} DROP COLUMN c{name}"),
            10 => format!("ALTER TABLE {table} RENAME TO old | ALTER TABLE old RENAME TO {table}"),
            _ => format!("DROP TABLE {table} | {}", self.create(table)),
        }
    }

    fn create(&mut self, name: &str) -> String {
        let (key, options) = [
            ("INTEGER PRIMARY KEY", ""),
            ("INTEGER PRIMARY KEY AUTOINCREMENT", ""),
            ("PRIMARY KEY", "WITHOUT ROWID"),
            ("PRIMARY KEY ON CONFLICT REPLACE", ""),
        ][self.rng.usize(..4)];
        let a = self.pick(&["", "", "TEXT COLLATE nocase", "CHECK (a != 3)", "NOT NULL"]);
        let action = self.pick(&["CASCADE", "SET NULL", "NO ACTION DEFERRABLE INITIALLY DEFERRED"]);
        let b = match self.rng.u8(..4) {
            0 => format!("REFERENCES {} ON DELETE {action}", self.table()),
            _ => format!("DEFAULT ({})", self.value()),
        };
        let more = self.pick(&["", "", ", g AS (a || b)", ", g AS (length(a)) STORED"]);
        format!("CREATE TABLE {name} (k {key}, a {a}, b {b} {more}) {options}")
    }

    fn value(&mut self) -> String {
        match self.rng.u8(..10) {
            0 | 1 if !self.is_repeatable => self
                .pick(&["random() % 9", "hex(randomblob(3))", "CURRENT_TIMESTAMP", "unixepoch()"])
                .to_owned(),
            2 => self.pick(&["NULL", "1.5", "'Tea'", "'2020-02-28'", "x'00ff'"]).to_owned(),
            3 => "printf('%.3000c', 'x')".to_owned(),
            _ => self.rng.u8(..30).to_string(),
        }
    }

    fn table(&mut self) -> String {
        format!("t{}", self.rng.u64(..TABLES))
    }

    fn pick(&mut self, choices: &[&'static str]) -> &'static str {
        choices[self.rng.usize(..choices.len())]
    }
}

const COMMANDS: u64 = 150;
pub(crate) const TABLES: u64 = 3;
