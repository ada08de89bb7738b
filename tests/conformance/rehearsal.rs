//! Rehearsals of upgrades, with data directories that real nodes have written.

mod data;
mod envelopes;
mod forwarding;
mod releases;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kontiki::runtime::Smol;
use kontiki::transport::Bound;
use kontiki::{LogId, Node, State};
use kontiki_conformance::{Rehearsal, RehearsalError, Rehearsed, TestRuntime};
use kontiki_transport_memory::Network;
use serde::{Deserialize, Serialize};
use smol::block_on;
use tempfile::TempDir;

/// The state of the old release.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
struct Stock {
    items: BTreeMap<String, i64>,
}

impl State for Stock {
    type Command = (String, i64);
    type Response = i64;

    fn apply(&mut self, _: LogId, (item, change): Self::Command) -> i64 {
        let count = self.items.entry(item).or_default();
        *count += change;
        *count
    }
}

/// A temporary directory with the data of a server, and a recording.
struct Server(TempDir);

impl Server {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Returns a stopped server that has applied these changes.
    fn with(changes: &[(&str, i64)]) -> Self {
        let server = Self::new();
        server.run(async |node| propose(node, changes).await);
        server
    }

    /// Starts a cluster of one server, calls `work`, and shuts it down.
    fn run<S: State + Default, T>(&self, work: impl AsyncFnOnce(&Node<S>) -> T) -> T {
        self.run_keeping(1, work)
    }

    fn run_keeping<S: State + Default, T>(
        &self,
        snapshots: usize,
        work: impl AsyncFnOnce(&Node<S>) -> T,
    ) -> T {
        fast_forward(async |runtime| {
            let builder = Node::builder(runtime.clone(), S::default()).data_dir(self.data());
            let transport = Bound::new(Network::new(runtime.clone()).endpoint("a"), "a");
            let builder = builder.transport(transport);
            let builder = builder.configure(|config| config.snapshots_to_keep = snapshots);
            let node = builder.store_config(small_files()).single_server().start().await.unwrap();
            node.ready(TIMEOUT).await.unwrap();
            // Entries can have several commands from then on.
            let has_batches = |status: &kontiki::Status| status.membership.version().kontiki > 1;
            node.raft().wait_until(TIMEOUT, has_batches).await.unwrap();
            let result = work(&node).await;
            node.shutdown().await.unwrap();
            result
        })
    }

    fn data(&self) -> PathBuf {
        self.0.path().join("data")
    }

    fn recording(&self) -> PathBuf {
        self.0.path().join("old.rehearsal")
    }

    fn rehearsal<S>(&self) -> Rehearsal
    where
        S: State + Default + std::fmt::Debug + PartialEq,
        S::Response: std::fmt::Debug + PartialEq,
    {
        Rehearsal::new(Smol::new(), S::default(), self.data())
    }

    /// Records with the old release.
    fn record(&self) -> Result<Rehearsed, RehearsalError> {
        block_on(self.rehearsal::<Stock>().record(self.recording()))
    }

    fn compare(&self, new: &Rehearsal) -> Result<Rehearsed, RehearsalError> {
        block_on(new.compare(self.recording()))
    }

    /// Rehearses an unchanged release, and returns the number of commands.
    fn rehearse(&self) -> u64 {
        let recorded = self.record().unwrap();
        assert_eq!(self.compare(&self.rehearsal::<Stock>()).unwrap(), recorded);
        recorded.commands
    }
}

/// Runs nodes in virtual time, with real files.
fn fast_forward<T>(work: impl AsyncFnOnce(&TestRuntime) -> T) -> T {
    let runtime = TestRuntime::fast_forward(Smol::new());
    block_on(runtime.run(work(&runtime)))
}

async fn propose(node: &Node<Stock>, changes: &[(&str, i64)]) {
    for (item, change) in changes {
        node.propose(&((*item).to_owned(), *change)).await.unwrap();
    }
}

fn small_files() -> kontiki::storage::FileStoreConfig {
    let mut config = kontiki::storage::FileStoreConfig::default();
    config.segment_bytes = 64 << 10;
    config
}

/// Returns all files in a directory with their contents.
fn contents(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    match path.is_dir() {
        true => path.read_dir().unwrap().flat_map(|file| contents(&file.unwrap().path())).collect(),
        false => [(path.to_owned(), fs::read(path).unwrap())].into(),
    }
}

const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn unchanged_release_passes_and_data_stays() {
    let server = Server::with(&[("tea", 5), ("milk", 1), ("tea", -2)]);
    // The node's last write of the watermark may follow its shutdown, see `Files::run_then_write`.
    // The tests with released data show that a rehearsal does not change this file either.
    let files = || {
        let mut files = contents(&server.data());
        files.remove(&server.data().join("log").join("watermark")).unwrap();
        files
    };
    let before = files();
    let recorded = server.record().unwrap();
    assert_eq!(recorded.to_string(), "commands: 3, states: 4, groups: 1");
    assert_eq!(server.compare(&server.rehearsal::<Stock>()).unwrap(), recorded);
    assert!(files() == before);
}

#[test]
fn data_without_commands_after_the_snapshot_fails() {
    let server = Server::with(&[("tea", 5)]);
    server.run::<Stock, _>(async |node| node.raft().snapshot().await.unwrap());
    assert!(matches!(server.record(), Err(RehearsalError::NothingToCompare)));
    assert!(!server.recording().exists());
}

#[test]
fn missing_data_is_not_created() {
    let server = Server::new();
    let error = server.record().unwrap_err();
    assert!(matches!(error, RehearsalError::File { action: "reading", .. }), "{error}");
    assert!(!server.data().exists());
}

#[test]
fn recording_is_not_replaced() {
    let server = Server::with(&[("tea", 5)]);
    server.record().unwrap();
    assert!(matches!(server.record(), Err(RehearsalError::RecordingExists { .. })));
    assert_eq!(server.compare(&server.rehearsal::<Stock>()).unwrap().commands, 1);
}

#[test]
fn recording_of_other_data_is_rejected() {
    let server = Server::with(&[("tea", 5)]);
    server.record().unwrap();
    let other = Server::with(&[("tea", 6)]);
    server.run(async |node| propose(node, &[("tea", 1)]).await);
    for data in [&server, &other] {
        let error = server.compare(&data.rehearsal::<Stock>()).unwrap_err();
        assert!(matches!(error, RehearsalError::OtherData { .. }), "{error}");
    }
}

#[test]
fn incomplete_or_foreign_recording_is_rejected() {
    let server = Server::with(&[("tea", 5)]);
    server.record().unwrap();
    let whole = fs::read(server.recording()).unwrap();
    for (bytes, text) in [
        (&whole[..whole.len() - 1], "the recording is incomplete"),
        (&whole[..whole.len() / 2], "the recording is incomplete"),
        (b"text", "has not written this file"),
    ] {
        fs::write(server.recording(), bytes).unwrap();
        let error = server.compare(&server.rehearsal::<Stock>()).unwrap_err();
        assert!(format!("{error:?}").contains(text), "{error:?}");
    }
}

#[test]
fn damaged_log_is_an_error() {
    let server = Server::with(&[("damaged", 5), ("tea", 1), ("tea", 2)]);
    let mut changed = 0;
    for (path, mut bytes) in contents(&server.data().join("log")) {
        let Some(at) = bytes.windows(7).position(|part| part == b"damaged") else { continue };
        bytes[at] ^= 1;
        fs::write(path, bytes).unwrap();
        changed += 1;
    }
    let error = server.record().unwrap_err();
    assert!(changed == 1 && matches!(error, RehearsalError::Data(_)), "{error}");
}
