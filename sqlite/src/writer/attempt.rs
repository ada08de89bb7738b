//! One transaction with one or more commands.

use std::sync::Arc;

use kontiki::{BoxError, Bytes, Command, LogId};
use rusqlite::{Connection, Statement, StatementStatus, Transaction, ffi};

use super::changes::RowQueries;
use super::failure::{
    ENDED_TRANSACTION, Failure, Retry, STEP_LIMIT_EXCEEDED, ambiguous_error, classify,
};
use super::foreign_keys::ForeignKeyViolations;
use super::migration::{Migration, Run};
use super::row_budget::RowBudget;
use super::rules::{Effects, Rules};
use super::sandbox::Sandbox;
use super::state::{ConnectionSettings, SchemaCache, has_deferred_keys, schema_cookie};
use crate::activity::LongWork;
use crate::envelope::{Envelope, Operation, ProposerInputs};
use crate::hash::chain;
use crate::history::History;
use crate::progress::IndexedHash;
use crate::response::{self, Rejection};
use crate::schema::{self, Schema};
use crate::server::Server;
use crate::{Error, position, sql};

/// Executes a command. The last argument says which rules apply.
pub(crate) type ApplyFn =
    dyn Fn(&Transaction<'_>, LogId, &[u8], &ProposerInputs) -> Result<Vec<u8>, Error> + Send + Sync;

/// The application's `apply` function, and the formats of a batch's commands and responses.
#[derive(Clone, Copy)]
pub(crate) struct ApplyContext<'a> {
    pub(crate) apply: &'a ApplyFn,
    pub(crate) is_typed: bool,
    /// Whether the commands are wrapped with their proposer's time, random seed and settings.
    pub(crate) has_envelopes: bool,
}

/// How a command is retried. The default is for the first attempt.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RetryMode {
    /// The command gets its own transaction and, if it has an envelope, a freshly reset connection.
    pub(super) has_own_transaction: bool,
    pub(super) ignores_step_limit: bool,
    pub(super) is_without_foreign_keys: bool,
    pub(super) migration_run: Run,
    pub(super) has_moved_temporary_files: bool,
}

pub(super) enum AttemptOutcome {
    /// A prefix of the batch was committed, with these responses.
    Committed(Vec<Bytes>),
    /// The command at this offset in the batch has failed, and the transaction was rolled back.
    Failed { offset: usize, failure: Failure },
}

pub(super) struct Attempt<'a> {
    context: ApplyContext<'a>,
    mode: RetryMode,
    schema_cache: &'a SchemaCache,
    sandbox: &'a Arc<Sandbox>,
    settings: &'a ConnectionSettings,
    server: &'a Server,
    /// The running hash after each envelope.
    hashes: Vec<IndexedHash>,
    /// The foreign key setting with which the connection's flags were last set. `None` if the flags
    /// must be set again, because a command may have changed them.
    foreign_keys_flag: Option<bool>,
    /// The transaction must end with the current command.
    must_commit: bool,
    pub(super) has_prepared_ddl: bool,
    /// Whether a command has left state in the connection that a newly opened connection lacks.
    pub(super) has_changed_connection: bool,
    /// Whether a migration has run, successfully or not.
    pub(super) has_migrated: bool,
    /// Whether that migration has followed the rules of data version 8.
    pub(super) is_version_8_migration: bool,
    /// The history, if the transaction has written it.
    pub(super) history: Option<History>,
    /// Shows a migration in the status, until its transaction has ended.
    long_work: Option<LongWork>,
}

/// The state before a command, which the checks after the command need.
struct StateBeforeCommand<'a> {
    is_version_8: bool,
    max_rowid_tables: Vec<String>,
    migration: Option<Migration<'a>>,
    /// The violated foreign keys, if SQLite does not check them during the command.
    violations: Option<ForeignKeyViolations>,
}

impl StateBeforeCommand<'_> {
    /// Checks the foreign keys after the command, if SQLite has not enforced them during it.
    fn check_foreign_keys(&self, db: &Connection) -> rusqlite::Result<()> {
        if let Some(old_violations) = &self.violations {
            // Since version 8 of the format, old violations in a renamed table do not count as new.
            let follows_renames = self.is_version_8;
            old_violations.check(db, follows_renames)?;
        }
        Ok(())
    }
}

