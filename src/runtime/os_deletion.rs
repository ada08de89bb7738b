//! Frees the space of large files in the background.
//!
//! A file system frees a deleted file when its last descriptor is closed. For a large file, this
//! blocks the caller, and delays all fsyncs on the same file system by hundreds of milliseconds.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::os_worker::LazyWorker;

#[derive(Default)]
pub(super) struct Deleter {
    worker: LazyWorker,
    /// The number of files that wait for the thread. Each one needs a descriptor.
    pending: Arc<AtomicUsize>,
}

impl Deleter {
    /// Removes the name of a file now, and shrinks a large file later.
    pub(super) fn discard(&self, path: &Path) -> io::Result<()> {
        let len = fs::metadata(path)?.len();

        // On a nearly full disk, commands would wait longer for the space than for the deletion.
        let has_space = || fs4::available_space(path).is_ok_and(|free| free / 2 > len);
        // Windows cannot move a directory while a deleted file in it is open.
        let is_deferred = cfg!(unix) && len > STEP_BYTES && has_space();

        // An open descriptor keeps the space allocated after the name is removed.
        let file = if is_deferred { OpenOptions::new().write(true).open(path).ok() } else { None };
        fs::remove_file(path)?;
        if let Some(file) = file {
            // After an error, closing the file frees the rest.
            self.defer(move || drop(shrink(&file)));
        }
        Ok(())
    }

    /// Closes a file. A large deleted file is closed in the background, so that the last reader of
    /// a deleted snapshot does not block its executor.
    pub(super) fn close(&self, file: Arc<File>) {
        if let Ok(metadata) = file.metadata()
            && metadata.len() > STEP_BYTES
            && is_deleted(&metadata)
        {
            self.defer(move || drop(file));
        }
    }

    /// Passes a job to the thread. If too many are pending, drops the job, which closes its file.
    fn defer(&self, job: impl FnOnce() + Send + 'static) {
        let pending = Arc::clone(&self.pending);
        if pending.load(Ordering::Relaxed) < MAX_PENDING_FILES
            && let Some(jobs) = self.worker.jobs("kontiki-deletes")
        {
            pending.fetch_add(1, Ordering::Relaxed);
            let _ = jobs.send(Box::new(move || {
                job();
                pending.fetch_sub(1, Ordering::Relaxed);
            }));
        }
    }
}

/// Truncates a deleted file in steps, so that an fsync of the log waits for one step at most.
fn shrink(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    // A hard link, a snapshot transfer or a copy by another program still needs the content.
    if !is_deleted(&metadata) || !has_one_descriptor(&metadata) {
        return Ok(());
    }

    for step in (1..metadata.len().div_ceil(STEP_BYTES)).rev() {
        file.set_len(step * STEP_BYTES)?;
        file.sync_data()?;
    }
    Ok(())
}

#[cfg(unix)]
fn is_deleted(file: &Metadata) -> bool {
    std::os::unix::fs::MetadataExt::nlink(file) == 0
}

#[cfg(windows)]
fn is_deleted(_: &Metadata) -> bool {
    false
}

/// Returns whether the processes that this one can see have a deleted file open exactly once.
#[cfg(target_os = "linux")]
fn has_one_descriptor(file: &Metadata) -> bool {
    use std::os::unix::fs::MetadataExt as _;

    let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
    let is_process = |entry: &fs::DirEntry| {
        entry.file_name().as_encoded_bytes().first().is_some_and(u8::is_ascii_digit)
    };
    let is_same = |link: &fs::DirEntry| {
        // Reading a link cannot hang, unlike examining any file on a network file system.
        let is_deleted = fs::read_link(link.path())
            .is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)"));
        if !is_deleted {
            return false;
        }
        let Ok(target) = fs::metadata(link.path()) else { return false };
        target.dev() == file.dev() && target.ino() == file.ino()
    };

    let processes = entries(Path::new("/proc")).filter(is_process);
    let descriptors = processes.flat_map(|process| entries(&process.path().join("fd")));
    descriptors.filter(is_same).count() == 1
}

#[cfg(not(target_os = "linux"))]
fn has_one_descriptor(_: &Metadata) -> bool {
    false
}

const STEP_BYTES: u64 = 8 << 20;
const MAX_PENDING_FILES: usize = 32;

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn file_shrinks_only_without_links_and_readers() {
        let directory = tempfile::tempdir().unwrap();
        let (path, link) = (directory.path().join("file"), directory.path().join("link"));
        let file = File::create(&path).unwrap();
        file.set_len(3 * STEP_BYTES).unwrap();
        let steps_left =
            || shrink(&file).and_then(|()| file.metadata()).unwrap().len() / STEP_BYTES;
        fs::hard_link(&path, &link).unwrap();
        fs::remove_file(&path).unwrap();
        assert_eq!(steps_left(), 3, "it has a hard link");
        let reader = File::open(&link).unwrap();
        fs::remove_file(&link).unwrap();
        assert_eq!(steps_left(), 3, "it has a reader");
        drop(reader);
        assert_eq!(steps_left(), 1);
    }

    #[test]
    fn deletion_does_not_wait_for_the_thread_and_has_a_limit() {
        let (directory, deleter) = (tempfile::tempdir().unwrap(), Deleter::default());
        let (_end, ended) = std::sync::mpsc::channel::<()>();
        deleter.defer(move || ended.recv().unwrap_or_default());
        let path = directory.path().join("file");
        for _ in 0..2 * MAX_PENDING_FILES {
            File::create(&path).unwrap().set_len(2 * STEP_BYTES).unwrap();
            deleter.discard(&path).unwrap();
            assert!(!path.exists());
        }
        assert_eq!(deleter.pending.load(Ordering::Relaxed), MAX_PENDING_FILES);
    }
}
