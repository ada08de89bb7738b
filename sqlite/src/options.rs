//! The settings of a database.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use rusqlite::Connection;

use crate::history::{self, History};
use crate::{Error, sql};

/// The path and the settings of a replicated database.
///
/// ```
/// let folded = |a: &str, b: &str| a.to_lowercase().cmp(&b.to_lowercase());
/// let options = kontiki_sqlite::Options::new("data/shop.db")
///     .migrations(["CREATE TABLE users (name TEXT COLLATE folded)"])
///     .on_connect(move |db| db.create_collation("folded", folded));
/// ```
#[derive(Clone)]
pub struct Options {
    pub(crate) path: PathBuf,
    pub(crate) migrations: Vec<String>,
    /// The checksum of each migration.
    pub(crate) checksums: Vec<u64>,
    /// The number and the checksum of each script that a migration replaces.
    pub(crate) replaced_scripts: BTreeSet<(u32, u64)>,
    /// The disk space that migrations need, by their numbers, if it is not to be estimated.
    pub(crate) migration_bytes: BTreeMap<u32, u64>,
    pub(crate) migrates_unversioned_files: bool,
    pub(crate) on_connect: Arc<OnConnect>,
    pub(crate) has_foreign_keys: bool,
    /// The limit for the steps of SQLite's virtual machine per command, or 0 for none.
    pub(crate) max_steps: u64,
    pub(crate) max_wal_bytes: u64,
}

type OnConnect = dyn Fn(&Connection) -> rusqlite::Result<()> + Send + Sync;