/// The unchecked result of an operation, and the rules and the step limit under which it has run.
struct SandboxRun {
    result: Result<Vec<u8>, Error>,
    rules: Rules,
    effects: Effects,
    max_steps: u64,
}

/// The schema at the end of a transaction.
struct SchemaUpdate {
    schema_version: u32,
    /// `None` if no command can have created or dropped a table.
    has_tables: Option<bool>,
}

/// The response to a command, or why it must be rolled back. The outer error is local to this
/// server, and stops it.
type CommandResult = Result<Result<Vec<u8>, Failure>, Error>;

impl<'a> Attempt<'a> {
    pub(super) fn new(
        context: ApplyContext<'a>,
        mode: RetryMode,
        schema_cache: &'a SchemaCache,
        sandbox: &'a Arc<Sandbox>,
        settings: &'a ConnectionSettings,
        server: &'a Server,
    ) -> Self {
        Self {
            context,
            mode,
            schema_cache,
            sandbox,
            settings,
            server,
            hashes: Vec::new(),
            foreign_keys_flag: None,
            must_commit: false,
            has_prepared_ddl: false,
            has_changed_connection: false,
            has_migrated: false,
            is_version_8_migration: false,
            history: None,
            long_work: None,
        }
    }

    /// Executes a non-empty prefix of `commands`, and commits or rolls back the transaction.
    ///
    /// Each server batches commands differently, so no result may depend on the batching. The
    /// transaction therefore ends early after a command that could affect the next one other than
    /// through the data.
    pub(super) fn run(
        &mut self,
        connection: &Connection,
        transaction: Transaction<'_>,
        commands: &[Command],
    ) -> Result<AttemptOutcome, BoxError> {
        self.must_commit = self.needs_commit_per_command(connection, commands.len())?;

        let mut responses = Vec::with_capacity(commands.len());
        let mut row_queries = RowQueries::new(connection);
        let mut counter_reset = position::prepare_counter_reset(connection)?;
        let mut reprepare_count = None;
        for command in commands {
            // Tell the node which command to report if the state machine fails or hangs.
            command.started();
            // A command must not see the `last_insert_rowid()` and `changes()` of the previous one.
            counter_reset.execute([])?;

            // If SQLite had to prepare that statement again, the previous command may have changed
            // the connection's flags. Note that they must be set again.
            self.detect_changed_flags(&counter_reset, &mut reprepare_count);

            // An error that is local to this server returns here. A failure of the command itself
            // is handled below.
            let command_result = if self.context.has_envelopes {
                self.execute_envelope(&transaction, command, &mut row_queries)?
            } else {
                self.execute_legacy(&transaction, command)?
            };
            match command_result {
                Ok(response) => responses.push(response::applied(&response)),
                Err(failure) => {
                    // If SQLite has also rolled back the earlier commands, this one may have read a
                    // state without them, and must be retried.
                    let offset = responses.len();
                    let failure = retry_if_predecessors_are_lost(connection, offset, failure);
                    return Ok(self.failed_at(offset, failure));
                }
            }

            // End the transaction early if this command could affect the next one.
            if self.must_commit || self.has_changed_connection {
                break;
            }
        }
        drop((row_queries, counter_reset));

        // Commit the commands that were executed.
        self.commit(connection, transaction, commands, responses)
    }

    /// Returns whether deferred foreign keys forbid batching. Only the commit checks them, so the
    /// next command could repair a violation on just those servers that batch both commands.
    fn needs_commit_per_command(
        &self,
        connection: &Connection,
        command_count: usize,
    ) -> rusqlite::Result<bool> {
        if self.context.has_envelopes {
            return Ok(self.schema_cache.has_deferred_keys);
        }
        // The schema cache is not kept current for legacy commands, which have no envelope.
        Ok(command_count > 1 && has_deferred_keys(connection)?)
    }

