//! Replaces the content of the database in one step. After a crash, there is either the complete
//! old content, or the complete new one.
//!
//! Renaming the new file is fastest. But a connection that stays open would keep the old file, and
//! share the WAL of the new one. If there is such a connection, the new pages are copied into the
//! old file in one transaction instead, which no reader delays.
//!
//! An imported database is first renamed to preserve it. A crash right after that leaves no
//! database at the path, which is safe because the imported one had applied no command.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use kontiki::BoxError;
use rusqlite::{Connection, ffi};

use super::paths::{
    REPLACEMENT_SUFFIX, ScratchDatabase, remove_database, remove_journals, sync_parent,
};
use super::readers::{ReadPause, ReaderKind};
use super::retired::RetiredFileLock;
use super::{DatabaseFiles, integrity, wal};
use crate::error::has_code;
use crate::lock::lock;
use crate::writer::Writer;
use crate::{Error, connect};

impl DatabaseFiles {
    /// Replaces the database by the one that `write` creates in the given empty file.
    pub(crate) fn replace(
        &self,
        write: impl FnOnce(File, &Path) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        self.with_scratch_file(|file, new| {
            write(file, new)?;
            // Without this fsync, a power failure after the rename could leave a partly written
            // database, with the old one already gone.
            File::options().write(true).open(new)?.sync_all()?;

            let mut writer = lock(&self.writer);
            writer.as_ref().ok_or(Error::Closed)?;
            // A snapshot that is being sent would otherwise mix pages of the old and the new file.
            self.readers.cancel(ReaderKind::Scan);
            self.install_when_it_fits(new, &mut writer)
        })
    }

    /// Installs the file `new`. If only a copy into the old file is possible, and the disk has no
    /// space for it, waits for that space or for the end of the other connection.
    fn install_when_it_fits(
        &self,
        new: &Path,
        writer: &mut Option<Writer>,
    ) -> Result<(), BoxError> {
        let server = &self.server;
        let is_running = || server.peers().is_ok_and(|peers| !peers.is_stopping());
        let mut wait = None;
        let needed_bytes = fs::metadata(new)?.len();
        loop {
            let error = match self.install_file(new, writer) {
                Err(error) if error.is::<CopyDoesNotFit>() => error,
                result => return result,
            };
            if !is_running() {
                return Err(error);
            }

            if wait.is_none() {
                server.report(error.to_string());
                let name = "the wait for disk space".to_owned();
                wait = Some(server.activity.begin(server.runtime()?, name, error.to_string()));
            }

            // Each attempt interrupts the reads, so it is rare unless there is room.
            for _ in 0..MAX_CHECKS_PER_ATTEMPT {
                #[expect(clippy::disallowed_methods, reason = "this thread may block")]
                std::thread::sleep(SPACE_CHECK_INTERVAL);
                let room_bytes = server.measure_disk().map_or(0, |usage| usage.room_bytes());
                if room_bytes >= needed_bytes || !is_running() {
                    break;
                }
            }
        }
    }

    /// Calls `work` with an empty scratch file beside the database, and removes the file
    /// afterwards.
    pub(crate) fn with_scratch_file(
        &self,
        work: impl FnOnce(File, &Path) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        let new = ScratchDatabase(self.path_with_suffix(REPLACEMENT_SUFFIX));
        remove_database(&new.0)?;
        work(self.create_replacement(&new.0)?, &new.0)
    }

    /// Makes the file `new` the database, with the first method that works: a rename under an
    /// exclusive lock, a copy into the old file, or that rename after all reads were cancelled.
    fn install_file(&self, new: &Path, writer: &mut Option<Writer>) -> Result<(), BoxError> {
        // The rename is fastest, but needs all connections to be closed, also in other processes.
        // New reads wait until `pause` is dropped.
        if let Some(pause) = self.readers.pause(wal::READER_DRAIN_TIMEOUT) {
            pause.close_connections();
            close_writer(writer);
            if let Some(file_lock) = RetiredFileLock::lock(self.path()) {
                return self.rename(new, file_lock, &pause, writer);
            }
            // Another connection uses the file, so reopen the writer for the next method.
            self.reopen_writer_or_fail_reads(writer, &pause)?;
        }

        // If the user has supplied (imported) the old file, it may be the only copy of its data. Do
        // not overwrite it or take it from its readers, as the remaining methods would.
        if self.server.progress().is_imported() {
            return Err("the database has content that is not from this cluster, and is open \
                        elsewhere; close it there, or give this server an empty database"
                .into());
        }

        // The copy works despite open connections, unless the old file is corrupt or has another
        // page size.
        let old_connection = &writer.as_ref().ok_or(Error::Closed)?.connection;
        let is_copied = self.try_copy_in_place(new, old_connection)?;
        if is_copied {
            close_writer(writer);
            return self.open_writer(writer);
        }

        self.cancel_reads_and_rename(new, writer)
    }

