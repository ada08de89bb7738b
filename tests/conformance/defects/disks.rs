//! Defective implementations of `Files`.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use kontiki::runtime::{FileId, FileOp, Files, OpenMode};
use kontiki_conformance::files::CASES;
use kontiki_conformance::{Disk, FilesFixture, Fixture};

use super::assert_fails;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Defect {
    ReadAllowsWriting,
    RunsLazily,
    IgnoresSetLen,
    ContinuesAfterErrors,
    CreateKeepsContent,
    ListsInReverse,
    NeverLocks,
    InterleavesRuns,
    ReadsTooLittle,
    CopiesOnRename,
    ReversesParts,
    TruncatesOnRemove,
    WritesAfterErrors,
}

#[derive(Debug)]
struct DefectiveFiles(Defect, Arc<dyn Files>);

impl DefectiveFiles {
    async fn copy(&self, from: &str, to: &str) -> io::Result<()> {
        let (old, new) = (self.open(from, OpenMode::Read), self.open(to, OpenMode::Create));
        let (old, file) = (old.await?, new.await?);
        let parts = vec![self.1.read(old, 0, 1 << 20).await?];
        self.1.run(vec![FileOp::Write { file, at: 0, parts }]).await
    }

    /// Executes one operation with the defect.
    async fn execute(&self, op: FileOp) -> io::Result<()> {
        let op = match (self.0, op) {
            (Defect::IgnoresSetLen, FileOp::SetLen { .. }) => return Ok(()),
            (Defect::CopiesOnRename, FileOp::Rename { from, to }) => {
                self.copy(&from, &to).await?;
                FileOp::Remove { name: from }
            }
            (Defect::ReversesParts, FileOp::Write { file, at, mut parts }) => {
                parts.reverse();
                FileOp::Write { file, at, parts }
            }
            (Defect::TruncatesOnRemove, FileOp::Remove { name }) => {
                self.1.open(&name, OpenMode::Create).await?;
                FileOp::Remove { name }
            }
            (_, op) => op,
        };
        self.1.run(vec![op]).await
    }
}

#[async_trait]
impl Files for DefectiveFiles {
    async fn lock(&self) -> io::Result<()> {
        if self.0 == Defect::NeverLocks { Ok(()) } else { self.1.lock().await }
    }

    async fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let mut listed = self.1.list().await?;
        if self.0 == Defect::ListsInReverse {
            listed.reverse();
        }
        Ok(listed)
    }

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<FileId> {
        let there = self.1.open(name, OpenMode::Write).await;
        match (self.0, mode) {
            (Defect::ReadAllowsWriting, OpenMode::Read) => there,
            (Defect::CreateKeepsContent, OpenMode::Create) if there.is_ok() => there,
            _ => self.1.open(name, mode).await,
        }
    }

    async fn run(&self, ops: Vec<FileOp>) -> io::Result<()> {
        if self.0 == Defect::RunsLazily {
            yield_once().await;
        }
        let mut done = Ok(());
        for op in ops {
            match self.execute(op).await {
                Err(error) if self.0 == Defect::ContinuesAfterErrors => done = Err(error),
                acted => acted?,
            }
            if self.0 == Defect::InterleavesRuns {
                yield_once().await;
            }
        }
        done
    }

    async fn run_then_write(&self, ops: Vec<FileOp>, file: FileId, bytes: Bytes) -> io::Result<()> {
        let done = self.run(ops).await;
        if done.is_ok() || self.0 == Defect::WritesAfterErrors {
            self.1.run(vec![FileOp::Write { file, at: 0, parts: vec![bytes] }]).await?;
        }
        done
    }

    async fn read(&self, file: FileId, at: u64, len: usize) -> io::Result<Bytes> {
        let short = self.0 == Defect::ReadsTooLittle && at > 0;
        self.1.read(file, at, len - usize::from(short)).await
    }

    fn close(&self, file: FileId) {
        self.1.close(file);
    }

    fn random(&self) -> u64 {
        self.1.random()
    }
}

/// Yields once, so that other futures run first.
async fn yield_once() {
    let mut waited = false;
    std::future::poll_fn(|cx| {
        cx.waker().wake_by_ref();
        match std::mem::replace(&mut waited, true) {
            true => std::task::Poll::Ready(()),
            false => std::task::Poll::Pending,
        }
    })
    .await;
}

struct DefectiveFilesFixture(Defect, Disk);

impl Fixture for DefectiveFilesFixture {}

impl FilesFixture for DefectiveFilesFixture {
    fn files(&self) -> Arc<dyn Files> {
        Arc::new(DefectiveFiles(self.0, self.1.files()))
    }
}

#[test]
fn each_defect_fails_the_matching_case() {
    for (defect, name, text) in [
        (Defect::ReadAllowsWriting, "file_ids_are_checked", "opened with `Read` was written"),
        (Defect::RunsLazily, "cancelled_run_keeps_its_effects", "the next one wrote"),
        (Defect::IgnoresSetLen, "set_len_truncates_and_extends", "after SetLen"),
        (Defect::ContinuesAfterErrors, "run_stops_at_first_error", "after `run` failed"),
        (Defect::CreateKeepsContent, "open_modes_are_respected", "`Create` keeps"),
        (Defect::ListsInReverse, "files_are_listed_by_name", "`list` returned"),
        (Defect::NeverLocks, "directory_has_one_owner", "in use returned None"),
        (Defect::InterleavesRuns, "runs_are_sequential", "concurrent calls"),
        (Defect::ReadsTooLittle, "written_data_can_be_read", "bytes at 3 returned"),
        (Defect::CopiesOnRename, "rename_replaces_its_target", "an open file changed"),
        (Defect::ReversesParts, "write_parts_are_contiguous", "were stored as"),
        (Defect::TruncatesOnRemove, "remove_leaves_open_files_readable", "an open file changed"),
        (Defect::WritesAfterErrors, "last_write_follows_successful_operations", "next `run` wrote"),
    ] {
        let fixture =
            || Arc::new(DefectiveFilesFixture(defect, Disk::new())) as Arc<dyn FilesFixture>;
        assert_fails(CASES, fixture, &[(name, text)]);
    }
}