    /// Makes the next command set the connection's flags again, if the previous one may have
    /// changed them.
    ///
    /// Such a change makes SQLite prepare all statements again, which it counts. `probe` is a
    /// statement that runs before each command, and `last_count` is its count at the last check.
    fn detect_changed_flags(&mut self, probe: &Statement<'_>, last_count: &mut Option<i32>) {
        let count = probe.get_status(StatementStatus::RePrepare);
        if self.foreign_keys_flag.is_some() && *last_count != Some(count) {
            *last_count = Some(count);
            self.foreign_keys_flag = None;
        }
    }

    /// Commits the executed commands, which are those with a response, together with the applied
    /// log position. Then updates the in-memory summary of what this server has applied.
    fn commit(
        &mut self,
        connection: &Connection,
        transaction: Transaction<'_>,
        commands: &[Command],
        responses: Vec<Bytes>,
    ) -> Result<AttemptOutcome, BoxError> {
        // A transaction executes at least one command.
        let last_offset = responses.len() - 1;

        // Storing the position also reads the state of the schema, for the summary below.
        let SchemaUpdate { schema_version, has_tables } =
            self.store_position(connection, &commands[last_offset])?;

        if let Err(error) = transaction.commit() {
            let failure = classify_commit_error(error, responses.len())?;
            return Ok(self.failed_at(last_offset, failure));
        }

        self.set_ending_of_long_work("has ended, and was committed");

        let mut progress = self.server.progress();
        progress.record_commit(commands[last_offset].log_id.index, &self.hashes);
        progress.schema_version = schema_version;
        // Each of these is `None` if the transaction cannot have changed it.
        if let Some(history) = &self.history {
            progress.history = history.clone();
        }
        if let Some(has_tables) = has_tables {
            progress.has_tables = has_tables;
        }
        Ok(AttemptOutcome::Committed(responses))
    }

    fn set_ending_of_long_work(&mut self, ending: &'static str) {
        if let Some(work) = &mut self.long_work {
            work.ending = ending;
        }
    }

    fn failed_at(&mut self, offset: usize, failure: Failure) -> AttemptOutcome {
        // After a rollback of DDL, the connection's in-memory schema may have another order than on
        // a server that has restarted, so the connection needs a reset.
        self.has_changed_connection |= self.has_prepared_ddl && self.context.has_envelopes;

        let is_missing = |reason: &str| {
            reason.contains("no such table")
                && self.server.progress().missing_functions().is_named_in(reason)
        };
        let failure = match failure {
            // The missing table is a table-valued function that other servers may have.
            Failure::Rejected(rejection) if is_missing(&rejection.reason) => {
                Failure::Ambiguous(rejection)
            }
            failure => failure,
        };
        AttemptOutcome::Failed { offset, failure }
    }

    /// Stores the position of `last` and the running hash in the open transaction.
    fn store_position(&self, db: &Connection, last: &Command) -> rusqlite::Result<SchemaUpdate> {
        position::remove_scratch_row(db)?;
        // The position must commit together with the commands. After a crash between two separate
        // commits, the node would apply the commands twice.
        position::set(db, last.log_id)?;
        if let Some(newest) = self.hashes.last() {
            position::set_hash(db, newest.hash)?;
        }

        let has_tables = if self.has_prepared_ddl { Some(schema::has_tables(db)?) } else { None };
        Ok(SchemaUpdate { schema_version: schema::user_version(db)?, has_tables })
    }

    /// Executes a command without an envelope, exactly as the first release does.
    fn execute_legacy(&mut self, db: &Transaction<'_>, command: &Command) -> CommandResult {
        let no_inputs = ProposerInputs::default();
        let apply = || (self.context.apply)(db, command.log_id, &command.data, &no_inputs);
        let (result, effects) = self.sandbox.run(Rules::Legacy, apply);
        self.has_prepared_ddl |= effects.has_ddl;
        let result = check_result(db, result, &Rules::Legacy, &effects)?;
        self.has_changed_connection |= effects.changes_connection;
        if result.is_ok() && effects.has_ddl && has_deferred_keys(db)? {
            self.must_commit = true;
        }
        Ok(result)
    }

