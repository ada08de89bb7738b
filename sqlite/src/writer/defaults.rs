//! Finds default values that no command can evaluate, such as the local time.

use rusqlite::{Connection, Result};

use super::rules::Rules;
use super::sandbox::Sandbox;
use crate::envelope::ProposerInputs;
use crate::schema;

/// Returns a warning for each column default that replicated commands cannot evaluate, for example
/// because it depends on the time zone. The table still works if commands set the column.
pub(super) fn default_value_warnings(db: &Connection, sandbox: &Sandbox) -> Result<Vec<String>> {
    // Collect the defaults that may call a function.
    let mut calls = Vec::new();
    for table in schema::names(db, "main", "type = 'table' AND rootpage > 0")? {
        db.pragma(None, "table_info", &table, |row| {
            let column = schema::text(row, 1)?;
            let default = schema::text(row, 4)?;
            if default.contains('(') {
                calls.push((format!("{table}.{column}"), default));
            }
            Ok(())
        })?;
    }

    // Evaluate each default under the restrictions of an ordinary command.
    let rules = Rules::Envelope {
        inputs: ProposerInputs::default(),
        is_migration: false,
        has_foreign_keys: false,
        has_warm_cache: false,
    };
    let mut warnings = Vec::new();
    for (column, default) in calls {
        let evaluate = || db.query_row(&format!("SELECT {default}"), [], |_| Ok(()));
        let (result, _) = sandbox.run(rules, evaluate);
        if let Err(error) = result {
            warnings.push(format!(
                "the default of {column} cannot be evaluated ({error}), so commands that need it \
                 are rejected; set the column in each insert, or change the default"
            ));
        }
    }
    Ok(warnings)
}