impl Options {
    /// Creates the default settings for the file at `path`. Each server needs its own file.
    ///
    /// kontiki never overwrites a file that has tables but has never belonged to a cluster:
    ///
    /// - A single server with an empty data directory replicates the file's content.
    /// - A server that is to bootstrap a cluster together with others refuses to start, because
    ///   their files could differ.
    /// - A server that joins a cluster renames the file to `NAME.kept-1`, and logs a warning.
    ///
    /// A server with a list of servers queries them to distinguish the last two cases. Their
    /// cluster must respond within five election timeouts.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            migrations: Vec::new(),
            checksums: Vec::new(),
            replaced_scripts: BTreeSet::new(),
            migration_bytes: BTreeMap::new(),
            migrates_unversioned_files: false,
            on_connect: Arc::new(|_| Ok(())),
            has_foreign_keys: true,
            max_steps: 0,
            max_wal_bytes: 1 << 30,
        }
    }

    /// Sets the SQL scripts that create and change the schema. They are numbered from 1, and a new
    /// release only appends to them. `PRAGMA user_version` has the number of the last one that has
    /// run. A server does not start if its script for a successful migration has changed, unless
    /// the release [declares](Self::replaces_migration) that change. For a database without a
    /// history of migrations, the cluster records the list on which all members agree.
    ///
    /// The number of migrations is the [version of the application](kontiki::Version). Each
    /// migration runs once for the cluster, in the background, when all servers have a release that
    /// contains it. It runs in one transaction.
    ///
    /// A script must fit in [`max_command_bytes`](kontiki::Config::max_command_bytes). Otherwise,
    /// the first upgraded server refuses to start, while you can still roll it back.
    ///
    /// # SQL in migrations
    ///
    /// - Temporary tables are permitted.
    /// - `BEGIN`, `COMMIT`, `VACUUM`, and pragmas such as `journal_mode` are ignored.
    /// - A script fails if it leaves a table, view or trigger that needs a missing function. If an
    ///   earlier release of the application has created such an object, the server only warns, so
    ///   that a migration can drop it.
    ///
    /// # Foreign keys
    ///
    /// A migration enforces foreign keys as plain SQLite does, with `CASCADE`, `SET NULL`, `SET
    /// DEFAULT` and `RESTRICT`. Each script begins with the setting of
    /// [`foreign_keys`](Self::foreign_keys), and `PRAGMA foreign_keys` changes it for the rest of
    /// the script. The pragma takes effect even after `BEGIN`, where plain SQLite ignores it.
    ///
    /// A script fails if it leaves a new violation behind, even with the pragma off, unless you set
    /// `foreign_keys(false)`. Deferred keys are checked at the end of the script. To copy rows that
    /// already violate a key, turn the pragma off.
    ///
    /// Unlike in plain SQLite, the `DROP TABLE` of a
    /// [rebuild](https://sqlite.org/lang_altertable.html#otheralter) keeps the rows that refer to
    /// the table. A drop counts as part of a rebuild if the same script copies from the table
    /// before the drop, fills a table of that name from a query after the drop, or renames a table
    /// to that name. Any other `DROP TABLE` cascades. [`check_migrations`](Self::check_migrations)
    /// warns if a rebuild, or the place of a pragma, leads to another result in plain SQLite.
    #[must_use]
    pub fn migrations(mut self, scripts: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.migrations = scripts.into_iter().map(Into::into).collect();
        self.checksums = self.migrations.iter().map(|sql| history::checksum(sql)).collect();
        self
    }

    /// Declares that the script of migration `number` replaces an earlier one with this `checksum`,
    /// which [`Error::ChangedMigration`] prints. Call this once for each earlier script.
    ///
    /// A database in which the earlier script has succeeded runs nothing again, and keeps the old
    /// checksum in its history. Any other one gets the new script, also after the restore of an
    /// older backup. Later migrations and commands must therefore work with the results of both.
    ///
    /// You can also withdraw a script in the middle of a rollout, because a migration waits while
    /// the members have different scripts. Deploy the correction to the remaining servers first. If
    /// a member with different scripts goes offline, the migration keeps waiting until that member
    /// returns or is removed. A script that is already in the log always runs as it was logged.
    ///
    /// ```
    /// let options = kontiki_sqlite::Options::new("data/shop.db")
    ///     .migrations(["CREATE TABLE users (name, active)", "DELETE FROM users WHERE NOT active"])
    ///     .replaces_migration(2, 0x5d3c_19a0_7be4_f281);
    /// ```
    #[must_use]
    pub fn replaces_migration(mut self, number: u32, checksum: u64) -> Self {
        self.replaced_scripts.insert((number, checksum));
        self
    }

    /// Sets the free disk space that migration `number` needs, instead of kontiki's estimate. The
    /// migration waits while a reachable server has less. With 0, it does not wait.
    ///
    /// The estimate considers the tables that the script names, but not the effects of triggers and
    /// cascades. An `UPDATE` or a `DELETE` may also keep the old pages in a temporary file.
    ///
    /// [`check_migrations`](Self::check_migrations) measures the real need. The setting of any one
    /// server can start the migration, and if it is too low, commands wait until there is space.
    #[must_use]
    pub fn migration_space(mut self, number: u32, bytes: u64) -> Self {
        self.migration_bytes.insert(number, bytes);
        self
    }

    /// Confirms that an existing or imported file whose `user_version` is 0 has had no migration.
    ///
    /// A SQL dump loses that number. So by default, such a file is refused if a migration changes
    /// rows, or drops or renames tables or columns, which it might then do a second time.
    #[must_use]
    pub fn migrate_unversioned_files(mut self) -> Self {
        self.migrates_unversioned_files = true;
        self
    }

    /// Sets a function that prepares each new connection, for example with functions, collations
    /// or `PRAGMA cache_size`. Some connections are read-only. `PRAGMA optimize`, an exclusive
    /// `locking_mode`, and any `journal_mode` but WAL are ignored. So is `max_page_count`, because
    /// the servers would not reach it at the same command.
    ///
    /// It must do the same on all servers, and must not change the database. Its functions must be
    /// deterministic.
    ///
    /// # Changing functions between releases
    ///
    /// The cluster records which functions commands may use, so that a server with a newer release
    /// does not apply a command that the others have rejected. A function is identified by its name
    /// and its number of arguments. Reads can use all functions of their server. The servers
    /// exchange the names in a message of 32 KiB, which permits about 1,500 functions.
    ///
    /// - **Adding a function.** Commands that use it are rejected until all running members have
    ///   it.
    /// - **Removing a function.** Remove all its uses one release earlier. A server without the
    ///   function stops at a command that uses it, and does not start if the schema needs it. Once
    ///   a quorum lacks the function, such commands are rejected. While a member is offline,
    ///   they wait instead, because it may still have the function.
    /// - **Replacing a built-in function.** `like`, `lower` and `upper` switch to the replacement
    ///   when all running members have it. For any other built-in function, an upgraded server
    ///   stops at a command that uses the function before then.
    /// - **Changing the results of a function, or adding a tokenizer.** The cluster cannot see
    ///   this, and its servers may diverge. Give the new function another name, and use a tokenizer
    ///   only in a later release.
    #[must_use]
    pub fn on_connect(
        mut self,
        prepare: impl Fn(&Connection) -> rusqlite::Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.on_connect = Arc::new(prepare);
        self
    }

    /// Sets whether the commands and migrations that this server proposes enforce foreign keys.
    /// Default: `true`, unlike in plain SQLite.
    #[must_use]
    pub fn foreign_keys(mut self, are_enforced: bool) -> Self {
        self.has_foreign_keys = are_enforced;
        self
    }

    /// Limits the work of each command that this server proposes, in steps of SQLite's virtual
    /// machine. All servers reject a command that needs more. Default: no limit. Minimum: one
    /// million. Migrations have no limit.
    ///
    /// A command that needs more than half of the limit is run a second time with empty caches,
    /// so that all servers count the same steps.
    #[must_use]
    pub fn max_steps(mut self, steps: u64) -> Self {
        self.max_steps = steps.max(MIN_STEPS);
        self
    }

    /// Sets the size of the write-ahead log (WAL) above which reads and stalled backups are
    /// cancelled, because they prevent checkpoints. Default: 1 GiB. Minimum: 1 MiB.
    ///
    /// SQLite cannot reset the WAL while reads keep overlapping. When the WAL exceeds 64 MiB, the
    /// server therefore first delays new reads for up to a second.
    ///
    /// The server cannot end another process's transaction, or a read closure that waits between
    /// its queries. In those cases, it logs a warning, and the WAL grows beyond this limit.
    #[must_use]
    pub fn max_wal_bytes(mut self, bytes: u64) -> Self {
        self.max_wal_bytes = bytes.max(1 << 20);
        self
    }

    pub(crate) fn checksum(&self, number: u32) -> Option<u64> {
        self.checksums.get(number.checked_sub(1)? as usize).copied()
    }

    /// Returns the version of the schema after all migrations.
    pub(crate) fn schema_version(&self) -> u32 {
        u32::try_from(self.migrations.len()).unwrap_or(u32::MAX)
    }

    /// Returns an error if this release has another script for a migration that is part of the
    /// schema, and does not declare that. Its later scripts may be ones that have run already.
    pub(crate) fn check_history(
        &self,
        history: &History,
        schema_version: u32,
    ) -> Result<(), Error> {
        for (number, own) in (1..=schema_version).zip(&self.checksums) {
            let Some(&checksum) = history.checksums.get(&number) else { continue };
            if checksum != *own && !self.replaced_scripts.contains(&(number, checksum)) {
                return Err(Error::ChangedMigration { number, checksum });
            }
        }
        Ok(())
    }

    /// Says which migrations will run on a restored database with this schema, if any.
    pub(crate) fn describe_pending(&self, schema_version: u32) -> Option<String> {
        let last = self.schema_version();
        let pending = match last.saturating_sub(schema_version) {
            0 => return None,
            1 => format!("migration {last}"),
            _ => format!("migrations {} to {last}", schema_version + 1),
        };
        Some(format!(
            "the restored database has schema {schema_version}, so {pending} of this release will \
             run on it"
        ))
    }

    /// Returns an error if a file with tables and this `user_version` may have lost its real one.
    pub(crate) fn check_version_not_lost(&self, version: u32) -> Result<(), String> {
        if version > 0 || self.migrates_unversioned_files {
            return Ok(());
        }
        match (1_u32..).zip(&self.migrations).find(|(_, script)| sql::may_change_data(script)) {
            None => Ok(()),
            Some((number, _)) => Err(format!(
                "the file has tables, but its user_version is 0, as after a SQL dump, so migration \
                 {number} might change its data a second time; {VERSION_ADVICE}, or confirm that \
                 it has none with `Options::migrate_unversioned_files`"
            )),
        }
    }

    /// Returns an error if the `user_version` of an imported file is above the last migration. Such
    /// a file uses the field for another purpose, and all migrations would be skipped silently.
    pub(crate) fn check_imported_version(&self, version: u32) -> Result<(), String> {
        match self.schema_version() {
            known if known == 0 || version <= known => Ok(()),
            known => Err(format!(
                "its user_version is {version}, but the last migration is {known}; {VERSION_ADVICE}"
            )),
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options").field("path", &self.path).finish_non_exhaustive()
    }
}

/// The advice for a file whose schema does not come from the migrations.
pub(crate) const VERSION_ADVICE: &str =
    "set `PRAGMA user_version` to the number of migrations that the schema already has";
/// The lowest step limit. Each cached statement shifts the step count by up to 1,000, and the
/// writer's safety margin, half of the limit, must be far larger than that.
const MIN_STEPS: u64 = 1_000_000;
