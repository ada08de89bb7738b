//! Keeps the writer's connection equal to one that was just opened.
//!
//! A connection remembers the schema, statistics, prepared statements and settings. A rollback does
//! not undo all of that, but a restart does. If a later command depended on it, a server that has
//! restarted or has batched its commands differently would get another result.

use std::sync::Arc;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, Result, ffi};

use super::changes::install_change_triggers;
use super::rules::PER_COMMAND_PRAGMAS;
use super::sandbox::Sandbox;
use crate::error::{has_code, is_deterministic};
use crate::schema::{Schema, text};

/// The values of the settings that a command can change, as they were after `on_connect`.
pub(super) struct ConnectionSettings {
    flags: Vec<(DbConfig, bool)>,
    pragmas: Vec<(&'static str, bool)>,
}

/// What the writer has read from the schema at the last reset of its connection.
pub(super) struct SchemaCache {
    /// Whether the connection was set up for commands with an envelope.
    pub(super) has_envelopes: bool,
    /// `PRAGMA schema_version`, which each change of the schema increases.
    pub(super) schema_cookie: i64,
    /// The tables to hash. Empty for commands without an envelope, which are not hashed.
    pub(super) schema: Schema,
    /// A table may have a deferred foreign key.
    pub(super) has_deferred_keys: bool,
    /// Whether `sqlite_stat4` exists. Query plans then depend on the constants in a statement.
    pub(super) has_stat4: bool,
    /// The tables that contained the rowid `i64::MAX` at the reset. The list cannot grow, because a
    /// command that writes this rowid is rejected.
    max_rowid_tables: Vec<String>,
}

impl ConnectionSettings {
    pub(super) fn read(connection: &Connection) -> Result<Self> {
        // An older SQLite lacks some flags.
        let flags =
            FLAGS.into_iter().filter_map(|flag| Some((flag, connection.db_config(flag).ok()?)));
        let pragma =
            |name| Ok((name, connection.pragma_query_value(None, name, |row| row.get(0))?));
        let pragmas = PER_COMMAND_PRAGMAS.into_iter().map(pragma).collect::<Result<_>>()?;
        Ok(Self { flags: flags.collect(), pragmas })
    }

    /// Sets the flags for the next command. Unchanged flags keep the prepared statements valid.
    ///
    /// `is_defensive` forbids direct writes to shadow tables. Their virtual table would notice such
    /// a write only after a restart, so servers that restart at different times would diverge.
    pub(super) fn set_flags(
        &self,
        connection: &Connection,
        is_defensive: bool,
        has_foreign_keys: bool,
    ) -> Result<()> {
        for &(flag, initial) in &self.flags {
            let value = match flag {
                DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY => has_foreign_keys,
                DbConfig::SQLITE_DBCONFIG_DEFENSIVE => initial || is_defensive,
                _ => initial,
            };
            connection.set_db_config(flag, value)?;
        }
        Ok(())
    }

