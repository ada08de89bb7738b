//! A witness in a directory, without locks, which a file server can lose.
//!
//! Each content is a file `NAME-NUMBER`, and the number is its tag. A replacement creates the next
//! number as a hard link, which fails if another client was faster.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;

use super::{MAX_OBJECT_BYTES, Witness, check_name};

/// A [`Witness`] in a directory that a third machine shares over NFS or SMB.
///
/// The directory must exist and support hard links, which exFAT and Azure Files over SMB do not.
/// **A synchronized directory, such as one of Syncthing or OneDrive, causes split brain.**
///
/// NFS needs an export with `sync`, and the mount options `lookupcache=none,actimeo=0`. SMB needs a
/// server that obeys flush requests (Samba: `strict sync = yes`), and `actimeo=0` on Linux. SMB
/// mounts of macOS reject the fsync that Rust uses. No test has run on a real NFS or SMB mount.
///
/// Each operation has its own thread. While 16 of them hang, further ones fail. The directory keeps
/// the last 1,000 contents of each object.
#[derive(Clone, Debug)]
pub struct SharedFolder {
    path: PathBuf,
    /// Each thread has a weak reference. The strong ones belong to the clones of this value.
    threads: Arc<()>,
}

impl SharedFolder {
    /// Uses the directory at `path`. It is not created, because it may be one that is not mounted.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), threads: Arc::default() }
    }

    /// Runs `work` on the object `name` in a new thread, because calls to a file server can hang.
    async fn run<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&Object) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        check_name(name)?;
        let system_calls = Arc::new(Os);
        let object =
            Object { folder: self.path.clone(), name: name.to_owned(), calls: system_calls };

        // Limit the number of hanging threads. Each holds a weak reference to `self.threads` while
        // it works, so the weak count is their number.
        let thread_token = Arc::downgrade(&self.threads);
        let (sender, receiver) = oneshot::channel();
        let thread_body = move || {
            let result = work(&object);
            drop(thread_token);
            // The caller may have been dropped.
            let _ = sender.send(result);
        };

        // The count includes the thread that is about to start.
        let has_too_many_threads = Arc::weak_count(&self.threads) > MAX_THREADS;
        let result = if has_too_many_threads {
            Err(io::Error::new(ErrorKind::TimedOut, "earlier operations hang"))
        } else {
            std::thread::Builder::new().name("kontiki-witness".to_owned()).spawn(thread_body)?;
            receiver.await.unwrap_or_else(|_| Err(io::Error::other("an operation has panicked")))
        };

        let path = self.path.display();
        result.map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))
    }
}

#[async_trait]
impl Witness for SharedFolder {
    async fn read(&self, name: &str) -> io::Result<Option<(Bytes, String)>> {
        self.run(name, Object::read).await
    }

    async fn replace(&self, name: &str, tag: Option<&str>, content: Bytes) -> io::Result<bool> {
        let tag = tag.map(str::to_owned);
        self.run(name, move |object| object.replace(tag.as_deref(), &content)).await
    }
}

struct Object {
    folder: PathBuf,
    name: String,
    calls: Arc<dyn SystemCalls>,
}

impl Object {
    fn read(&self) -> io::Result<Option<(Bytes, String)>> {
        for _ in 0..MAX_READS {
            let Some(number) = self.numbers()?.into_iter().max() else { return Ok(None) };
            let file = match File::open(self.file(number)) {
                // The file was replaced and deleted since.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                file => file?,
            };
            let mut content = Vec::new();
            file.take(MAX_OBJECT_BYTES as u64).read_to_end(&mut content)?;

            // The writer may have failed before its own fsync. A server that then reads its own
            // record commits alone, and a power failure of the file server must not undo that.
            self.sync_for_reader(number)?;
            return Ok(Some((content.into(), number.to_string())));
        }
        Err(io::Error::new(ErrorKind::NotFound, "the newest file cannot be opened"))
    }