    /// Executes a command in an envelope, which adds the proposer's time, random seed and settings.
    /// Rejects effects that would differ between servers, and hashes the changes for the divergence
    /// check.
    ///
    /// The inner error rolls the command back. The outer one is local to this server, and stops it.
    fn execute_envelope(
        &mut self,
        db: &Transaction<'_>,
        command: &Command,
        row_queries: &mut RowQueries<'_>,
    ) -> CommandResult {
        let unknown_envelope =
            || Error::Encoding("the envelope of the command is unknown".to_owned());
        let envelope = Envelope::decode(&command.data).ok_or_else(unknown_envelope)?;
        if let Some(rejection) = old_schema_rejection(db, envelope.inputs.needs)? {
            return Ok(Err(Failure::Rejected(rejection)));
        }
        let before = self.state_before(db, command.log_id, envelope.operation, &envelope.inputs)?;

        let SandboxRun { result, rules, effects, max_steps } =
            self.run_in_sandbox(db, command.log_id, &envelope, &before)?;

        // If the sandbox has interrupted the command, `result` does not count.
        if let Some(failure) = self.interruption(&effects, max_steps) {
            return Ok(Err(failure));
        }

        // Reject inserts into a table with the largest rowid, where SQLite picks random rowids.
        if let Some(rejection) = self.random_rowid_rejection(&before) {
            return Ok(Err(Failure::Rejected(rejection)));
        }

        let response = match check_result(db, result, &rules, &effects)? {
            Ok(response) => response,
            Err(failure) => return Ok(Err(failure)),
        };

        let checked = self.check_and_hash_changes(db, command, &effects, &before, row_queries);
        if let Err(error) = checked {
            let failure = if self.needs_cascading_deletes(&error, &before) {
                Failure::Retry(Retry::WithCascades)
            } else {
                classify(error, &rules, &effects)?
            };
            return Ok(Err(failure));
        }

        // Record a successful migration, or a change of the SQL functions that commands may use.
        self.extend_history(db, envelope.operation, &before)?;
        Ok(Ok(response))
    }

    /// Returns a rejection if the command has inserted into a table that contains the largest
    /// rowid. SQLite picks new rowids at random there, so the servers would diverge.
    fn random_rowid_rejection(&self, before: &StateBeforeCommand<'_>) -> Option<Rejection> {
        let has_inserts = |table: &&String| self.sandbox.execution().rows.has_inserts(table);
        let table = before.max_rowid_tables.iter().find(has_inserts)?;
        let reason = format!("the table {table} has the largest rowid, so {RANDOM_ROWID_MESSAGE}");
        Some(Rejection::new(reason))
    }

    /// Returns whether a migration must be retried with its `PRAGMA foreign_keys = ON` in effect.
    /// In the data versions 8 and 9, it first runs with foreign keys off, so its deletes do not
    /// cascade, and may leave a violation.
    fn needs_cascading_deletes(&self, error: &Error, before: &StateBeforeCommand<'_>) -> bool {
        let Some(migration) = &before.migration else { return false };
        let is_first_run = self.mode.migration_run == Run::First;
        error.is_constraint() && is_first_run && migration.has_second_run()
    }