    /// Copies the file `new` into the database that `old` has open. Returns `false` if that
    /// database cannot take the pages, so that its file must be replaced.
    fn try_copy_in_place(&self, new: &Path, old: &Connection) -> Result<bool, BoxError> {
        // WAL mode cannot change the page size.
        if connect::page_size(old)? != connect::page_size(&Connection::open(new)?)? {
            return Ok(false);
        }

        // All pages pass through the WAL. An attempt without room would fill the disk each time.
        let needed_bytes = fs::metadata(new)?.len();
        if self.server.measure_disk().is_some_and(|usage| usage.room_bytes() < needed_bytes) {
            return Err(CopyDoesNotFit.into());
        }

        match self.copy_in_place(new) {
            Ok(()) => Ok(true),
            Err(error) if self.is_lack_of_space(&error) => {
                let _ = self.try_truncate_wal(old);
                Err(CopyDoesNotFit.into())
            }
            // SQLite cannot write to a corrupt file.
            Err(error) if integrity::is_corruption(&error) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn is_lack_of_space(&self, error: &rusqlite::Error) -> bool {
        has_code(error, ffi::SQLITE_FULL)
            || (has_code(error, ffi::SQLITE_IOERR) && self.is_at_quota())
    }

    /// Cancels all reads of this process, and renames `new` over the database. Fails if another
    /// process has the database open.
    fn cancel_reads_and_rename(
        &self,
        new: &Path,
        writer: &mut Option<Writer>,
    ) -> Result<(), BoxError> {
        let old_connection = &writer.as_ref().ok_or(Error::Closed)?.connection;
        // Cancel reads and whole-database scans until all have ended. New ones can begin until
        // `pause` blocks them, so one round may not be enough.
        let pause = loop {
            self.readers.cancel(ReaderKind::Read);
            self.readers.cancel(ReaderKind::Scan);
            if let Some(pause) = self.readers.pause(wal::READER_DRAIN_TIMEOUT) {
                break pause;
            }
        };
        pause.close_connections();

        // The rename deletes the old WAL first. If that WAL still had commits, a crash before the
        // new file is in place would leave the old database without them.
        let is_wal_empty = wal::checkpoint_and_truncate(old_connection)?;
        if !is_wal_empty {
            return Err("another program reads the database; end its transaction".into());
        }
        close_writer(writer);

        // Lock other processes out of the old file. SQLite finds the WAL by name, so a process that
        // kept the old file open would use the WAL of the new file, and corrupt it.
        let Some(file_lock) =
            RetiredFileLock::lock_even_if_corrupt(self.path(), wal::READER_DRAIN_TIMEOUT)
        else {
            // Continue with the old file. If it cannot be reopened, reads must fail.
            if self.open_writer(writer).is_err() {
                pause.fail_future_reads();
            }
            return Err("another program has the database open, and the file must be replaced, \
                        because it is corrupt or gets another page size; stop that program, and \
                        start this server again"
                .into());
        };
        self.rename(new, file_lock, &pause, writer)
    }

    /// Renames `new` over the database, and reopens the writer. All connections must be closed.
    /// `old_file_lock` locks other processes out of the old file.
    fn rename(
        &self,
        new: &Path,
        mut old_file_lock: RetiredFileLock,
        pause: &ReadPause<'_>,
        writer: &mut Option<Writer>,
    ) -> Result<(), BoxError> {
        // If the user has supplied (imported) the old file, `rename_durably` preserves it under
        // another name.
        let is_imported = self.server.progress().is_imported();

        // Closing any handle of the old file would release its POSIX lock, so our handle must live
        // as long as that lock.
        let old_handle = lock(&self.file).take();
        old_file_lock.handles.extend(old_handle);

        // Only Unix keeps the lock and its handles, because Windows cannot replace an open file.
        let unix_lock = release_unless_unix(old_file_lock);

        // After a failure, the path may name the old file, the new file or none, so reads must
        // fail.
        if let Err(error) = self.rename_durably(new, is_imported) {
            pause.fail_future_reads();
            return Err(error);
        }
        self.reopen_writer_or_fail_reads(writer, pause)?;

        if is_imported {
            // Unlock the preserved file for the user, and any file that was replaced earlier.
            drop(unix_lock);
            *lock(&self.retired) = None;
        } else {
            // A process that opened the old file just before the rename would corrupt the new WAL,
            // so keep that file locked until the next replacement.
            self.keep_locked(unix_lock);
        }
        Ok(())
    }

    /// Keeps a replaced file locked, because a process that opened it just before the rename would
    /// corrupt the WAL of the new file. Releases the file of the previous replacement.
    fn keep_locked(&self, old_file_lock: Option<RetiredFileLock>) {
        if let Some(old_file_lock) = &old_file_lock {
            // The file stays open, so only a truncation frees its disk space.
            old_file_lock.shrink();
        }
        *lock(&self.retired) = old_file_lock;
    }

    /// Reopens the writer. If that fails, all reads after the `pause` fail, too.
    fn reopen_writer_or_fail_reads(
        &self,
        writer: &mut Option<Writer>,
        pause: &ReadPause<'_>,
    ) -> Result<(), BoxError> {
        let result = self.open_writer(writer);
        if result.is_err() {
            pause.fail_future_reads();
        }
        result
    }

    fn rename_durably(&self, new: &Path, is_imported: bool) -> Result<(), BoxError> {
        // The removal of the WAL must be durable before the rename. Otherwise, SQLite could
        // apply the old WAL to the new file after a power failure, and corrupt it.
        remove_journals(self.path())?;
        sync_parent(self.path())?;
        if is_imported {
            self.preserve_imported_file()?;
        }

        // The rename must be durable on return, because the node later deletes the snapshot
        // from which it could repeat the restore.
        fs::rename(new, self.path())?;
        sync_parent(self.path())?;
        Ok(())
    }

    /// Preserves an imported database as `<name>.kept-N`. It may be the only copy of the user's
    /// data.
    fn preserve_imported_file(&self) -> Result<(), BoxError> {
        let names = (1_u64..).map(|number| self.path_with_suffix(&format!(".kept-{number}")));
        let kept = names
            .into_iter()
            .find(|name| name.symlink_metadata().is_err())
            .ok_or("no free name")?;
        fs::rename(self.path(), &kept)?;
        sync_parent(self.path())?;
        tracing::warn!(
            kept = %kept.display(),
            "the database had tables that are not from this cluster, so its file was renamed; to \
             replicate them, import that file, or start a single server with it and no log"
        );
        Ok(())
    }

    /// Overwrites the database with the pages of `new`, in one transaction that is fsynced.
    pub(super) fn copy_in_place(&self, new: &Path) -> rusqlite::Result<()> {
        let from = Connection::open(new)?;
        let mut to = connect::open(self.path(), &self.server.options)?;
        to.pragma_update(None, "synchronous", "full")?;
        self.server.retry_while_locked(|| connect::copy_pages(&from, &mut to, || Ok(())))
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the database waits for disk space to load a state; it needs room for one more copy, because \
     another connection has it open; close that connection, or free space"
)]
struct CopyDoesNotFit;

/// Closes the connection that applies commands.
fn close_writer(writer: &mut Option<Writer>) {
    *writer = None;
}

/// Returns the lock on Unix, which needs it during a rename. Elsewhere, releases it, because
/// Windows refuses to replace an open file.
fn release_unless_unix(file_lock: RetiredFileLock) -> Option<RetiredFileLock> {
    if cfg!(unix) { Some(file_lock) } else { None }
}

const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CHECKS_PER_ATTEMPT: u32 = 10;
