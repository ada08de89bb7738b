//! Finds default values that no command can evaluate, such as the local time.

use rusqlite::{Connection, Result};

use super::rules::Rules;
use super::sandbox::Sandbox;
use crate::envelope::ProposerInputs;
use crate::schema;

/// Returns a warning for each column default that replicated commands cannot evaluate, for example
/// because it depends on the time zone. The table still works if commands set the column.
pub(super) fn default_value_warnings(db: &Connection, sandbox: &Sandbox) -> Result<Vec<String>> {
    // Positions in a row of `PRAGMA table_info`.
    const NAME_FIELD: usize = 1;
    const DEFAULT_FIELD: usize = 4;

    // Collect the defaults that may call a function.
    let mut defaults = Vec::new();
    let non_virtual_tables = "type = 'table' AND rootpage > 0";
    for table in schema::names(db, "main", non_virtual_tables)? {
        db.pragma(None, "table_info", &table, |row| {
            let column = schema::text(row, NAME_FIELD)?;
            let default = schema::text(row, DEFAULT_FIELD)?;
            if default.contains('(') {
                defaults.push((format!("{table}.{column}"), default));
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
    for (column, default) in defaults {
        let evaluate = || db.query_row(&format!("SELECT {default}"), [], |_| Ok(()));
        let (result, _effects) = sandbox.run(rules, evaluate);
        if let Err(error) = result {
            warnings.push(format!(
                "the default of {column} cannot be evaluated ({error}), so commands that need it \
                 are rejected; set the column in each insert, or change the default"
            ));
        }
    }
    Ok(warnings)
}
