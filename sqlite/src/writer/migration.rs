//! Runs the script of a migration, and checks what it leaves behind.

use rusqlite::config::DbConfig;
use rusqlite::{Connection, Error, Result, ffi};

use super::script::{Script, enables_foreign_keys};
use crate::envelope::ProposerInputs;
use crate::schema::{self, Unusable};
use crate::sql::starts_with;

/// Which run of a migration this is. The runs differ in their foreign keys.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Run {
    /// The run that a dry run compares with the real one.
    AsInPlainSqlite,
    #[default]
    First,
    /// Only the data versions 8 and 9 have this run, after the first one has left a violation.
    SecondWithCascades,
}

/// A migration that is about to run, with the state before it.
pub(super) struct Migration<'a> {
    pub(super) number: u32,
    pub(super) sql: &'a str,
    pub(super) inputs: ProposerInputs,
    temp_objects: Vec<String>,
    unusable: Vec<Unusable>,
}

impl<'a> Migration<'a> {
    pub(super) fn new(
        db: &Connection,
        number: u32,
        sql: &'a str,
        inputs: ProposerInputs,
    ) -> Result<Self> {
        let temp_objects = schema::names(db, "temp", "1")?;
        let unusable = if inputs.is_version_8 { schema::unusable(db)? } else { Vec::new() };
        Ok(Self { number, sql, inputs, temp_objects, unusable })
    }

    /// Runs the migration's script in the open transaction, and stores its number as the schema
    /// version. Foreign keys are off before and after the script.
    pub(super) fn run(&self, db: &Connection, run: Run) -> Result<()> {
        // A script keeps the rules with which it was proposed. Otherwise, a server that applies it
        // after an upgrade would get other rows than the servers that have applied it before.
        let script = Script::new(db, self.sql);
        if run == Run::AsInPlainSqlite {
            script.run_as_in_plain_sqlite(self.inputs.has_foreign_keys)?;
        } else if self.inputs.is_version_11 {
            script.run(self.inputs.has_foreign_keys)?;
        } else if self.inputs.is_version_8 {
            script.run_as_in_version_8(run == Run::SecondWithCascades)?;
        } else {
            script.run_as_in_version_7()?;
        }

        db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
        db.pragma_update(None, "user_version", self.number)
    }

    /// Drops the temporary objects of the script, and fails if it has left something unusable.
    pub(super) fn finish(&self, db: &Connection) -> Result<()> {
        drop_temp_objects(db, &self.temp_objects)?;
        if !self.inputs.is_version_8 {
            return Ok(());
        }

        // An old fault may have been renamed, or partly repaired.
        let faults = schema::unusable(db)?;
        let may_be_renamed = faults.len() <= self.unusable.len();
        let is_old = |fault: &Unusable| {
            self.unusable
                .iter()
                .any(|old| old.name == fault.name || (may_be_renamed && old.error == fault.error))
        };
        if let Some(new) = faults.iter().find(|fault| !is_old(fault)) {
            let code = ffi::Error::new(ffi::SQLITE_ERROR);
            return Err(Error::SqliteFailure(code, Some(new.to_string())));
        }
        Ok(())
    }

    /// Returns whether the script runs a second time if its first run leaves a violation.
    pub(super) fn has_second_run(&self) -> bool {
        self.inputs.is_version_8 && !self.inputs.is_version_11 && enables_foreign_keys(self.sql)
    }
}

/// Drops the temporary objects that a migration has left. A restarted server would lack them.
fn drop_temp_objects(db: &Connection, except: &[String]) -> Result<()> {
    for kind in ["trigger", "view", "table"] {
        let condition = format!("type = '{kind}' AND NOT {}", starts_with("name", "sqlite_"));
        for name in
            schema::names(db, "temp", &condition)?.iter().filter(|name| !except.contains(name))
        {
            db.execute_batch(&format!("DROP {kind} IF EXISTS temp.{}", schema::quote(name)))?;
        }
    }
    Ok(())
}
