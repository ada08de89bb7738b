//! Tests for [`Files`]: the disk, without crashes.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::join;
use kontiki::runtime::{FileId, FileOp, Files, OpenMode};

use super::{CaseResult, Fixture, PASSED, Required as _, Violation};

/// Creates the files under test.
pub trait FilesFixture: Fixture {
    /// Opens the directory, which is empty at first. Each call opens the same directory again, as
    /// another owner.
    fn files(&self) -> Arc<dyn Files>;
}

suite! {
    ($)
    /// Creates a test for each requirement of [`Files`](kontiki::runtime::Files) that does not
    /// involve a crash. Takes an expression that returns a [`FilesFixture`](crate::FilesFixture).
    ///
    /// To test crashes, run a store on the files of a [`Disk`](crate::Disk).
    files_tests, files, FilesFixture;

    self {
        /// `lock` reserves the directory. It fails with `WouldBlock` until the previous owner is
        /// dropped.
        directory_has_one_owner,
        /// `list` returns all files with their lengths, sorted by name.
        files_are_listed_by_name,
        /// `Create` returns an empty file. `Read` and `Write` require an existing file.
        open_modes_are_respected,
        /// A read returns the data at any offset, zeros for gaps, and fewer bytes only at the end
        /// of the file.
        written_data_can_be_read,
        /// The parts of a write are stored contiguously.
        write_parts_are_contiguous,
        /// `SetLen` truncates a file, or extends it with zeros.
        set_len_truncates_and_extends,
        /// `Rename` replaces the target, and files that are open keep their content.
        rename_replaces_its_target,
        /// `Remove` deletes the name, and files that are open remain readable.
        remove_leaves_open_files_readable,
        /// `run` executes its operations in order and stops at the first error.
        run_stops_at_first_error,
        /// Concurrent calls of `run` are executed one after the other, in the order of the calls.
        runs_are_sequential,
        /// Dropping the future of `run` does not undo its operations. Later calls are executed
        /// after them.
        cancelled_run_keeps_its_effects,
        /// `run_then_write` executes its write only if the operations succeed. Later calls of `run`
        /// are executed after it.
        last_write_follows_successful_operations,
        /// An id that is not open fails with `InvalidInput`, and a file opened with `Read` cannot
        /// be written.
        file_ids_are_checked,
    }
}

async fn execute(
    _: Arc<dyn FilesFixture>,
    case: impl Future<Output = CaseResult> + Send,
) -> CaseResult {
    case.await
}

async fn locked(fixture: &dyn FilesFixture) -> Result<Arc<dyn Files>, Violation> {
    let files = fixture.files();
    files.lock().await.required("locking an empty directory")?;
    Ok(files)
}

async fn directory_has_one_owner(fixture: Arc<dyn FilesFixture>) -> CaseResult {
    let first = locked(&*fixture).await?;
    let second = fixture.files();
    for _ in 0..2 {
        let error_kind = second.lock().await.err().map(|error| error.kind());
        let wanted = Some(io::ErrorKind::WouldBlock);
        ensure!(error_kind == wanted, "locking a directory in use returned {error_kind:?}");
    }

    create_file(&*first, "a", b"x").await?;
    drop(first);
    second.lock().await.required("locking a directory after its owner was dropped")?;
    ensure!(read(&*second, "a").await? == b"x"[..], "the next owner reads different data");
    PASSED
}

async fn files_are_listed_by_name(fixture: Arc<dyn FilesFixture>) -> CaseResult {
    let files = locked(&*fixture).await?;
    let listed = files.list().await.required("listing an empty directory")?;
    ensure!(listed.is_empty(), "an empty directory contains {listed:?}");

    for (name, len) in [("b-2", 5), ("a.seg", 0), ("B", 70_000), ("c_3", 1)] {
        create_file(&*files, name, &vec![7; len]).await?;
    }
    let listed = files.list().await.required("listing")?;
    let wanted = [("B", 70_000), ("a.seg", 0), ("b-2", 5), ("c_3", 1)];
    let wanted: Vec<_> = wanted.iter().map(|(name, len)| (name.to_string(), *len)).collect();
    ensure!(listed == wanted, "`list` returned {listed:?}");
    PASSED
}

async fn open_modes_are_respected(fixture: Arc<dyn FilesFixture>) -> CaseResult {
    let files = locked(&*fixture).await?;
    for mode in [OpenMode::Read, OpenMode::Write] {
        let error_kind = files.open("a", mode).await.err().map(|error| error.kind());
        let wanted = Some(io::ErrorKind::NotFound);
        ensure!(error_kind == wanted, "{mode:?} of a missing file returned {error_kind:?}");
    }

    create_file(&*files, "a", b"content").await?;
    let writing = files.open("a", OpenMode::Write).await.required("opening a file with `Write`")?;
    files.run(vec![write(writing, 0, b"C")]).await.required("a write")?;
    ensure!(read(&*files, "a").await? == b"Content"[..], "`Write` discards existing content");

    files.open("a", OpenMode::Create).await.required("creating an existing file")?;
    ensure!(read(&*files, "a").await?.is_empty(), "`Create` keeps existing content");
    PASSED
}

