//! Makes statements fail whose effect would differ between servers.
//!
//! Each server puts other commands into one transaction, and opens its connection at other times.
//! So a command must not control the transaction, or leave anything in the connection.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::hooks::{Action, AuthAction, AuthContext, Authorization};
use rusqlite::types::{ToSqlOutput, Value, ValueRef};
use rusqlite::{Connection, Result, params_from_iter};

use crate::{Error, position};

#[derive(Debug, Default)]
pub(crate) struct Guards {
    /// The statements come from a command, and not from this crate.
    is_active: AtomicBool,
    may_have_changed_schema: AtomicBool,
    has_largest_rowid: AtomicBool,
}

impl Guards {
    pub(crate) fn install(connection: &Connection) -> Result<Arc<Self>> {
        let guards = Arc::<Self>::default();
        let shared = Arc::clone(&guards);
        connection.authorizer(Some(move |context: AuthContext<'_>| shared.authorize(&context)));
        // After an error has ended the transaction, each statement would commit by itself.
        let shared = Arc::clone(&guards);
        connection.commit_hook(Some(move || shared.is_active.load(Ordering::Relaxed)));
        let shared = Arc::clone(&guards);
        connection.update_hook(Some(move |action, _: &str, _: &str, rowid| {
            if rowid == i64::MAX && action != Action::SQLITE_DELETE {
                shared.has_largest_rowid.store(true, Ordering::Relaxed);
            }
        }));
        replace_functions(connection)?;
        Ok(guards)
    }

    /// Runs a command.
    pub(crate) fn run<T>(&self, command: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        struct Active<'a>(&'a AtomicBool);
        impl Drop for Active<'_> {
            fn drop(&mut self) {
                self.0.store(false, Ordering::Relaxed);
            }
        }
        self.is_active.store(true, Ordering::Relaxed);
        let _also_after_a_panic = Active(&self.is_active);
        self.has_largest_rowid.store(false, Ordering::Relaxed);
        let result = command();
        match self.has_largest_rowid.load(Ordering::Relaxed) {
            true => Err(Error::rejected(
                "after the largest rowid, the next one differs between servers",
            )),
            false => result,
        }
    }

    /// Returns whether a command has prepared a change of the schema since the last call.
    pub(crate) fn take_schema_change(&self) -> bool {
        self.may_have_changed_schema.swap(false, Ordering::Relaxed)
    }

    fn authorize(&self, context: &AuthContext<'_>) -> Authorization {
        use AuthAction::{
            AlterTable, Attach, CreateIndex, CreateTable, CreateTrigger, Delete, Detach, DropTable,
            Insert, Pragma, Read, Savepoint, Transaction, Update,
        };
        if !self.is_active.load(Ordering::Relaxed) {
            return Authorization::Allow;
        }
        if matches!(context.action, AlterTable { .. } | CreateTable { .. }) {
            self.may_have_changed_schema.store(true, Ordering::Relaxed);
        }
        let is_allowed = match context.action {
            Attach { .. } | Detach { .. } | Savepoint { .. } | Transaction { .. } => false,
            // Each temporary table, view and trigger is inserted into the schema.
            Insert { .. } if context.database_name == Some("temp") => false,
            Pragma { pragma_name, pragma_value } => {
                let is = |name: &&str| name.eq_ignore_ascii_case(pragma_name);
                PRAGMAS.iter().any(is) || pragma_value.is_none() && READ_PRAGMAS.iter().any(is)
            }
            AlterTable { table_name, .. }
            | CreateIndex { table_name, .. }
            | CreateTrigger { table_name, .. }
            | Delete { table_name }
            | DropTable { table_name }
            | Insert { table_name }
            | Read { table_name, .. }
            | Update { table_name, .. } => !table_name.eq_ignore_ascii_case(position::TABLE),
            _ => true,
        };
        if is_allowed { Authorization::Allow } else { Authorization::Deny }
    }
}

/// Replaces functions, so that they also fail in triggers and in default values.
fn replace_functions(connection: &Connection) -> Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
    for name in LOCAL_FUNCTIONS {
        connection.create_scalar_function(name, -1, flags, |_| Err::<u8, _>(differs(name)))?;
    }
    // Only another connection still has the original functions.
    let original = Arc::new(Mutex::new(Connection::open_in_memory()?));
    for name in TIME_FUNCTIONS {
        let original = AssertUnwindSafe(Arc::clone(&original));
        let flags = flags | FunctionFlags::SQLITE_DETERMINISTIC;
        connection.create_scalar_function(name, -1, flags, move |arguments| {
            let original = original.lock().unwrap_or_else(PoisonError::into_inner);
            call_time_function(&original, name, arguments)
        })?;
    }
    Ok(())
}

/// Calls a function for dates and times, unless it would use the clock or the time zone.
fn call_time_function(original: &Connection, name: &str, context: &Context<'_>) -> Result<Value> {
    let arguments: Vec<ValueRef<'_>> = (0..context.len()).map(|at| context.get_raw(at)).collect();
    let is_any = |argument: &ValueRef<'_>, words: &[&str]| {
        // SQLite reads the text up to its first zero.
        let text = argument.as_bytes().ok().and_then(|text| text.split(|byte| *byte == 0).next());
        words.iter().any(|word| text.is_some_and(|text| text.eq_ignore_ascii_case(word.as_bytes())))
    };
    let times = match name {
        "strftime" => arguments.get(1..2),
        "timediff" => arguments.get(..2),
        _ => arguments.get(..1),
    };
    let is_now = |time| is_any(time, &["now", "subsec", "subsecond"]);
    if times.is_none_or(|times| times.iter().any(is_now))
        || arguments.iter().any(|modifier| is_any(modifier, &["localtime", "utc"]))
    {
        return Err(differs(&format!("{name} with the current time or the time zone")));
    }
    let call = format!("SELECT {name}({})", vec!["?"; arguments.len()].join(", "));
    let arguments = params_from_iter(arguments.into_iter().map(ToSqlOutput::Borrowed));
    original.prepare_cached(&call)?.query_row(arguments, |row| row.get(0))
}

fn differs(what: &str) -> rusqlite::Error {
    let reason = format!("{what} differs between servers; put the value into the command");
    rusqlite::Error::UserFunctionError(reason.into())
}

const LOCAL_FUNCTIONS: [&str; 8] = [
    "current_date",
    "current_time",
    "current_timestamp",
    "random",
    "randomblob",
    "sqlite_source_id",
    "sqlite_version",
    "total_changes",
];
const TIME_FUNCTIONS: [&str; 7] =
    ["date", "datetime", "julianday", "strftime", "time", "timediff", "unixepoch"];
/// These concern only the content of the database. `ALTER TABLE` uses `quick_check`.
const PRAGMAS: [&str; 7] = [
    "foreign_key_list",
    "index_info",
    "index_list",
    "quick_check",
    "table_info",
    "table_xinfo",
    "user_version",
];
/// The modules for full-text search and R-trees read these.
const READ_PRAGMAS: [&str; 2] = ["data_version", "page_size"];