    /// Resets the hooks, settings and caches of the connection, so that commands get the same
    /// results as on a server that has just restarted. No transaction may be open.
    ///
    /// `has_envelopes` is `false` for commands in the legacy format. Their changes are not hashed,
    /// so they need no description of the tables.
    pub(super) fn reset_connection(
        &self,
        connection: &Connection,
        sandbox: &Arc<Sandbox>,
        has_envelopes: bool,
    ) -> Result<SchemaCache> {
        // Restore the callbacks and pragmas, which a command may have changed.
        sandbox.install_authorizer(connection)?;
        sandbox.install_hooks(connection)?;
        sandbox.limit_steps(connection, None)?;
        for (name, is_on) in &self.pragmas {
            connection.pragma_update(None, name, is_on)?;
        }

        // Read the schema cookie before the schema. If another process changes the schema in
        // between, the writer then finds the cookie stale, and resets again.
        let schema_cookie = schema_cookie(connection)?;
        let schema = if has_envelopes { Schema::load(connection)? } else { Schema::default() };

        // SQLite's defensive mode makes the shadow tables of virtual tables read-only. Leave it off
        // if SQLite mistakes a table of the application for one.
        let is_defensive = has_envelopes && !schema.has_false_shadow_table;
        let has_foreign_keys = true;
        self.set_flags(connection, is_defensive, has_foreign_keys)?;

        // Triggers record the changes of `WITHOUT ROWID` tables, which have no update hook.
        install_change_triggers(connection, &schema)?;

        // Drop the prepared statements, and make SQLite reload the schema.
        connection.flush_prepared_statement_cache();
        connection.execute_batch("PRAGMA writable_schema = RESET")?;

        // With this statistics table, query plans depend on the constants in a statement.
        let find_stat4 = "SELECT 1 FROM main.sqlite_schema WHERE name = 'sqlite_stat4'";
        let has_stat4 = connection.prepare(find_stat4)?.exists([])?;
        let has_deferred_keys = has_deferred_keys(connection)?;

        let all_tables = schema.tables.keys().cloned().collect();
        let mut schema_cache = SchemaCache {
            has_envelopes,
            schema_cookie,
            schema,
            has_deferred_keys,
            has_stat4,
            max_rowid_tables: all_tables,
        };
        // Narrow the list down to the tables that contain the rowid `i64::MAX`, whose new rowids
        // SQLite picks at random.
        schema_cache.max_rowid_tables = schema_cache.max_rowid_tables(connection)?;
        Ok(schema_cache)
    }
}

impl SchemaCache {
    /// Returns the tables that contain the rowid `i64::MAX` now. SQLite picks their new rowids at
    /// random.
    pub(super) fn max_rowid_tables(&self, connection: &Connection) -> Result<Vec<String>> {
        let mut tables = Vec::new();
        for name in &self.max_rowid_tables {
            let table = &self.schema.tables[name];
            if !table.has_rowid {
                continue;
            }
            let [rowid] = &table.key[..] else { continue };

            let select = format!("SELECT 1 FROM {} WHERE {rowid} = {}", table.name, i64::MAX);
            match connection.prepare(&select).and_then(|mut select| select.exists([])) {
                Ok(true) => tables.push(name.clone()),
                Ok(false) => {}
                // Skip an unreadable table, so that commands on the other tables still work.
                Err(error) if has_code(&error, ffi::SQLITE_CORRUPT) || is_deterministic(&error) => {
                }
                Err(error) => return Err(error),
            }
        }
        Ok(tables)
    }
}

pub(super) fn schema_cookie(connection: &Connection) -> Result<i64> {
    connection.prepare_cached("PRAGMA main.schema_version")?.query_row([], |row| row.get(0))
}

pub(super) fn has_deferred_keys(connection: &Connection) -> Result<bool> {
    let select = "SELECT sql FROM main.sqlite_schema WHERE type = 'table'";
    let mut select = connection.prepare_cached(select)?;
    for definition in select.query_map([], |row| text(row, 0))? {
        if definition?.to_ascii_lowercase().contains("deferred") {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The flags that change the result of a statement.
const FLAGS: [DbConfig; 12] = [
    DbConfig::SQLITE_DBCONFIG_DEFENSIVE,
    DbConfig::SQLITE_DBCONFIG_DQS_DDL,
    DbConfig::SQLITE_DBCONFIG_DQS_DML,
    DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY,
    DbConfig::SQLITE_DBCONFIG_ENABLE_FTS3_TOKENIZER,
    DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG,
    DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER,
    DbConfig::SQLITE_DBCONFIG_ENABLE_VIEW,
    DbConfig::SQLITE_DBCONFIG_LEGACY_ALTER_TABLE,
    DbConfig::SQLITE_DBCONFIG_REVERSE_SCANORDER,
    DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA,
    DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA,
];
