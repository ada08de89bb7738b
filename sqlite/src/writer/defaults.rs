//! Finds default values that no command can evaluate, such as the local time.

use rusqlite::{Connection, Result};

use super::rules::Rules;
use super::sandbox::Sandbox;
use crate::envelope::ProposerInputs;
use crate::schema;

/// Returns a warning for each such default. The table still works if commands set the column.
pub(super) fn refused_defaults(db: &Connection, sandbox: &Sandbox) -> Result<Vec<String>> {
    let mut calls = Vec::new();
    for table in schema::names(db, "main", "type = 'table' AND rootpage > 0")? {
        db.pragma(None, "table_info", &table, |row| {
            let (column, default) = (schema::text(row, 1)?, schema::text(row, 4)?);
            calls.extend(default.contains('(').then(|| (format!("{table}.{column}"), default)));
            Ok(())
        })?;
    }
    let rules = Rules::Envelope {
        inputs: ProposerInputs::default(),
        is_migration: false,
        has_foreign_keys: false,
        has_warm_cache: false,
    };
    let warning = |(column, default): (String, String)| {
        let evaluate = || db.query_row(&format!("SELECT {default}"), [], |_| Ok(()));
        let error = sandbox.run(rules, evaluate).0.err()?;
        Some(format!(
            "the default of {column} cannot be evaluated ({error}), so commands that need it are \
             rejected; set the column in each insert, or change the default"
        ))
    };
    Ok(calls.into_iter().filter_map(warning).collect())
}