    fn replace(&self, tag: Option<&str>, content: &[u8]) -> io::Result<bool> {
        // Without this check, a caller with an invented tag would create the newest file.
        let newest = self.numbers()?.into_iter().max();
        if newest.map(|number| number.to_string()).as_deref() != tag {
            return Ok(false);
        }

        let Some(next) = newest.unwrap_or_default().checked_add(1) else {
            return Err(io::Error::other("no numbers are left"));
        };
        self.publish(next, content)
    }

    /// Durably stores `content` as version `number` of an object in a shared directory (NFS or
    /// SMB). Each version is a file, and the highest number is the current one. Returns `false` if
    /// another client has created this version or a higher one.
    fn publish(&self, number: u64, content: &[u8]) -> io::Result<bool> {
        // Write the content to a temporary file, the draft. Its name must be new: an old draft may
        // be hard-linked to a published version, which writing to it would change.
        let random_suffix = RandomState::new().hash_one(std::process::id());
        let draft = self.folder.join(format!("{DRAFT}{random_suffix:016x}"));
        let mut file = File::create_new(&draft)?;
        let written = file.write_all(content).and_then(|()| self.calls.fsync(&file, &draft));
        // The cleanup below measures the age of drafts by the clock of the file server.
        let file_server_time = file.metadata().and_then(|metadata| metadata.modified());
        drop(file);

        // The hard link is the compare-and-swap: it fails if another client was faster.
        let linked = written.and_then(|()| self.link(&draft, number));
        // Remove the draft before returning any error. If that fails, a later call removes it.
        let _ = fs::remove_file(&draft);
        match linked {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(false),
            Err(error) => return Err(error),
        }

        // Make the new name durable. Local disks need an fsync of the directory, and SMB needs one
        // of the file.
        self.sync_directory()?;
        self.sync_file(number)?;

        // Old versions are deleted, so the link also succeeds if this client was suspended while
        // others wrote many newer versions. It has won only if its version is the highest.
        let versions = self.numbers()?;
        if versions.iter().max() != Some(&number) {
            return Ok(false);
        }

        // Remove old versions and drafts. Errors are ignored, because files that stay do no harm.
        for old in versions.into_iter().filter(|old| number - old > KEPT_FILES) {
            let _ = fs::remove_file(self.file(old));
        }
        if let Ok(now) = file_server_time {
            let _ = remove_old_drafts(&self.folder, now);
        }

        Ok(true)
    }

    fn link(&self, draft: &Path, number: u64) -> io::Result<()> {
        self.calls.hard_link(draft, &self.file(number)).map_err(|error| {
            // Without hard links, Linux reports `EPERM` or `EOPNOTSUPP`, which name no cause.
            let advice = match error.kind() {
                ErrorKind::PermissionDenied | ErrorKind::Unsupported => {
                    "; use a file system that supports hard links"
                }
                _ => "",
            };
            io::Error::new(error.kind(), format!("cannot create a hard link: {error}{advice}"))
        })
    }

    fn sync_for_reader(&self, number: u64) -> io::Result<()> {
        use ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
        self.sync_directory()?;
        match self.sync_file(number) {
            // The servers may run as different users. A client that cannot write the file has not
            // created it, and a record of the other server never lets a server commit: it first
            // writes its own, which is durable and has a higher number.
            Err(error) if matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem) => Ok(()),
            synced => synced,
        }
    }

    /// Makes new names durable on local disks. Windows cannot fsync a directory.
    fn sync_directory(&self) -> io::Result<()> {
        if cfg!(unix) { self.calls.fsync(&File::open(&self.folder)?, &self.folder) } else { Ok(()) }
    }

    /// Makes the name of a file durable on SMB and Windows. The SMB client of Linux ignores the
    /// fsync of a directory, and of a file that is not open for writing. Without this call, the
    /// file server could lose its power and forget that a server commits alone, and the other
    /// server would get the vote without those commands.
    fn sync_file(&self, number: u64) -> io::Result<()> {
        let path = self.file(number);
        self.calls.fsync(&self.calls.open_for_writing(&path)?, &path)
    }

    /// Returns the numbers of all files of this object.
    fn numbers(&self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let name = entry?.file_name();
            if let Some(name) = name.to_str()
                && let Some(rest) = name.strip_prefix(&self.name)
                && let Some(digits) = rest.strip_prefix('-')
                && let Ok(number) = digits.parse::<u64>()
            {
                numbers.push(number);
            }
        }
        Ok(numbers)
    }

    fn file(&self, number: u64) -> PathBuf {
        self.folder.join(format!("{}-{number}", self.name))
    }
}

