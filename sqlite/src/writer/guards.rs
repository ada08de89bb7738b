//! Watches the statements of a command, through the callbacks of SQLite.
//!
//! Servers batch commands into transactions differently, and reopen their connections at different
//! times. A command that controlled the transaction, or left state in the connection, would
//! therefore make them diverge.

use std::sync::{Arc, Mutex, MutexGuard};

use rand_chacha::ChaCha20Rng;
use rusqlite::Connection;
use rusqlite::hooks::{Action, AuthContext, Authorization};

use super::changes::ChangedRows;
use super::rules;
use crate::envelope::Stamp;
use crate::lock::lock;

/// The state that the callbacks of the writer's connection share.
#[derive(Debug, Default)]
pub(super) struct Guards {
    execution: Mutex<Execution>,
    /// The commit hook and the update hook each hold a clone, so a reference count of 3 shows that
    /// both are still installed.
    hooks: Arc<()>,
}

/// One execution of a command.
#[derive(Debug, Default)]
pub(super) struct Execution {
    /// The rules for the running command. `None` between commands, when the writer runs its own
    /// statements without restrictions.
    pub(super) rules: Option<Rules>,
    /// The source of `random()` and `randomblob()`. Each execution seeds it from the envelope on
    /// first use, so a retry gets the same values.
    pub(super) generator: Option<Box<ChaCha20Rng>>,
    pub(super) seen: Seen,
    pub(super) rows: ChangedRows,
    /// The steps that the command may still take.
    steps_left: u64,
}

/// The rules by which a command is executed. The log entry determines the variant, so all servers
/// use the same one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rules {
    /// The command has no envelope, so an earlier release may apply it, too.
    Legacy,
    Envelope {
        stamp: Stamp,
        is_migration: bool,
        has_foreign_keys: bool,
        /// Earlier commands may have left statements in the cache.
        is_warm: bool,
    },
}

/// The effects of a command that SQLite's callbacks have observed.
#[derive(Debug, Default)]
pub(super) struct Seen {
    /// The command has prepared a statement that may change the schema.
    pub(super) schema_statement: bool,
    /// The command may have left state in the connection, such as statistics or a pragma.
    pub(super) connection_state: bool,
    /// The command has switched foreign keys off, which cannot be done inside a transaction.
    pub(super) foreign_keys_off: bool,
    /// `ALTER` or `DROP` was denied, because cached statements would keep the old columns. The
    /// command must be retried with an empty statement cache.
    pub(super) needs_empty_cache: bool,
    /// Each `name` for which the command may have written to `<name>_config`, the table in which
    /// FTS5 stores its configuration.
    pub(super) configurations: Vec<String>,
    pub(super) largest_rowid: bool,
    /// The command has changed the counter of an `AUTOINCREMENT` column.
    pub(super) sequence: bool,
    pub(super) current_time: bool,
    pub(super) step_limit: bool,
    /// The last statement that was refused, and why.
    pub(super) refusal: Option<String>,
}

impl Guards {
    /// Installs the authorizer. As a side effect, SQLite expires all prepared statements.
    pub(super) fn install_authorizer(self: &Arc<Self>, connection: &Connection) {
        let guards = Arc::clone(self);
        connection.authorizer(Some(move |context: AuthContext<'_>| {
            let execution = &mut *guards.execution();
            match &execution.rules {
                Some(rules) => rules::authorize(rules, &context, &mut execution.seen),
                None => Authorization::Allow,
            }
        }));
    }

    /// Installs the commit hook and the update hook, unless both are still installed. A command may
    /// have replaced them.
    pub(super) fn install_hooks(self: &Arc<Self>, connection: &Connection) {
        if Arc::strong_count(&self.hooks) == 3 {
            return;
        }
        // Veto commits during a command. If `apply` ignores an error that has rolled back the
        // transaction, its next statements would otherwise autocommit, without the applied
        // position.
        let (guards, counted) = (Arc::clone(self), Arc::clone(&self.hooks));
        connection.commit_hook(Some(move || {
            let _until_the_hook_is_replaced = &counted;
            guards.execution().rules.is_some()
        }));
        let (guards, counted) = (Arc::clone(self), Arc::clone(&self.hooks));
        connection.update_hook(Some(move |action, database: &str, table: &str, rowid| {
            let _until_the_hook_is_replaced = &counted;
            guards.execution().row_changed(action, database, table, rowid);
        }));
    }

    /// Interrupts the next command after about `steps` virtual machine steps. `None` removes the
    /// limit.
    pub(super) fn limit_steps(self: &Arc<Self>, connection: &Connection, steps: Option<u64>) {
        let Some(steps) = steps else {
            return connection.progress_handler(0, None::<fn() -> bool>);
        };
        self.execution().steps_left = steps;
        let guards = Arc::clone(self);
        let is_exceeded = move || {
            let execution = &mut *guards.execution();
            if execution.rules.is_some() {
                execution.seen.step_limit |= execution.steps_left < STEPS_PER_CALL.into();
                execution.steps_left = execution.steps_left.saturating_sub(STEPS_PER_CALL.into());
            }
            execution.rules.is_some() && execution.seen.step_limit
        };
        connection.progress_handler(STEPS_PER_CALL.into(), Some(is_exceeded));
    }

    /// Runs a command. Returns its result, and what it has done.
    pub(super) fn run<T>(&self, rules: Rules, command: impl FnOnce() -> T) -> (T, Seen) {
        struct Active<'a>(&'a Guards);
        impl Drop for Active<'_> {
            fn drop(&mut self) {
                self.0.execution().rules = None;
            }
        }
        {
            let execution = &mut *self.execution();
            (execution.rules, execution.generator) = (Some(rules), None);
            execution.rows.clear();
        }
        let also_after_a_panic = Active(self);
        let result = command();
        drop(also_after_a_panic);
        (result, std::mem::take(&mut self.execution().seen))
    }

    pub(super) fn execution(&self) -> MutexGuard<'_, Execution> {
        lock(&self.execution)
    }
}

impl Execution {
    /// Returns the values that the proposer has added to the current command.
    pub(super) fn stamp(&self) -> Option<Stamp> {
        match self.rules? {
            Rules::Envelope { stamp, .. } => Some(stamp),
            Rules::Legacy => None,
        }
    }

    fn row_changed(&mut self, action: Action, database: &str, table: &str, rowid: i64) {
        let Some(rules) = &self.rules else { return };
        self.seen.largest_rowid |= rowid == i64::MAX && action != Action::SQLITE_DELETE;
        self.seen.sequence |= table == "sqlite_sequence";
        if matches!(rules, Rules::Envelope { .. }) && database == "main" {
            self.rows.add_rowid(table, rowid, action == Action::SQLITE_INSERT);
        }
    }
}

/// The number of steps between two calls of the progress handler.
const STEPS_PER_CALL: u16 = 1_000;
