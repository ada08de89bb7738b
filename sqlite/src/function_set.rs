//! The SQL functions, collations and modules that a release has, or that commands may use.
//!
//! A server that applies a command late may have a newer release than the servers that decided it.
//! So the usable set is replicated state, and the writer removes all others from its connection.

use std::collections::BTreeSet;
use std::sync::Mutex;

use rusqlite::functions::FunctionFlags;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, Result, ToSql, params_from_iter};
use serde::{Deserialize, Serialize};

use crate::hash::chain;
use crate::lock::lock;
use crate::schema::{quote, text};

/// Each name is in lower case.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct FunctionSet(pub(crate) BTreeSet<Function>);

/// A name, and the number of arguments or one of the kinds at the end of this file.
pub(crate) type Function = (String, i32);

impl FunctionSet {
    /// Lists the SQL functions, modules and collations of a connection, so that servers can compare
    /// them. Each name is paired with its number of arguments, or a negative constant for its kind.
    pub(crate) fn of(connection: &Connection) -> Result<Self> {
        let mut functions = BTreeSet::new();
        connection.pragma_query(None, "function_list", |row| {
            // Omit the argument count of built-in functions, which differs between versions of
            // SQLite. For other functions, each negative count becomes `ANY`.
            let arguments = if row.get("builtin")? { BUILT_IN } else { ANY.max(row.get("narg")?) };
            functions.insert((text(row, 0)?.to_ascii_lowercase(), arguments));
            Ok(())
        })?;

        connection.pragma_query(None, "module_list", |row| {
            let name = text(row, 0)?.to_ascii_lowercase();
            // Skip the modules that SQLite registers only at their first use.
            if !["json_", "jsonb_", "pragma_"].iter().any(|prefix| name.starts_with(prefix)) {
                functions.insert((name, MODULE));
            }
            Ok(())
        })?;

        let mut collations = connection.prepare("PRAGMA collation_list")?;
        for name in collations.query_map([], |row| text(row, 1))?.collect::<Result<Vec<_>>>()? {
            // The list includes collations that the schema names but the connection lacks, so test
            // each one.
            if connection.prepare(&format!("SELECT ?1 < ?2 COLLATE {}", quote(&name))).is_ok() {
                functions.insert((name.to_ascii_lowercase(), COLLATION));
            }
        }
        Ok(Self(functions))
    }

    pub(crate) fn has(&self, function: &Function) -> bool {
        self.0.contains(function)
    }

    pub(crate) fn without(&self, other: &Self) -> Self {
        Self(&self.0 - &other.0)
    }

    pub(crate) fn modules(&self) -> Vec<String> {
        self.0.iter().filter(|(_, kind)| *kind == MODULE).map(|(name, _)| name.clone()).collect()
    }

    /// Returns whether an error of SQLite complains about one of these functions.
    pub(crate) fn is_named_in(&self, message: &str) -> bool {
        let message = message.to_ascii_lowercase();
        self.0.iter().any(|(name, kind)| {
            let labels = match *kind {
                COLLATION => &["collation sequence: "][..],
                MODULE => &["such module: ", "such table: ", "such table: main."],
                _ => &["function: ", "arguments to function "],
            };

            // The name must follow a label, and must not be only the start of a longer name.
            let after_name = |label| message.split_once(label)?.1.strip_prefix(name);
            let is_in_name = |c: char| c.is_alphanumeric() || c == '_';
            labels.iter().filter_map(after_name).any(|rest| !rest.starts_with(is_in_name))
        })
    }

    pub(crate) fn hash(&self) -> u64 {
        self.0.iter().fold(0, |hash, (name, arguments)| {
            chain(chain(hash, name.as_bytes()), &arguments.to_le_bytes())
        })
    }

    /// Makes a connection with these functions give the results of one with the `usable` ones, or
    /// fail. Modules cannot be removed, so the sandbox refuses them.
    pub(crate) fn restrict(&self, connection: &Connection, usable: &Self) -> Result<()> {
        // Also remove what this release lacks, or SQLite would pick another function of that name.
        for function @ (name, kind) in self.0.symmetric_difference(&usable.0) {
            match (name.as_str(), *kind) {
                (_, MODULE) => {}
                (name, COLLATION) => connection.remove_collation(name)?,
                (_, BUILT_IN) if usable.has(function) || usable.has(&(name.clone(), ANY)) => {}
                ("like", 2 | 3) | ("lower" | "upper", 1) if self.has(function) => {
                    restore_built_in(connection, name, *kind)?
                }
                // A built-in function cannot be removed, but a removed replacement hides it.
                (name, kind) => {
                    let arguments = kind.max(ANY);
                    let flags = FunctionFlags::SQLITE_UTF8;
                    connection.create_scalar_function(name, arguments, flags, |_| Ok(0))?;
                    connection.remove_function(name, arguments)?;
                }
            }
        }
        Ok(())
    }
}

/// Undoes one of the usual replacements for Unicode, with SQLite's function on another connection.
fn restore_built_in(connection: &Connection, name: &str, arguments: i32) -> Result<()> {
    let plain = Mutex::new(Connection::open_in_memory()?);
    let select =
        format!("SELECT {name}({})", (0..arguments).map(|_| "?").collect::<Vec<_>>().join(", "));
    let flags = FunctionFlags::SQLITE_UTF8
        | FunctionFlags::SQLITE_DETERMINISTIC
        | FunctionFlags::SQLITE_INNOCUOUS;
    connection.create_scalar_function(name, arguments, flags, move |call| {
        let values = (0..call.len()).map(|index| ToSqlOutput::Borrowed(call.get_raw(index)));
        let plain = lock(&plain);
        plain.prepare_cached(&select)?.query_row(params_from_iter(values), |row| {
            Ok(match row.get_ref(0)? {
                ValueRef::Text(bytes) => Box::new(RawText(bytes.to_vec())) as Box<dyn ToSql>,
                _ => Box::new(row.get::<_, Option<i64>>(0)?),
            })
        })
    })
}

/// Text that need not be valid UTF-8.
struct RawText(Vec<u8>);

impl ToSql for RawText {
    fn to_sql(&self) -> Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(ValueRef::Text(&self.0)))
    }
}

/// A function of the application with any number of arguments.
const ANY: i32 = -1;
const COLLATION: i32 = -2;
const BUILT_IN: i32 = -3;
/// A virtual table module or a table-valued function.
const MODULE: i32 = -4;
