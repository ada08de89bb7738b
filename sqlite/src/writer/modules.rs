//! Refuses the modules that commands may not use yet, as a connection without them would.

use rusqlite::hooks::AuthAction;
use rusqlite::{Connection, Result};

use super::rules::Effects;
use crate::schema;

pub(super) struct HiddenModules {
    modules: Vec<String>,
    /// The tables and views, which take precedence over a table-valued function of the same name.
    tables: Vec<String>,
}

impl HiddenModules {
    pub(super) fn new(connection: &Connection, modules: &[String]) -> Result<Self> {
        let tables = match modules {
            [] => Vec::new(),
            _ => schema::names(connection, "main", "type IN ('table', 'view')")?,
        };
        Ok(Self { modules: modules.to_vec(), tables })
    }

    /// Returns whether the action must be denied, because it uses one of `self.modules`: virtual
    /// table modules that this server has, but the cluster may not use yet. If so, stores in
    /// `effects` the error that a server without the module gets.
    pub(super) fn refuse(&mut self, action: &AuthAction<'_>, effects: &mut Effects) -> bool {
        let has =
            |names: &[String], name| names.iter().any(|known| known.eq_ignore_ascii_case(name));
        let error = match *action {
            AuthAction::CreateVtable { module_name: name, .. } if has(&self.modules, name) => {
                format!("no such module: {name}")
            }
            // A module can be read like a table, unless a real table or view has its name.
            AuthAction::Read { table_name: name, .. }
                if has(&self.modules, name) && !has(&self.tables, name) =>
            {
                format!("no such table: {name}")
            }
            // From now on, the module's name refers to the new table or view.
            AuthAction::CreateTable { table_name: name }
            | AuthAction::CreateTempTable { table_name: name }
            | AuthAction::CreateView { view_name: name }
                if has(&self.modules, name) =>
            {
                self.tables.push(name.to_owned());
                return false;
            }
            _ => return false,
        };
        effects.missing_module_error = Some(error);
        true
    }
}