async fn written_data_can_be_read(fixture: Arc<dyn FilesFixture>) -> CaseResult {
    let files = locked(&*fixture).await?;
    let file = files.open("a", OpenMode::Create).await.required("creating a file")?;
    let ops = vec![write(file, 0, b"start"), write(file, 100_000, b"end"), write(file, 2, b"AR")];
    files.run(ops).await.required("three writes")?;

    for (at, len, wanted) in [
        (0, 5, &b"stARt"[..]),
        (3, 4, b"Rt\0\0"),
        (99_998, 5, b"\0\0end"),
        (100_001, 1_000, b"nd"),
        (100_003, 10, b""),
        (1 << 40, 10, b""),
    ] {
        let found = files.read(file, at, len).await.required("a read")?;
        ensure!(
            found == wanted,
            "reading {len} bytes at {at} returned {found:?} instead of {wanted:?}"
        );
    }
    PASSED
}

async fn write_parts_are_contiguous(fixture: Arc<dyn FilesFixture>) -> CaseResult {
    let files = locked(&*fixture).await?;
    let file = files.open("a", OpenMode::Create).await.required("creating a file")?;
    let parts = ["one ", "", "two ", "three"].map(|part| Bytes::from_static(part.as_bytes()));
    let ops = vec![FileOp::Write { file, at: 1, parts: parts.to_vec() }];
    files.run(ops).await.required("a write with several parts")?;
    let found = read(&*files, "a").await?;
    ensure!(found == b"\0one two three"[..], "the parts of a write were stored as {found:?}");
    PASSED
}

async fn set_len_truncates_and_extends(fixture: Arc<dyn FilesFixture>) -> CaseResult {
    let files = locked(&*fixture).await?;
    create_file(&*files, "a", b"abcdef").await?;
    let file = files.open("a", OpenMode::Write).await.required("opening a file with `Write`")?;
    let set = |len| FileOp::SetLen { file, len };
    files.run(vec![set(3), set(5)]).await.required("truncating and extending a file")?;
    let found = read(&*files, "a").await?;
    ensure!(found == b"abc\0\0"[..], "after SetLen to 3 and 5 bytes, the content is {found:?}");
    PASSED
}

async fn rename_replaces_its_target(fixture: Arc<dyn FilesFixture>) -> CaseResult {
    let files = locked(&*fixture).await?;
    create_file(&*files, "a", b"new").await?;
    create_file(&*files, "b", b"old").await?;
    let open = files.open("b", OpenMode::Read).await.required("opening a file with `Read`")?;

    let rename = FileOp::Rename { from: "a".into(), to: "b".into() };
    files.run(vec![rename, FileOp::SyncDir]).await.required("a rename")?;
    ensure!(read(&*files, "b").await? == b"new"[..], "the new name has different content");
    let is_gone = files.open("a", OpenMode::Read).await.is_err();
    ensure!(is_gone, "the old name still exists");

    let found = files.read(open, 0, 10).await.required("reading a replaced file")?;
    ensure!(found == b"old"[..], "an open file changed when it was replaced");
    PASSED
}

async fn remove_leaves_open_files_readable(fixture: Arc<dyn FilesFixture>) -> CaseResult {
    let files = locked(&*fixture).await?;
    create_file(&*files, "a", b"bytes").await?;
    let open = files.open("a", OpenMode::Read).await.required("opening a file with `Read`")?;

    let remove = || FileOp::Remove { name: "a".into() };
    files.run(vec![remove()]).await.required("a removal")?;
    let listed = files.list().await.required("listing")?;
    ensure!(listed.is_empty(), "after `Remove`, `list` returned {listed:?}");

    let found = files.read(open, 0, 10).await.required("reading a removed file")?;
    ensure!(found == b"bytes"[..], "an open file changed when it was removed");

    let again = files.run(vec![remove()]).await.err().map(|error| error.kind());
    let wanted = Some(io::ErrorKind::NotFound);
    ensure!(again == wanted, "removing a missing file returned {again:?}");
    PASSED
}

async fn run_stops_at_first_error(fixture: Arc<dyn FilesFixture>) -> CaseResult {
    let files = locked(&*fixture).await?;
    let file = files.open("a", OpenMode::Create).await.required("creating a file")?;

    let failing = FileOp::Rename { from: "nothing".into(), to: "b".into() };
    let ops = vec![write(file, 0, b"before"), failing, write(file, 0, b"after!")];
    let done = files.run(ops).await;
    ensure!(done.is_err(), "`run` succeeded although one operation failed");
    let found = read(&*files, "a").await?;
    ensure!(found == b"before"[..], "after `run` failed, the content is {found:?}");

    files.run(vec![write(file, 0, b"after ")]).await.required("`run` after a failure")?;
    PASSED
}

