//! Replaces the content of the database in one step. After a crash, there is either the complete
//! old content, or the complete new one.
//!
//! Renaming the new file is the fast way. But a connection that stays open would keep the old file,
//! and share the WAL of the new one. If there is such a connection, the new pages are copied into
//! the old file in one transaction instead, which no reader delays.

use std::fs::{self, File};
use std::path::Path;

use kontiki::BoxError;
use rusqlite::Connection;

use super::paths::{NEW, Scratch, remove_database, remove_journals, sync_parent};
use super::readers::{Pause, Purpose};
use super::retired::Retired;
use super::{Files, connect, integrity, wal};
use crate::Error;
use crate::lock::lock;
use crate::writer::Writer;

impl Files {
    /// Replaces the database by the one that `write` creates in the given empty file.
    pub(crate) fn replace(
        &self,
        write: impl FnOnce(File, &Path) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        self.with_new_file(|file, new| {
            write(file, new)?;
            File::options().write(true).open(new)?.sync_all()?;
            let mut writer = lock(&self.writer);
            writer.as_ref().ok_or(Error::Closed)?;
            self.readers.cancel(Purpose::Scan);
            self.exchange(new, &mut writer)
        })
    }

    /// Calls `work` with an empty file beside the database, and removes that afterwards.
    pub(crate) fn with_new_file(
        &self,
        work: impl FnOnce(File, &Path) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        let new = Scratch(self.beside(NEW));
        remove_database(&new.0)?;
        work(self.create_private(&new.0)?, &new.0)
    }

    fn exchange(&self, new: &Path, writer: &mut Option<Writer>) -> Result<(), BoxError> {
        let is_imported = self.server.progress().is_imported();
        if let Some(pause) = self.readers.pause(wal::MAX_PAUSE) {
            pause.close_connections();
            *writer = None;
            if let Some(mut old) = Retired::lock(self.path()) {
                old.handles.extend(lock(&self.file).take());
                // Other systems rename no file that is open, so they need no lock.
                let old = Some(old).filter(|_| cfg!(unix));
                self.rename(new, &pause, writer)?;
                // The user needs access to a file that was kept.
                *lock(&self.retired) = old.filter(|_| !is_imported).inspect(Retired::shrink);
                return Ok(());
            }
            self.open_writer(writer).inspect_err(|_| pause.close())?;
        }
        if is_imported {
            return Err("the database has content that is not from this cluster, and is open \
                        elsewhere; close it there, or give this server an empty database"
                .into());
        }
        let old = &writer.as_ref().ok_or(Error::Closed)?.connection;
        // In WAL mode, the size of the pages cannot change.
        if connect::page_size(old)? == connect::page_size(&Connection::open(new)?)? {
            match self.copy_in_place(new) {
                Err(error) if integrity::is_corruption(&error) => {}
                copied => {
                    copied?;
                    *writer = None;
                    return self.open_writer(writer);
                }
            }
        }
        let pause = loop {
            [Purpose::Read, Purpose::Scan].into_iter().for_each(|all| self.readers.cancel(all));
            if let Some(pause) = self.readers.pause(wal::MAX_PAUSE) {
                break pause;
            }
        };
        pause.close_connections();
        // SQLite would apply the old WAL to the new file. So that WAL must be empty first.
        if !wal::empty(old)? {
            return Err("another program reads the database; end its transaction".into());
        }
        *writer = None;
        self.rename(new, &pause, writer)
    }

    /// Renames the new file. The writer and the readers must be closed.
    fn rename(
        &self,
        new: &Path,
        pause: &Pause<'_>,
        writer: &mut Option<Writer>,
    ) -> Result<(), BoxError> {
        let mut rename = || {
            *lock(&self.file) = None;
            // The removal of the WAL must be durable before the new file has this name.
            remove_journals(self.path())?;
            sync_parent(self.path())?;
            if self.server.progress().is_imported() {
                self.keep_old_file()?;
            }
            fs::rename(new, self.path())?;
            sync_parent(self.path())?;
            self.open_writer(writer)
        };
        rename().inspect_err(|_| pause.close())
    }

    /// Renames a file that no cluster has written. It may be the only copy of the user's data.
    fn keep_old_file(&self) -> Result<(), BoxError> {
        let names = (1_u64..).map(|number| self.beside(&format!(".kept-{number}")));
        let kept =
            names.into_iter().find(|it| it.symlink_metadata().is_err()).ok_or("no free name")?;
        fs::rename(self.path(), &kept)?;
        sync_parent(self.path())?;
        tracing::warn!(
            kept = %kept.display(),
            "the database had tables that are not from this cluster, so its file was renamed; to \
             replicate them, import that file, or start a single server with it and no log"
        );
        Ok(())
    }

    pub(super) fn copy_in_place(&self, new: &Path) -> rusqlite::Result<()> {
        let (from, mut to) =
            (Connection::open(new)?, connect::open(self.path(), &self.server.options)?);
        to.pragma_update(None, "synchronous", "full")?;
        self.server.retry_while_locked(|| connect::copy_pages(&from, &mut to, || Ok(())))
    }
}