/// The calls whose effect differs between file systems. Tests imitate a file server with them.
trait SystemCalls: Send + Sync {
    fn fsync(&self, file: &File, _path: &Path) -> io::Result<()> {
        file.sync_all()
    }

    fn hard_link(&self, file: &Path, link: &Path) -> io::Result<()> {
        fs::hard_link(file, link)
    }

    fn open_for_writing(&self, path: &Path) -> io::Result<File> {
        File::options().write(true).open(path)
    }
}

struct Os;

impl SystemCalls for Os {}

/// Removes the drafts that are older than a day. `now` is the time of the file server.
fn remove_old_drafts(folder: &Path, now: std::time::SystemTime) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with(DRAFT) {
            continue;
        }

        let modified = entry.metadata()?.modified()?;
        if now.duration_since(modified).is_ok_and(|age| age > DAY) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// No name of an object contains an underscore.
const DRAFT: &str = "draft_";
const DAY: Duration = Duration::from_secs(24 * 3600);
const KEPT_FILES: u64 = 1_000;
const MAX_READS: usize = 3;
const MAX_THREADS: usize = 16;

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    fn object(folder: &Path) -> Object {
        object_on(folder, Arc::new(Os))
    }

    fn object_on(folder: &Path, calls: Arc<dyn SystemCalls>) -> Object {
        Object { folder: folder.to_owned(), name: "a".to_owned(), calls }
    }

    #[test]
    fn clones_do_not_count_as_hung_threads() {
        let directory = tempfile::tempdir().unwrap();
        let clones = vec![SharedFolder::new(directory.path()); 2 * MAX_THREADS];
        assert_eq!(futures::executor::block_on(clones[0].read("a")).unwrap(), None);
    }

    /// Knows which names would survive a power failure.
    #[derive(Default)]
    struct FileServer {
        /// With SMB, only the fsync of a writable file makes its name durable. Otherwise, only the
        /// fsync of the directory does.
        is_smb: bool,
        durable: Mutex<Vec<PathBuf>>,
    }

    impl FileServer {
        fn all() -> impl Iterator<Item = Arc<Self>> {
            let kinds = [true, false].into_iter().filter(|is_smb| *is_smb || cfg!(unix));
            kinds.map(|is_smb| Arc::new(Self { is_smb, ..Self::default() }))
        }

        fn lose_power(&self, folder: &Path) {
            let lost = paths(folder).filter(|path| !self.durable.lock().unwrap().contains(path));
            lost.for_each(|path| fs::remove_file(path).unwrap());
        }
    }

    impl SystemCalls for FileServer {
        fn fsync(&self, mut file: &File, path: &Path) -> io::Result<()> {
            let mut durable = self.durable.lock().unwrap();
            match (self.is_smb, path.is_dir()) {
                (false, true) => durable.extend(paths(path)),
                (true, false) if file.write(&[]).is_ok() => durable.push(path.to_owned()),
                _ => {}
            }
            Ok(())
        }
    }

    fn paths(folder: &Path) -> impl Iterator<Item = PathBuf> {
        fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path())
    }

    #[test]
    fn acknowledged_replacement_survives_a_power_failure() {
        for server in FileServer::all() {
            let folder = tempfile::tempdir().unwrap();
            let object = object_on(folder.path(), server.clone());
            assert!(object.replace(None, b"closed").unwrap());
            assert!(object.replace(Some("1"), b"open").unwrap());
            server.lose_power(folder.path());
            assert_eq!(object.read().unwrap(), Some((Bytes::from("open"), "2".to_owned())));
        }
    }

    #[test]
    fn record_that_its_writer_has_not_synced_is_durable_after_a_read() {
        for server in FileServer::all() {
            let folder = tempfile::tempdir().unwrap();
            let object = object_on(folder.path(), server.clone());
            assert!(object.replace(None, b"closed").unwrap());
            fs::write(object.file(2), "open").unwrap();
            let read = object.read().unwrap();
            assert_eq!(read, Some((Bytes::from("open"), "2".to_owned())));
            server.lose_power(folder.path());
            assert_eq!(object.read().unwrap(), read);
        }
    }

    #[test]
    fn file_that_cannot_be_opened_for_writing_is_read_but_never_acknowledged() {
        struct Fails(ErrorKind);
        impl SystemCalls for Fails {
            fn open_for_writing(&self, _: &Path) -> io::Result<File> {
                Err(self.0.into())
            }
        }
        let folder = tempfile::tempdir().unwrap();
        let with = |kind| object_on(folder.path(), Arc::new(Fails(kind)));
        assert!(with(ErrorKind::PermissionDenied).replace(None, b"first").is_err());
        assert!(with(ErrorKind::PermissionDenied).read().unwrap().is_some());
        assert!(with(ErrorKind::ReadOnlyFilesystem).read().unwrap().is_some());
        assert!(with(ErrorKind::TimedOut).read().is_err());
    }

    #[test]
    fn error_names_hard_links_if_the_file_system_has_none() {
        struct ExFat;
        impl SystemCalls for ExFat {
            fn hard_link(&self, _: &Path, _: &Path) -> io::Result<()> {
                Err(ErrorKind::PermissionDenied.into())
            }
        }
        let folder = tempfile::tempdir().unwrap();
        let error = object_on(folder.path(), Arc::new(ExFat)).replace(None, b"first").unwrap_err();
        assert!(error.to_string().ends_with("supports hard links"), "{error}");
        assert_eq!(paths(folder.path()).count(), 0);
    }

    #[test]
    fn link_after_a_thousand_replacements_fails() {
        let folder = tempfile::tempdir().unwrap();
        let object = object(folder.path());
        for number in 1..KEPT_FILES + 3 {
            fs::write(object.file(number), "old").unwrap();
        }
        assert!(object.replace(Some("1002"), b"new").unwrap());
        assert!(!object.file(2).exists() && object.file(3).exists());
        assert!(!object.publish(2, b"late").unwrap());
        assert_eq!(object.read().unwrap(), Some((Bytes::from("new"), "1003".to_owned())));
    }

    #[test]
    fn draft_that_has_stayed_is_never_written_again_and_removed_after_a_day() {
        let folder = tempfile::tempdir().unwrap();
        let (object, draft) = (object(folder.path()), folder.path().join("draft_1"));
        assert!(object.replace(None, b"first").unwrap());
        fs::hard_link(object.file(1), &draft).unwrap();
        assert!(object.replace(Some("1"), b"second").unwrap());
        assert_eq!(fs::read(&draft).unwrap(), b"first");

        let file = File::options().write(true).open(&draft).unwrap();
        file.set_modified(file.metadata().unwrap().modified().unwrap() - 2 * DAY).unwrap();
        drop(file);
        assert!(object.replace(Some("2"), b"third").unwrap());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 3);
    }

    #[test]
    fn missing_folder_and_bad_name_are_errors() {
        let folder = tempfile::tempdir().unwrap();
        let read = |path: PathBuf, name| smol::block_on(SharedFolder::new(path).read(name));
        let error = read(folder.path().join("missing"), "a").unwrap_err();
        assert!(error.to_string().contains("missing"), "{error}");
        assert_eq!(read(folder.path().into(), "../a").unwrap_err().kind(), ErrorKind::InvalidInput);
    }
}