    /// Runs a command or a migration with the settings that its proposer has put into `envelope`.
    /// The sandbox, a set of SQLite callbacks, denies non-deterministic statements, records side
    /// effects, and limits the steps of SQLite's virtual machine.
    fn run_in_sandbox(
        &mut self,
        db: &Transaction<'_>,
        log_id: LogId,
        envelope: &Envelope<'_>,
        before: &StateBeforeCommand<'_>,
    ) -> rusqlite::Result<SandboxRun> {
        let inputs = envelope.inputs;
        let is_migration = before.migration.is_some();
        // A command that turns foreign keys off runs without them. A migration sets them itself.
        let has_foreign_keys =
            inputs.has_foreign_keys && !self.checks_keys_afterwards(is_migration);

        // The sandbox must know whether statements of earlier commands may be cached, because a
        // schema change makes them stale. A retry in its own transaction begins with empty caches,
        // and a migration bypasses the cache.
        let has_warm_cache = !self.mode.has_own_transaction && !is_migration;
        let rules = Rules::Envelope { inputs, is_migration, has_foreign_keys, has_warm_cache };

        let max_steps = self.step_budget(&inputs);
        // A `max_steps` of 0 means no limit.
        let is_limited = max_steps > 0 && !self.mode.ignores_step_limit;

        self.set_flags(db, has_foreign_keys)?;
        self.sandbox.install_hooks(db)?;
        let budget = |max_rows| RowBudget::new(db, &self.schema_cache.schema, max_rows);
        let row_budget = inputs.max_rows.map(budget).transpose()?;
        // The callback that counts the steps also enforces the budget of rows.
        let steps = if is_limited { Some(max_steps) } else { inputs.max_rows.map(|_| u64::MAX) };
        self.sandbox.execution().row_budget = row_budget;
        self.sandbox.limit_steps(db, steps)?;

        let execute = || self.execute_operation(db, log_id, envelope, before);
        let (result, effects) = self.sandbox.run(rules, execute);

        // Remove SQLite's progress handler, which enforces the step limit. Even without a limit,
        // the command may have installed its own handler, which would interrupt later statements.
        self.sandbox.limit_steps(db, None)?;
        self.record_effects(db, &effects, is_migration);
        Ok(SandboxRun { result, rules, effects, max_steps })
    }

    /// Returns whether an operation may run without SQLite's enforcement of foreign keys, so that
    /// some violations can only be found afterwards.
    fn checks_keys_afterwards(&self, is_migration: bool) -> bool {
        is_migration || self.mode.is_without_foreign_keys
    }

    /// Returns the step limit for this attempt.
    ///
    /// Step counts vary slightly with each server's caches. So the first attempt gets only half of
    /// the limit, and a command that exceeds it is retried with empty caches and the full limit.
    /// Otherwise, one server could accept a command that another one interrupts.
    fn step_budget(&self, inputs: &ProposerInputs) -> u64 {
        if self.mode.has_own_transaction { inputs.max_steps } else { inputs.max_steps / 2 }
    }

    /// Calls the application's `apply`, or runs the prepared migration. Returns the response. A
    /// metadata update, or a duplicate proposal of a migration, executes no SQL here.
    fn execute_operation(
        &self,
        db: &Transaction<'_>,
        log_id: LogId,
        envelope: &Envelope<'_>,
        before: &StateBeforeCommand<'_>,
    ) -> Result<Vec<u8>, Error> {
        if let Operation::Command(data) = envelope.operation {
            return (self.context.apply)(db, log_id, data, &envelope.inputs);
        }
        if let Some(migration) = &before.migration {
            migration.run(db, self.mode.migration_run)?;
        }
        Ok(Vec::new())
    }

