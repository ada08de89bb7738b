//! Watches the statements of a command, through the callbacks of SQLite.
//!
//! Servers batch commands into transactions differently, and reopen their connections at different
//! times. A command that controlled the transaction, or left state in the connection, would
//! therefore make them diverge.

use std::sync::{Arc, Mutex, MutexGuard};

use rand_chacha::ChaCha20Rng;
use rusqlite::hooks::{Action, AuthContext, Authorization};
use rusqlite::{Connection, Result};

use super::changes::ChangedRows;
use super::modules::HiddenModules;
use super::row_budget::RowBudget;
use super::rules::{self, Effects, Rules};
use crate::envelope::ProposerInputs;
use crate::lock::lock;

/// The state that the callbacks of the writer's connection share.
#[derive(Debug, Default)]
pub(super) struct Sandbox {
    execution: Mutex<Execution>,
    /// The commit hook and the update hook each hold a clone, so a reference count of 3 shows that
    /// both are still installed.
    hook_token: Arc<()>,
    /// The modules of this release that commands may not use yet.
    hidden_modules: Vec<String>,
}

/// One execution of a command.
#[derive(Debug, Default)]
pub(super) struct Execution {
    /// The rules for the running command. `None` between commands, when the writer runs its own
    /// statements without restrictions.
    pub(super) rules: Option<Rules>,
    /// The source of `random()` and `randomblob()`. Each execution seeds it from the envelope on
    /// first use, so a retry gets the same values.
    pub(super) rng: Option<Box<ChaCha20Rng>>,
    pub(super) effects: Effects,
    pub(super) rows: ChangedRows,
    pub(super) row_budget: Option<RowBudget>,
    /// The steps that the command may still take.
    steps_left: u64,
}

impl Sandbox {
    pub(super) fn new(hidden_modules: Vec<String>) -> Self {
        Self { hidden_modules, ..Self::default() }
    }

    /// Installs the authorizer. As a side effect, SQLite expires all prepared statements.
    pub(super) fn install_authorizer(self: &Arc<Self>, connection: &Connection) -> Result<()> {
        let sandbox = Arc::clone(self);
        let mut modules = HiddenModules::new(connection, &self.hidden_modules)?;
        connection.authorizer(Some(move |context: AuthContext<'_>| {
            let execution = &mut *sandbox.execution();
            let Some(rules) = &execution.rules else { return Authorization::Allow };
            let is_refused = modules.refuse(&context.action, &mut execution.effects);
            if is_refused {
                return Authorization::Deny;
            }
            rules::authorize(rules, &context, &mut execution.effects)
        }))
    }

    /// Installs the commit hook and the update hook, unless both are still installed. A command may
    /// have replaced them.
    pub(super) fn install_hooks(self: &Arc<Self>, connection: &Connection) -> Result<()> {
        // `self` holds one reference to the token, and each installed hook holds another.
        if Arc::strong_count(&self.hook_token) == 3 {
            return Ok(());
        }

        // Veto commits during a command. If `apply` ignores an error that has rolled back the
        // transaction, its next statements would otherwise autocommit, without the applied
        // position.
        let sandbox = Arc::clone(self);
        let token = Arc::clone(&self.hook_token);
        connection.commit_hook(Some(move || {
            let _until_the_hook_is_replaced = &token;
            sandbox.execution().is_command_running()
        }))?;

        let sandbox = Arc::clone(self);
        let token = Arc::clone(&self.hook_token);
        connection.update_hook(Some(move |action, database: &str, table: &str, rowid| {
            let _until_the_hook_is_replaced = &token;
            sandbox.execution().row_changed(action, database, table, rowid);
        }))
    }

    /// Interrupts the next command after about `steps` virtual machine steps, or soon after it has
    /// exceeded its budget of rows. `None` removes both limits.
    pub(super) fn limit_steps(
        self: &Arc<Self>,
        connection: &Connection,
        steps: Option<u64>,
    ) -> Result<()> {
        let Some(steps) = steps else {
            return connection.progress_handler(0, None::<fn() -> bool>);
        };

        self.execution().steps_left = steps;
        let sandbox = Arc::clone(self);
        let is_exceeded = move || {
            let execution = &mut *sandbox.execution();
            if !execution.is_command_running() {
                return false;
            }

            let steps_taken = u64::from(PROGRESS_HANDLER_STEPS);
            if execution.steps_left < steps_taken {
                execution.effects.exceeds_step_limit = true;
            }
            execution.steps_left = execution.steps_left.saturating_sub(steps_taken);
            execution.effects.exceeds_step_limit || execution.exceeded_row_limit().is_some()
        };
        connection.progress_handler(PROGRESS_HANDLER_STEPS.into(), Some(is_exceeded))
    }

    /// Runs a command. Returns its result, and what it has done.
    pub(super) fn run<T>(&self, rules: Rules, command: impl FnOnce() -> T) -> (T, Effects) {
        struct ClearRulesOnDrop<'a>(&'a Sandbox);
        impl Drop for ClearRulesOnDrop<'_> {
            fn drop(&mut self) {
                self.0.execution().rules = None;
            }
        }

        {
            let execution = &mut *self.execution();
            execution.rules = Some(rules);
            execution.rng = None;
            execution.rows.clear();
        }

        let clear_rules = ClearRulesOnDrop(self);
        let result = command();
        drop(clear_rules);
        (result, std::mem::take(&mut self.execution().effects))
    }

    pub(super) fn execution(&self) -> MutexGuard<'_, Execution> {
        lock(&self.execution)
    }
}

impl Execution {
    /// Returns the values that the proposer has added to the current command.
    pub(super) fn inputs(&self) -> Option<ProposerInputs> {
        match self.rules? {
            Rules::Envelope { inputs, .. } => Some(inputs),
            Rules::Legacy => None,
        }
    }

    /// Returns the limit on rows, if the current or the last command has exceeded it.
    pub(super) fn exceeded_row_limit(&self) -> Option<u32> {
        self.row_budget.as_ref()?.exceeded_limit()
    }

    /// Counts a changed row of `table` against the budget, if there is one.
    pub(super) fn count_row(&mut self, table: &str) {
        // This attempt will be repeated, and the servers end it at different rows.
        if !self.effects.disables_foreign_keys
            && let Some(budget) = &mut self.row_budget
        {
            budget.count_row(table);
        }
    }

    fn is_command_running(&self) -> bool {
        self.rules.is_some()
    }

    fn row_changed(&mut self, action: Action, database: &str, table: &str, rowid: i64) {
        let Some(rules) = &self.rules else { return };
        self.effects.writes_max_rowid |= rowid == i64::MAX && action != Action::SQLITE_DELETE;
        self.effects.changes_autoincrement |= table == "sqlite_sequence";
        if matches!(rules, Rules::Envelope { .. }) && database == "main" {
            self.rows.add_rowid(table, rowid, action == Action::SQLITE_INSERT);
            self.count_row(table);
        }
    }
}

/// The number of steps between two calls of the progress handler.
const PROGRESS_HANDLER_STEPS: u16 = 1_000;
