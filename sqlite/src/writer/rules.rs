//! Decides which statements a command may prepare.
//!
//! A command in the log must have the same result in every release. So the rules must never change,
//! for commands with or without an envelope. New rules need a new version of kontiki's data format.

use rusqlite::hooks::AuthAction::{
    AlterTable, Analyze, Attach, CreateIndex, CreateTable, CreateTrigger, CreateView, CreateVtable,
    Delete, Detach, DropIndex, DropTable, DropTempTrigger, DropTrigger, DropView, DropVtable,
    Function, Insert, Pragma, Read, Savepoint, Transaction, Update,
};
use rusqlite::hooks::TransactionOperation::{Begin, Unknown};
use rusqlite::hooks::{AuthContext, Authorization};

use crate::envelope::ProposerInputs;
use crate::position;

/// The rules by which a command is executed. The log entry determines the variant, so all servers
/// use the same one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rules {
    /// The command has no envelope, so an earlier release may apply it, too.
    Legacy,
    Envelope {
        inputs: ProposerInputs,
        is_migration: bool,
        has_foreign_keys: bool,
        /// Earlier commands may have left statements in the cache.
        has_warm_cache: bool,
    },
}

impl Rules {
    pub(super) fn is_legacy(&self) -> bool {
        matches!(self, Self::Legacy)
    }

    pub(super) fn is_version_8(&self) -> bool {
        matches!(self, Self::Envelope { inputs, .. } if inputs.is_version_8)
    }
}

/// The effects of a command that SQLite's callbacks have observed.
#[derive(Debug, Default)]
pub(super) struct Effects {
    /// The command has prepared a statement that may change the schema.
    pub(super) has_ddl: bool,
    /// The command may have left state in the connection, such as statistics or a pragma.
    pub(super) changes_connection: bool,
    /// The command has switched foreign keys off, which cannot be done inside a transaction.
    pub(super) disables_foreign_keys: bool,
    /// `ALTER` or `DROP` was denied, because cached statements would keep the old columns. The
    /// command must be retried with an empty statement cache.
    pub(super) needs_empty_cache: bool,
    /// Each `name` for which the command may have written to `<name>_config`, the table in which
    /// FTS5 stores its configuration.
    pub(super) reconfigured_tables: Vec<String>,
    pub(super) writes_max_rowid: bool,
    /// The command has changed the counter of an `AUTOINCREMENT` column.
    pub(super) changes_autoincrement: bool,
    pub(super) reads_current_time: bool,
    pub(super) exceeds_step_limit: bool,
    /// The last statement that was refused, and why.
    pub(super) refusal: Option<String>,
    /// The error that a connection without the hidden modules would have given.
    pub(super) missing_module_error: Option<String>,
}

/// SQLite's authorizer for replicated commands: denies the actions whose result could differ
/// between servers.
///
/// Tells the writer through `effects` what to do afterwards. `changes_connection` makes it end the
/// transaction after this command, and reset the connection.
pub(super) fn authorize(
    rules: &Rules,
    context: &AuthContext<'_>,
    effects: &mut Effects,
) -> Authorization {
    record_effects(context, effects);

    // Commands in the legacy format, without an envelope, keep the rules of older releases.
    let &Rules::Envelope { is_migration, has_foreign_keys, has_warm_cache, .. } = rules else {
        return if legacy_permits(context) { Authorization::Allow } else { Authorization::Deny };
    };

    // An `Err` denies the action, with a reason for the proposer. `IGNORE` turns it into a no-op.
    let decision = match context.action {
        AlterTable { .. } | DropTable { .. } | DropView { .. } | DropVtable { .. } => {
            effects.changes_connection = true;
            // Cached statements would still report the old columns, unlike on a restarted server.
            // So abort the command, and let the writer retry it without them.
            if has_warm_cache {
                retry_with_empty_cache(effects)
            } else {
                authorize_action(context, is_migration)
            }
        }
        Pragma { pragma_name, pragma_value } => {
            match (pragma_name.to_ascii_lowercase().as_str(), pragma_value) {
                ("foreign_keys", Some(value)) => {
                    intercept_foreign_keys_pragma(value, has_foreign_keys, effects)
                }
                // Schema files often set these pragmas, which change no content.
                ("encoding" | "page_size", Some(_)) if is_migration => IGNORE,
                (name, _) if is_migration && IGNORED_IN_MIGRATIONS.contains(&name) => IGNORE,
                (name, value) => authorize_pragma(name, value.is_some(), effects),
            }
        }
        // End the transaction after this command. Otherwise, a later command could roll back to the
        // savepoint, but only on servers that batch both commands.
        Savepoint { .. } => {
            effects.changes_connection = true;
            Ok(Authorization::Allow)
        }
        // Migration scripts from other tools often contain `BEGIN` and `COMMIT`. rusqlite reports
        // `COMMIT` as `Unknown`.
        Transaction { operation: Begin | Unknown } if is_migration => IGNORE,
        // All other actions are only allowed or denied.
        _ => authorize_action(context, is_migration),
    };

    match decision {
        Ok(authorization) => authorization,
        Err(refusal) => {
            effects.refusal = Some(refusal);
            Authorization::Deny
        }
    }
}