    /// Captures the state before an operation, against which its changes are checked afterwards. If
    /// the operation is the next schema migration, also prepares that migration.
    fn state_before<'b>(
        &mut self,
        db: &Connection,
        log_id: LogId,
        operation: Operation<'b>,
        inputs: &ProposerInputs,
    ) -> rusqlite::Result<StateBeforeCommand<'b>> {
        let is_version_8 = inputs.is_version_8;
        let migration = self.prepare_migration(db, log_id, operation, inputs)?;

        // Tables that contain the rowid `i64::MAX` get random rowids, so inserts must be rejected.
        let max_rowid_tables = self.schema_cache.max_rowid_tables(db)?;

        // If SQLite does not enforce the foreign keys, the violations are counted before and after.
        // Both counts read whole tables, and an empty migration cannot change them.
        let is_empty = migration.as_ref().is_some_and(|migration| sql::is_empty(migration.sql));
        let checks_keys = inputs.has_foreign_keys
            && self.mode.migration_run != Run::AsInPlainSqlite
            && self.checks_keys_afterwards(migration.is_some())
            && !is_empty;
        let violations = if checks_keys { Some(ForeignKeyViolations::count(db)?) } else { None };
        Ok(StateBeforeCommand { is_version_8, max_rowid_tables, migration, violations })
    }

    /// Prepares `operation` if it is the next schema migration. Several servers may propose the
    /// same migration, so this returns `None` for duplicates, as for other kinds of operations.
    fn prepare_migration<'b>(
        &mut self,
        db: &Connection,
        log_id: LogId,
        operation: Operation<'b>,
        inputs: &ProposerInputs,
    ) -> rusqlite::Result<Option<Migration<'b>>> {
        let Operation::Migrate { number, failed_attempts, sql } = operation else {
            return Ok(None);
        };
        if schema::user_version(db)?.checked_add(1) != Some(number) {
            return Ok(None);
        }

        // Since version 8 of the format, a proposal counts the failed attempts before it, so that
        // its duplicates do not repeat a failed migration.
        let is_version_8 = inputs.is_version_8;
        if is_version_8 && self.server.progress().history.failed_attempts(number) != failed_attempts
        {
            return Ok(None);
        }

        self.long_work = self.server.begin_long_work(format!("migration {number}"), log_id);
        self.set_ending_of_long_work("has ended, and was rolled back");
        self.has_migrated = true;
        self.is_version_8_migration = is_version_8;

        // `Migration::new` notes which tables and views are already unusable. That must not depend
        // on the connection flags that the previous command has left.
        let has_foreign_keys = false;
        self.set_flags(db, has_foreign_keys)?;
        Migration::new(db, number, sql, *inputs).map(Some)
    }

    fn set_flags(&mut self, db: &Connection, has_foreign_keys: bool) -> rusqlite::Result<()> {
        if self.foreign_keys_flag != Some(has_foreign_keys) {
            self.foreign_keys_flag = Some(has_foreign_keys);
            let is_defensive = !self.schema_cache.schema.has_false_shadow_table;
            self.settings.set_flags(db, is_defensive, has_foreign_keys)?;
        }
        Ok(())
    }

    /// Adds a successful migration or an agreement of the members to the history: the replicated
    /// record of migrations and usable SQL functions, which exists since data version 8. Uses the
    /// transaction of the operation, so that no crash separates the two.
    fn extend_history(
        &mut self,
        db: &Connection,
        operation: Operation<'_>,
        before: &StateBeforeCommand<'_>,
    ) -> Result<(), Error> {
        let migration = before.migration.as_ref().filter(|migration| migration.inputs.is_version_8);
        if migration.is_none() && !matches!(operation, Operation::Record(_)) {
            return Ok(());
        }

        let history = self.history.insert(self.server.progress().history.clone());
        if let Some(migration) = migration {
            history.add_success(migration.number, migration.sql);
        }
        if let Operation::Record(json) = operation {
            let agreement =
                serde_json::from_slice(json).map_err(|error| Error::Encoding(error.to_string()))?;
            history.add_agreement(agreement, schema::user_version(db)?);
        }

        // The next command needs a connection with the new functions.
        self.must_commit = true;
        Ok(history.store(db)?)
    }

    /// Returns the failure if the authorizer or a limit has interrupted the command. It
    /// overrides the command's result, because `apply` may have ignored the error.
    fn interruption(&self, effects: &Effects, max_steps: u64) -> Option<Failure> {
        // Each server is interrupted at another row, but all of them beyond the limit. A command
        // that needs empty caches has not done all of its work yet.
        if let Some(max_rows) = self.sandbox.execution().exceeded_row_limit() {
            return Some(match effects.needs_empty_cache {
                true => Failure::Retry(Retry::AloneInTransaction),
                false => Failure::Rejected(Rejection::for_too_many_rows(max_rows)),
            });
        }

        if effects.disables_foreign_keys {
            return Some(Failure::Retry(Retry::WithoutForeignKeys));
        }

        let needs_full_limit = effects.exceeds_step_limit && !self.mode.has_own_transaction;
        if effects.needs_empty_cache || needs_full_limit {
            return Some(Failure::Retry(Retry::AloneInTransaction));
        }

        if effects.exceeds_step_limit {
            let reason = format!("the command has exceeded the limit of {max_steps} steps");
            return Some(ambiguous_error(STEP_LIMIT_EXCEEDED, reason));
        }
        None
    }

    fn record_effects(&mut self, db: &Connection, effects: &Effects, is_migration: bool) {
        self.has_prepared_ddl |= effects.has_ddl;
        // Reset after a migration, too. Statements that only a migration may use must not stay
        // cached, because a cached statement is not authorized again.
        self.has_changed_connection |= effects.changes_connection || is_migration;

        // FTS5 caches its configuration in the connection, even if the change is rolled back.
        let is_virtual = |name| self.schema_cache.schema.virtual_tables.contains(name);
        self.has_changed_connection |= effects.reconfigured_tables.iter().any(is_virtual);

        if effects.reads_current_time && self.schema_cache.has_stat4 {
            // With `sqlite_stat4`, the planner evaluates `'now'` when it prepares a statement. A
            // cached plan could then differ from the plan on a server that has restarted.
            db.flush_prepared_statement_cache();
        }
    }

    /// Checks that a command has left no new foreign key violation, and no use of the current time
    /// that SQLite forbids. Then adds its changes to the running hash, which covers the commands so
    /// far, and which the servers compare to detect divergence.
    fn check_and_hash_changes(
        &mut self,
        db: &Connection,
        command: &Command,
        effects: &Effects,
        before: &StateBeforeCommand<'_>,
        row_queries: &mut RowQueries<'_>,
    ) -> Result<(), Error> {
        const UNCHANGED_SCHEMA_HASH: u64 = 0;

        let change_count = db.changes();
        if let Some(migration) = &before.migration {
            // Drop the script's temporary objects, and check that it has not broken the schema.
            migration.finish(db)?;
        }

        let new_schema = self.load_schema_if_changed(db)?;
        let has_new_schema = new_schema.is_some();
        let schema = new_schema.as_ref().unwrap_or(&self.schema_cache.schema);

        // Full-text indexes buffer their changes. Without a flush, what the next command sees would
        // depend on whether this server commits in between.
        if !schema.virtual_tables.is_empty() {
            flush_full_text_indexes(db)?;
        }

        before.check_foreign_keys(db)?;

        // Take the keys of the changed rows out of their mutex until they are hashed, because the
        // queries below may call SQL functions that lock it.
        let mut changed_rows = std::mem::take(&mut self.sandbox.execution().rows);
        if effects.reads_current_time
            && let Some(call) = changed_rows.find_forbidden_now(db, schema, has_new_schema)?
        {
            let place = "an index, a CHECK constraint or a generated column";
            return Err(Error::rejected(format!(
                "non-deterministic use of 'now' in {place}: {call}"
            )));
        }

        // Hash the changed rows, and the schema if it has changed. `row_queries` was prepared for
        // the old schema, so a new schema needs new queries.
        let (rows_hash, schema_hash) = if has_new_schema {
            (changed_rows.hash(&mut RowQueries::new(db), schema)?, schema::hash(db)?)
        } else {
            (changed_rows.hash(row_queries, schema)?, UNCHANGED_SCHEMA_HASH)
        };
        self.sandbox.execution().rows = changed_rows;

        let index = command.log_id.index;
        let outcome = [index, change_count, rows_hash, schema_hash].map(u64::to_le_bytes);
        self.extend_running_hash(index, outcome.as_flattened());
        Ok(())
    }

    /// Returns the new schema if the command has changed it, and then marks the connection for a
    /// reset.
    fn load_schema_if_changed(&mut self, db: &Connection) -> rusqlite::Result<Option<Schema>> {
        if !self.has_prepared_ddl || schema_cookie(db)? == self.schema_cache.schema_cookie {
            return Ok(None);
        }
        self.has_changed_connection = true;
        Schema::load(db).map(Some)
    }

    /// Adds the `outcome` of the command at `index` to the running hash.
    fn extend_running_hash(&mut self, index: u64, outcome: &[u8]) {
        let previous_hash = match self.hashes.last() {
            Some(previous) => previous.hash,
            None => self.server.progress().hash(),
        };
        self.hashes.push(IndexedHash { index, hash: chain(previous_hash, outcome) });
    }
}

