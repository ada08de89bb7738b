//! Other users of the machine cannot read the data of a server.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kontiki::Node;
use kontiki::runtime::Smol;
use kontiki::storage::FileStoreConfig;
use kontiki_transport_tcp::Tcp;

use crate::harness::Journal;
use crate::machines::start;

/// Starts a server, appends a line, and takes a snapshot. Returns the number of lines.
fn append_line(directory: &Path) -> usize {
    smol::block_on(async {
        let builder = Node::builder(Smol::new(), Journal::default())
            .data_dir(directory)
            .store_config(FileStoreConfig { segment_bytes: 1 << 20 })
            .transport(Tcp::listen("127.0.0.1:0"));
        let node = start(builder.single_server()).await;
        let lines = node.propose(&"a secret".to_owned()).await.unwrap();
        node.raft().snapshot().await.unwrap();
        node.shutdown().await.unwrap();
        lines
    })
}

/// Returns a path, and all paths below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let mut paths = vec![path.to_owned()];
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            paths.extend(tree(&entry.unwrap().path()));
        }
    }
    paths
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

#[test]
fn new_directories_and_files_are_private() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");

    append_line(&data);

    for path in tree(&data) {
        let expected = if path.is_dir() { 0o700 } else { 0o600 };
        assert_eq!(mode(&path), expected, "{}", path.display());
    }
}

#[test]
fn shared_directory_is_used_but_new_commands_are_private() {
    let root = tempfile::tempdir().unwrap();
    append_line(root.path());
    let old_snapshots = tree(&root.path().join("snapshots"));
    for path in tree(root.path()) {
        let shared = if path.is_dir() { 0o755 } else { 0o644 };
        fs::set_permissions(path, Permissions::from_mode(shared)).unwrap();
    }

    assert_eq!(append_line(root.path()), 2);

    assert_eq!(mode(root.path()), 0o755);
    for path in tree(root.path()) {
        let has_line =
            fs::read(&path).is_ok_and(|bytes| bytes.windows(6).any(|it| it == b"secret"));
        if has_line && !old_snapshots.contains(&path) {
            assert_eq!(mode(&path), 0o600, "{}", path.display());
        }
    }
}