/// Aborts an `ALTER` or `DROP`, so that the writer retries its command with no cached statements.
///
/// After the schema change, a cached statement would still report its old columns. A server that
/// has restarted lacks that statement, and would see the new columns, so replicas could diverge.
fn retry_with_empty_cache(effects: &mut Effects) -> Result<Authorization, String> {
    effects.needs_empty_cache = true;
    ABORT_FOR_RETRY
}

/// Handles `PRAGMA foreign_keys = value`, which has no effect inside a transaction. A command that
/// switches foreign keys off is aborted, so that the writer retries it without them.
fn intercept_foreign_keys_pragma(
    value: &str,
    has_foreign_keys: bool,
    effects: &mut Effects,
) -> Result<Authorization, String> {
    if has_foreign_keys && is_off(value) {
        effects.disables_foreign_keys = true;
    }
    if effects.disables_foreign_keys { ABORT_FOR_RETRY } else { IGNORE }
}

/// Records whether a statement may change the schema, or leave state in the connection.
fn record_effects(context: &AuthContext<'_>, effects: &mut Effects) {
    match context.action {
        AlterTable { .. }
        | CreateIndex { .. }
        | CreateTable { .. }
        | CreateTrigger { .. }
        | CreateView { .. }
        | CreateVtable { .. }
        | DropIndex { .. }
        | DropTable { .. }
        | DropTrigger { .. }
        | DropView { .. }
        | DropVtable { .. } => effects.has_ddl = true,
        Analyze { .. } | DropTempTrigger { .. } => effects.changes_connection = true,
        // A connection reads `sqlite_stat*` only when it loads the schema. Without a reset after a
        // write, only servers that restart would plan queries with the new statistics.
        Delete { table_name } | Insert { table_name } | Update { table_name, .. } => {
            effects.changes_connection |= table_name.starts_with("sqlite_stat");
            // A full-text table stores its settings in `<name>_config`, and caches them.
            if let Some(name) = table_name.strip_suffix("_config") {
                effects.reconfigured_tables.push(name.to_owned());
            }
        }
        _ => {}
    }
}

/// Returns whether a command without an envelope may do this. These are the first release's rules.
fn legacy_permits(context: &AuthContext<'_>) -> bool {
    match context.action {
        Attach { .. } | Detach { .. } | Savepoint { .. } | Transaction { .. } => false,
        Pragma { pragma_name, pragma_value } => {
            let is_pragma = |name: &&str| name.eq_ignore_ascii_case(pragma_name);
            LEGACY_PRAGMAS.iter().any(is_pragma)
                || (pragma_value.is_none() && MODULE_PRAGMAS.iter().any(is_pragma))
        }
        _ => !is_temporary(context) && !uses_metadata_table(context),
    }
}

fn authorize_pragma(
    name: &str,
    has_value: bool,
    effects: &mut Effects,
) -> Result<Authorization, String> {
    let reason = match name {
        // `data_version` counts the commits of other connections, so it differs between servers. It
        // is ignored instead of refused, because FTS5 queries it, and works without a result.
        "data_version" => return IGNORE,
        _ if LEGACY_PRAGMAS.contains(&name) || CONTENT_PRAGMAS.contains(&name) => {
            return Ok(Authorization::Allow);
        }
        "encoding" | "foreign_keys" | "page_size" if !has_value => return Ok(Authorization::Allow),
        _ if PER_COMMAND_PRAGMAS.contains(&name) => {
            effects.changes_connection = true;
            return Ok(Authorization::Allow);
        }
        "auto_vacuum" | "incremental_vacuum" => "call `Database::vacuum` to shrink the file",
        "optimize" => "its work depends on the earlier queries of each server; use ANALYZE",
        _ => "it concerns the file or the connection of one server; see `Options::on_connect`",
    };
    Err(format!("PRAGMA {name} is refused: {reason}"))
}