/// Returns a rejection if a command `needs` a migration that has not run.
///
/// Its proposer has checked that, but the restore of an older backup may have overtaken the
/// command. The command cannot wait, because the migration comes after it in the log.
fn old_schema_rejection(db: &Connection, needs: u32) -> rusqlite::Result<Option<Rejection>> {
    if needs == 0 {
        return Ok(None);
    }
    let schema_version = schema::user_version(db)?;
    Ok((schema_version < needs).then(|| Rejection::for_old_schema(needs, schema_version)))
}

/// Turns the result of the application's `apply` into the command's response, or into the failure
/// for which it is rolled back. A failure is ambiguous if only the peers can tell whether all
/// servers get it. The outer error is local to this server, and stops it.
fn check_result(
    db: &Connection,
    result: Result<Vec<u8>, Error>,
    rules: &Rules,
    effects: &Effects,
) -> CommandResult {
    // After the largest rowid, SQLite picks rowids at random, so the servers would diverge.
    if effects.writes_max_rowid {
        let reason = format!("after the largest rowid, {RANDOM_ROWID_MESSAGE}");
        return Ok(Err(Failure::Rejected(Rejection::new(reason))));
    }

    let failure = match result {
        // Autocommit mode shows that an error has rolled back the transaction, and `apply` has
        // ignored it. That error may be deterministic (`ON CONFLICT ROLLBACK`) or local (the disk).
        Ok(_) if db.is_autocommit() => {
            let reason = "`apply` has ignored an error that ended the transaction".to_owned();
            return Ok(Err(ambiguous_error(ENDED_TRANSACTION, reason)));
        }
        Ok(response) => return Ok(Ok(response)),
        Err(error) => classify(error, rules, effects)?,
    };

    // Legacy commands keep their failure even after a rollback, as in older releases.
    if db.is_autocommit() && !rules.is_legacy() {
        return Ok(Err(reclassify_after_rollback(failure)));
    }
    Ok(Err(failure))
}

