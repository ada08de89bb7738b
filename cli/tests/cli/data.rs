//! Runs `kontiki data` on the data of earlier commits.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use kontiki::host::{Host, Kind};
use kontiki::runtime::OsFiles;
use kontiki::storage::{FileLogStore, FileStoreConfig, HardState, LogStore as _, WriteBatch};
use kontiki::typed::State;
use kontiki::{GroupId, LogId};
use kontiki_transport_tcp::Tcp;

use crate::with_runtime;

pub(crate) const RELEASED: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/tools/released/data");

/// Copies the data of server 1 of a commit.
pub(crate) fn copy(commit: &str, to: &Path) {
    for store in ["log", "snapshots"] {
        fs::create_dir_all(to.join(store)).unwrap();
        for entry in fs::read_dir(format!("{RELEASED}/{commit}/1/{store}")).unwrap() {
            let entry = entry.unwrap();
            fs::copy(entry.path(), to.join(store).join(entry.file_name())).unwrap();
        }
    }
}

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Nothing;

impl State for Nothing {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: LogId, (): ()) {}
}

/// Returns whether `kontiki data` has succeeded, and its output.
fn execute(arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
    let output = command.arg("data").args(arguments).output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).unwrap())
}

pub(crate) fn run(arguments: &[&str]) -> String {
    let (has_succeeded, text) = execute(arguments);
    assert!(has_succeeded, "{arguments:?}: {text}");
    text
}

pub(crate) fn fail(arguments: &[&str]) -> String {
    let (has_succeeded, text) = execute(arguments);
    assert!(!has_succeeded, "{arguments:?}: {text}");
    text
}

#[test]
fn data_of_earlier_commits_is_inspected_and_recovered() {
    for (commit, snapshot) in [
        ("3420978", "2:1585162"),
        ("0b3a334", "2:1769480"),
        ("de1bf6b", "2:143364"),
        ("276ef79", "2:139268"),
        ("96d5771", "2:42"),
        ("a75416e", "2:5"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().to_str().unwrap();
        copy(commit, directory.path());
        let text = run(&["inspect", path]);
        for n in 1..=3 {
            assert!(text.contains(&format!("(n{n}) at 127.0.0.1:1710{n}")), "{text}");
        }
        assert!(text.contains(&format!("snapshot    {snapshot}, ")), "{text}");
        assert!(text.contains("bytes, valid"), "{text}");
        run(&["recover", path, "--yes", "--skip-leader-check"]);
        let text = run(&["inspect", path]);
        assert!(text.contains("(n1)") && text.matches("voter").count() == 1, "{text}");
    }
}

/// Appends a record to the log that changes only the vote.
fn store_vote(directory: &Path, vote: &[u8; 8]) {
    smol::block_on(async {
        let files = Arc::new(OsFiles::new(directory.join("log")).unwrap());
        let config = FileStoreConfig { segment_bytes: 4096 };
        let mut log = FileLogStore::open(files, config).await.unwrap();
        let mut state = log.recover().await.unwrap().hard_state.encode();
        state[8..16].copy_from_slice(vote);
        let mut batch = WriteBatch::default();
        batch.hard_state = Some(HardState::decode(&state).unwrap());
        log.write(batch).await.unwrap();
    });
}

#[test]
fn data_loss_is_shown_until_the_server_is_recovered() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    copy("0b3a334", directory.path());
    store_vote(directory.path(), b"KTKAHEAD");
    let recover = ["recover", path, "--skip-leader-check", "--yes"];
    for arguments in [&["inspect", path], &recover[..3], &recover] {
        let text = run(arguments);
        assert!(text.contains("data loss   this server has commands that the others"), "{text}");
    }
    assert!(!run(&["inspect", path]).contains("data loss"));
}

#[test]
fn dropped_write_causes_a_warning() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    copy("0b3a334", directory.path());
    store_vote(directory.path(), b"LASTVOTE");
    for entry in fs::read_dir(directory.path().join("log")).unwrap() {
        let file = entry.unwrap().path();
        let mut bytes = fs::read(&file).unwrap();
        if let Some(at) = bytes.windows(8).position(|part| part == b"LASTVOTE") {
            bytes[at] ^= 1;
            fs::write(file, bytes).unwrap();
        }
    }
    fs::remove_file(directory.path().join("log/watermark")).unwrap();
    assert!(run(&["inspect", path]).contains("an incomplete last write was dropped"));
}

#[test]
fn backups_of_earlier_commits_are_restored() {
    for commit in ["3420978", "0b3a334", "de1bf6b", "276ef79", "96d5771"] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().to_str().unwrap();
        run(&["restore", &format!("{RELEASED}/{commit}/backup.tgz"), path]);
        let text = run(&["inspect", path]);
        assert!(text.contains("bytes, valid"), "{text}");
    }
}

#[test]
fn groups_of_earlier_commit_are_inspected_and_recovered() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    copy("276ef79-groups", directory.path());
    let text = run(&["inspect", path]);
    assert_eq!(text.matches("(shard), last entry ").count(), 8, "{text}");
    for group in 1..=8 {
        let text = run(&["inspect", path, "--group", &group.to_string()]);
        assert!(text.contains("bytes, valid") && text.matches("voter").count() == 3, "{text}");
    }
    let text = run(&["recover", path, "--yes", "--skip-leader-check"]);
    assert!(text.contains("data of 8 groups"), "{text}");
}

#[test]
fn data_of_many_groups_is_inspected_and_recovered() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    with_runtime(async |runtime| {
        let host =
            Host::builder(runtime.clone()).data_dir(path).transport(Tcp::listen("127.0.0.1:0"));
        let host =
            host.kind(Kind::new("empty", |_| Nothing)).single_server().start().await.unwrap();
        host.ready(Duration::from_secs(30)).await.unwrap();
        for group in [7, 8] {
            host.create(GroupId(group), "empty").await.unwrap();
            host.group(GroupId(group)).unwrap().snapshot().await.unwrap();
        }
        host.shutdown().await.unwrap();
    });
    let text = run(&["inspect", path]);
    assert!(text.contains("group       7 (empty), last entry "), "{text}");
    let text = run(&["inspect", path, "--group", "7"]);
    assert!(text.contains("bytes, valid") && text.matches("voter").count() == 1, "{text}");
    let text = run(&["recover", path, "--yes"]);
    assert!(text.contains("data of 2 groups"), "{text}");
    let backup = format!("{RELEASED}/96d5771/backup.tgz");
    let rejected: [(&[&str], &str); 4] = [
        (&["inspect", path, "--group", "9"], "no data of group 9"),
        (&["recover", path, "--group", "7"], "can continue without a recovery"),
        (&["recover", path, "--skip", "1:2"], "select the group of the command with --group"),
        (&["restore", &backup, path], "already contains the data"),
    ];
    for (arguments, expected) in rejected {
        let text = fail(arguments);
        assert!(text.contains(expected), "{arguments:?}: {text}");
    }
    run(&["reset", path]);
    assert!(directory.path().join("old-1/log").is_dir());
}