async fn runs_are_sequential(fixture: Arc<dyn FilesFixture>) -> CaseResult {
    let files = locked(&*fixture).await?;
    let file = files.open("a", OpenMode::Create).await.required("creating a file")?;
    for _ in 0..20 {
        let sync = || FileOp::SyncData { file };
        let first = vec![write(file, 0, b"1111"), sync(), write(file, 4, b"1111"), sync()];
        let second = vec![write(file, 2, b"2222")];
        let (first, second) = join(files.run(first), files.run(second)).await;
        first.and(second).required("concurrent calls of `run`")?;
        let found = read(&*files, "a").await?;
        ensure!(found == b"11222211"[..], "two concurrent calls of `run` wrote {found:?}");
    }
    PASSED
}

async fn cancelled_run_keeps_its_effects(fixture: Arc<dyn FilesFixture>) -> CaseResult {
    let files = locked(&*fixture).await?;
    let file = files.open("a", OpenMode::Create).await.required("creating a file")?;
    for _ in 0..20 {
        let first = vec![write(file, 0, b"1111"), FileOp::SyncData { file }];
        let mut run = files.run(first);
        // Start the run, then drop its future.
        poll_fn(|cx| Poll::Ready(run.poll_unpin(cx).is_ready())).await;
        drop(run);

        files.run(vec![write(file, 2, b"2222")]).await.required("`run` after a cancelled one")?;
        let found = read(&*files, "a").await?;
        ensure!(found == b"112222"[..], "a cancelled run and the next one wrote {found:?}");
        files.run(vec![FileOp::SetLen { file, len: 0 }]).await.required("truncating a file")?;
    }
    PASSED
}

async fn last_write_follows_successful_operations(fixture: Arc<dyn FilesFixture>) -> CaseResult {
    let files = locked(&*fixture).await?;
    let file = files.open("a", OpenMode::Create).await.required("creating a file")?;

    let first = vec![write(file, 0, b"first"), FileOp::SyncData { file }];
    let done = files.run_then_write(first, file, Bytes::from_static(b"LAST")).await;
    done.required("`run_then_write`")?;

    let failing = vec![FileOp::Rename { from: "nothing".into(), to: "b".into() }];
    let done = files.run_then_write(failing, file, Bytes::from_static(b"lost")).await;
    ensure!(done.is_err(), "`run_then_write` succeeded although one operation failed");

    files.run(vec![write(file, 3, b"!")]).await.required("`run` after `run_then_write`")?;
    let found = read(&*files, "a").await?;
    ensure!(found == b"LAS!t"[..], "`run_then_write` and the next `run` wrote {found:?}");
    PASSED
}

async fn file_ids_are_checked(fixture: Arc<dyn FilesFixture>) -> CaseResult {
    let files = locked(&*fixture).await?;
    create_file(&*files, "a", b"bytes").await?;

    let reading = files.open("a", OpenMode::Read).await.required("opening a file with `Read`")?;
    let written = files.run(vec![write(reading, 0, b"B")]).await;
    ensure!(written.is_err(), "a file opened with `Read` was written");

    files.close(reading);
    for id in [reading, FileId(u64::MAX)] {
        let kinds = [
            files.read(id, 0, 1).await.err().map(|error| error.kind()),
            files.run(vec![FileOp::SyncData { file: id }]).await.err().map(|error| error.kind()),
        ];
        let wanted = [Some(io::ErrorKind::InvalidInput); 2];
        ensure!(kinds == wanted, "reading and syncing a closed file returned {kinds:?}");
        files.close(id);
    }
    ensure!(read(&*files, "a").await? == b"bytes"[..], "a rejected write took effect");
    PASSED
}

async fn create_file(files: &dyn Files, name: &str, bytes: &[u8]) -> Result<(), Violation> {
    let file = files.open(name, OpenMode::Create).await.required("creating a file")?;
    let ops = vec![write(file, 0, bytes), FileOp::SyncData { file }, FileOp::SyncDir];
    files.run(ops).await.required("writing and syncing a file")?;
    files.close(file);
    Ok(())
}

async fn read(files: &dyn Files, name: &str) -> Result<Bytes, Violation> {
    let file = files.open(name, OpenMode::Read).await.required("opening a file with `Read`")?;
    let bytes = files.read(file, 0, 1 << 20).await.required("a read")?;
    files.close(file);
    Ok(bytes)
}

fn write(file: FileId, at: u64, bytes: &[u8]) -> FileOp {
    FileOp::Write { file, at, parts: vec![Bytes::copy_from_slice(bytes)] }
}