/// Makes a rejection ambiguous if it does not explain why SQLite has rolled back the transaction.
///
/// A constraint violation can cause a rollback, and does so on all servers. With any other
/// rejection, `apply` has ignored an earlier error, which may be local.
fn reclassify_after_rollback(failure: Failure) -> Failure {
    match failure {
        Failure::Rejected(Rejection { reason, code }) if !is_constraint_violation(code) => {
            ambiguous_error(ENDED_TRANSACTION, reason)
        }
        failure => failure,
    }
}

/// Replaces the `failure` of the command at `offset` by a retry if SQLite has rolled back earlier
/// commands of the batch, which autocommit mode shows. The command may then have read a state
/// without them, so it must run again after they are committed.
fn retry_if_predecessors_are_lost(db: &Connection, offset: usize, failure: Failure) -> Failure {
    if db.is_autocommit() && offset > 0 {
        Failure::Retry(Retry::FirstInTransaction)
    } else {
        failure
    }
}

/// Makes full-text indexes write their pending changes, which they do at each savepoint. Otherwise,
/// what the next command sees would depend on whether this server has committed in between.
fn flush_full_text_indexes(db: &Connection) -> rusqlite::Result<()> {
    for sql in ["SAVEPOINT _kontiki", "RELEASE _kontiki"] {
        db.prepare_cached(sql)?.execute([])?;
    }
    Ok(())
}

/// Turns the failed commit of `command_count` commands into a failure of the last one.
fn classify_commit_error(error: rusqlite::Error, command_count: usize) -> Result<Failure, Error> {
    // No command is running, so pass the rules and effects that enable no special cases.
    let failure = classify(error.into(), &Rules::Legacy, &Effects::default())?;

    Ok(match failure {
        // A deferred foreign key is violated. A command that can cause this ends its transaction,
        // so it is the last one.
        Failure::Rejected(rejection) if is_constraint_violation(rejection.code) => {
            Failure::Rejected(rejection)
        }
        // Other errors may come from any command, because the commit flushes full-text indexes for
        // the whole batch. Split off the last command, until the failing one is alone.
        _ if command_count > 1 => Failure::Retry(Retry::AloneInTransaction),
        failure => failure,
    })
}

fn is_constraint_violation(code: i32) -> bool {
    crate::error::primary_code(code) == ffi::SQLITE_CONSTRAINT
        && code != ffi::SQLITE_CONSTRAINT_COMMITHOOK
}

const RANDOM_ROWID_MESSAGE: &str = "the next one differs between servers";