/// Authorizes an action of a command in an envelope. Returns the reason if it is refused.
fn authorize_action(
    context: &AuthContext<'_>,
    is_migration: bool,
) -> Result<Authorization, String> {
    let is_local =
        |name: &str| SERVER_SPECIFIC_NAMES.iter().any(|local| local.eq_ignore_ascii_case(name));
    let (what, reason) = match context.action {
        Attach { .. } | Detach { .. } => ("ATTACH or DETACH", "only one file is replicated"),
        Transaction { .. } => ("BEGIN, COMMIT or ROLLBACK", TRANSACTION_REFUSAL),
        CreateVtable { module_name: name, .. } | Read { table_name: name, .. }
            if is_local(name) =>
        {
            (name, SERVER_SPECIFIC_REFUSAL)
        }
        Function { function_name: name } if is_local(name) => (name, SERVER_SPECIFIC_REFUSAL),
        _ if is_temporary(context) && !is_migration => {
            ("a temporary table, view or trigger", "a restarted server would lack it")
        }
        _ if uses_metadata_table(context) => ("the table _kontiki", "it differs between servers"),
        _ => return Ok(Authorization::Allow),
    };
    Err(format!("{what} is refused: {reason}"))
}

/// Returns whether the action inserts into the database `temp`. Creating a temporary table, view or
/// trigger does that, because it adds a row to the temporary schema.
fn is_temporary(context: &AuthContext<'_>) -> bool {
    matches!(context.action, Insert { .. }) && context.database_name == Some("temp")
}

fn uses_metadata_table(context: &AuthContext<'_>) -> bool {
    match context.action {
        AlterTable { table_name, .. }
        | CreateIndex { table_name, .. }
        | CreateTrigger { table_name, .. }
        | Delete { table_name }
        | DropTable { table_name }
        | Insert { table_name }
        | Read { table_name, .. }
        | Update { table_name, .. } => table_name.eq_ignore_ascii_case(position::TABLE),
        _ => false,
    }
}

/// Reads the value of a pragma as SQLite does, for which an unknown word means off.
pub(super) fn is_off(value: &str) -> bool {
    let is_on = ["on", "true", "yes"].iter().any(|on| on.eq_ignore_ascii_case(value));
    !is_on && !value.parse::<u64>().is_ok_and(|number| number > 0)
}

/// Denies the action, after a flag in [`Effects`] has told the writer how to retry the command.
const ABORT_FOR_RETRY: Result<Authorization, String> = Ok(Authorization::Deny);
/// Turns the statement into one without an effect.
const IGNORE: Result<Authorization, String> = Ok(Authorization::Ignore);
const TRANSACTION_REFUSAL: &str = "each command is one transaction; return an error to undo it";
const SERVER_SPECIFIC_REFUSAL: &str = "its result differs between servers";

/// The pragmas that all commands may use, because they depend only on the content of the database.
/// `ALTER TABLE` uses `quick_check` internally.
const LEGACY_PRAGMAS: [&str; 7] = [
    "foreign_key_list",
    "index_info",
    "index_list",
    "quick_check",
    "table_info",
    "table_xinfo",
    "user_version",
];
/// The pragmas that the FTS and R-tree modules read internally.
const MODULE_PRAGMAS: [&str; 2] = ["data_version", "page_size"];
/// Further pragmas that depend only on the content. Only commands in an envelope may use them.
const CONTENT_PRAGMAS: [&str; 5] =
    ["application_id", "foreign_key_check", "index_xinfo", "integrity_check", "table_list"];
/// The pragmas that a command may set. The writer resets them before the next command.
pub(super) const PER_COMMAND_PRAGMAS: [&str; 3] =
    ["defer_foreign_keys", "legacy_alter_table", "recursive_triggers"];
/// The pragmas that migrations ignore. Schema files often set them, and they change no content.
const IGNORED_IN_MIGRATIONS: [&str; 11] = [
    "auto_vacuum",
    "busy_timeout",
    "cache_size",
    "journal_mode",
    "journal_size_limit",
    "mmap_size",
    "optimize",
    "secure_delete",
    "synchronous",
    "temp_store",
    "wal_autocheckpoint",
];
/// The virtual tables and functions that show the file, the connection or the build of SQLite.
const SERVER_SPECIFIC_NAMES: [&str; 10] = [
    "bytecode",
    "dbstat",
    "pragma_data_version",
    "sqlite_compileoption_get",
    "sqlite_compileoption_used",
    "sqlite_dbpage",
    "sqlite_memstat",
    "sqlite_offset",
    "sqlite_stmt",
    "tables_used",
];
