//! Tests of the state machine alone, and in clusters.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]
// Some helpers have users only in the second tier.
#![cfg_attr(not(feature = "slow-tests"), allow(dead_code, unused_imports))]

use std::path::{Path, PathBuf};

use kontiki::blocking::block_on;
use kontiki::runtime::Smol;
use kontiki::{Bytes, Command, LogId, StateMachine};
use kontiki_conformance::TestRuntime;
use kontiki_sqlite::{Database, Error, Transaction};
use rusqlite::config::DbConfig;

mod accessors;
mod cluster;
mod commands;
mod conformance;
mod copies;
mod corrections;
mod disks;
mod divergence;
mod envelopes;
mod errors;
mod files;
mod foreign_keys;
#[cfg(feature = "slow-tests")]
mod full_disks;
mod functions;
#[cfg(feature = "slow-tests")]
mod kill_options;
#[cfg(target_os = "linux")]
#[cfg(feature = "slow-tests")]
mod layers;
mod migrations;
mod needs;
mod neighbours;
mod plain;
#[cfg(target_os = "linux")]
#[cfg(feature = "slow-tests")]
mod power;
#[cfg(feature = "slow-tests")]
mod property;
mod released;
mod replica;
#[cfg(feature = "slow-tests")]
mod rollouts;
mod scripts;
mod servers;
mod typed;
mod values;

/// Runs a test with nodes.
fn run(test: impl AsyncFnOnce(&TestRuntime)) {
    let runtime = TestRuntime::new(Smol::new());
    smol::block_on(runtime.run(test(&runtime)));
}

/// Opens a database whose commands are SQL. The response is the first value of the last statement.
fn open(directory: &Path) -> Database {
    Database::open(directory.join("state.db"), execute).unwrap()
}

/// Statements are separated by ` | `. Some words stand for what an application can do with
/// rusqlite.
fn execute(db: &Transaction<'_>, _: LogId, sql: &[u8]) -> Result<Vec<u8>, Error> {
    let mut response = String::new();
    for statement in str::from_utf8(sql).map_err(Error::rejected)?.split(" | ") {
        match statement.split_once(' ').unwrap_or((statement, "")) {
            ("columns", sql) => response = db.prepare_cached(sql)?.column_count().to_string(),
            ("ignore", sql) => drop(db.execute(sql, [])),
            ("interrupt", _) => _ = &db.progress_handler(1_000, Some(|| true)),
            ("unhook", _) => _ = &db.update_hook(None::<fn(_, &str, &str, _)>),
            ("keys", "off") => {
                _ = db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false)?
            }
            _ => {
                let mut statement = db.prepare_cached(statement)?;
                let mut rows = statement.query([])?;
                if let Some(row) = rows.next()? {
                    response = plain::show(row.get_ref(0)?);
                }
                while rows.next()?.is_some() {}
            }
        }
    }
    Ok(response.into())
}

/// Applies commands without envelopes in one call, after the last applied one.
fn apply(machine: &mut dyn StateMachine, sql: &[&str]) -> Vec<String> {
    try_apply(machine, sql).unwrap().into_iter().map(text).collect()
}

/// A rejection begins with `error`.
fn text(response: Bytes) -> String {
    match kontiki_sqlite::response(response) {
        Ok(bytes) => String::from_utf8(bytes.into()).unwrap(),
        Err(error) => format!("error: {error}"),
    }
}

/// For tests that a real disk would only make slow.
fn memory_if_available() -> PathBuf {
    let is_writable = tempfile::tempdir_in("/dev/shm").is_ok();
    if is_writable { "/dev/shm".into() } else { std::env::temp_dir() }
}

fn try_apply(machine: &mut dyn StateMachine, sql: &[&str]) -> kontiki::BoxResult<Vec<Bytes>> {
    let positions =
        (block_on(machine.applied())?.index + 1..).map(|index| LogId { term: 1, index });
    let command =
        |(log_id, sql): (LogId, &&str)| Command { log_id, data: (*sql).to_owned().into() };
    block_on(machine.apply(positions.zip(sql).map(command).collect()))
}

fn number(database: &Database, sql: &str) -> u64 {
    database.read(|db| db.query_row(sql, [], |row| row.get(0).map(i64::cast_unsigned))).unwrap()
}

/// Returns a command whose response depends on all earlier ones. Some are rejected.
fn command(number: u64) -> Bytes {
    let create = "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, n CHECK (n % 17), pad)";
    let insert = format!("INSERT INTO t VALUES (NULL, {number}, zeroblob(500))");
    format!("{create} | {insert} | SELECT sum(id * n) FROM t").into()
}

/// Each response of [`command`] sums all rows. This many commands include a rejected one.
const COMPARED_COMMANDS: u64 = 20;
