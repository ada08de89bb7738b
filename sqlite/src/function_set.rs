//! The SQL functions and collations that a release has, or that commands may use.
//!
//! A server that applies a command late may have a newer release than the servers that decided it.
//! So the usable set is replicated state, and the writer removes all others from its connection.

use std::collections::BTreeSet;

use rusqlite::functions::FunctionFlags;
use rusqlite::{Connection, Result};
use serde::{Deserialize, Serialize};

use crate::hash::chain;
use crate::schema::{quote, text};

/// Each name is in lower case.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct FunctionSet(pub(crate) BTreeSet<Function>);

/// A name, and the number of arguments, [`ANY`] or [`COLLATION`].
pub(crate) type Function = (String, i32);

impl FunctionSet {
    pub(crate) fn of(connection: &Connection) -> Result<Self> {
        let mut all = BTreeSet::new();
        connection.pragma_query(None, "function_list", |row| {
            // Versions of SQLite describe the arguments of their own functions differently.
            let arguments = if row.get("builtin")? { ANY } else { row.get("narg")? };
            all.insert((text(row, 0)?.to_ascii_lowercase(), arguments.max(ANY)));
            Ok(())
        })?;
        let mut collations = connection.prepare("PRAGMA collation_list")?;
        for name in collations.query_map([], |row| text(row, 1))?.collect::<Result<Vec<_>>>()? {
            // The list also has the missing collations that the schema names.
            if connection.prepare(&format!("SELECT ?1 < ?2 COLLATE {}", quote(&name))).is_ok() {
                all.insert((name.to_ascii_lowercase(), COLLATION));
            }
        }
        Ok(Self(all))
    }

    pub(crate) fn has(&self, (name, arguments): &Function) -> bool {
        let mut variants = self.0.range((name.clone(), COLLATION)..=(name.clone(), i32::MAX));
        variants.any(|(_, other)| other == arguments || *other.min(arguments) == ANY)
    }

    pub(crate) fn without(&self, other: &Self) -> Self {
        Self(self.0.difference(&other.0).filter(|one| !other.has(one)).cloned().collect())
    }

    pub(crate) fn is_like(&self, other: &Self) -> bool {
        self.without(other).0.is_empty() && other.without(self).0.is_empty()
    }

    /// Returns whether an error of SQLite complains about one of these functions.
    pub(crate) fn is_named_in(&self, message: &str) -> bool {
        let message = message.to_ascii_lowercase();
        let is_in_name = |c: char| c.is_alphanumeric() || c == '_';
        let rests = ["function: ", "function ", "sequence: "].map(|it| message.split_once(it));
        rests.into_iter().flatten().any(|(_, rest)| {
            let mut ends = self.0.iter().filter_map(|(name, _)| rest.strip_prefix(name));
            ends.any(|end| !end.starts_with(is_in_name))
        })
    }

    pub(crate) fn hash(&self) -> u64 {
        self.0.iter().fold(0, |hash, (name, arguments)| {
            chain(chain(hash, name.as_bytes()), &arguments.to_le_bytes())
        })
    }

    pub(crate) fn remove_from(&self, connection: &Connection) -> Result<()> {
        self.0.iter().try_for_each(|(name, arguments)| {
            if *arguments == COLLATION {
                return connection.remove_collation(name.as_str());
            }
            // A built-in function cannot be removed, but a removed replacement hides it.
            let (name, flags) = (name.as_str(), FunctionFlags::SQLITE_UTF8);
            connection.create_scalar_function(name, *arguments, flags, |_| Ok(0))?;
            connection.remove_function(name, *arguments)
        })
    }
}

const ANY: i32 = -1;
const COLLATION: i32 = -2;
