//! Directories of the operating system that are deleted, hidden or moved, and those of the
//! simulation, which must behave alike.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kontiki::Node;
use kontiki::recovery::{self, RecoveryError};
use kontiki::runtime::{FileOp, Files, OpenMode, Runtime, Smol};
use kontiki::storage::{FileStoreConfig, StorageError};
use kontiki::transport::Bound;
use kontiki_transport_memory::Network;

use crate::harness::Journal;
use crate::machines::run;

async fn single_server(data: &Path) -> Node<Journal> {
    let transport = Bound::new(Network::new(Smol::new()).endpoint("one"), "one");
    let node = Node::builder(Smol::new(), Journal::default()).transport(transport);
    let node = node.data_dir(data).store_config(FileStoreConfig { segment_bytes: 64 << 10 });
    // The requests run in real time, and must not time out on a busy machine.
    let node = node.configure(|config| config.request_timeout = Duration::from_secs(300));
    node.single_server().start().await.unwrap()
}

async fn locked(runtime: &dyn Runtime, path: &Path) -> Arc<dyn Files> {
    let files = runtime.directory(path).unwrap();
    files.lock().await.unwrap();
    files
}

async fn check_file_system(runtime: &dyn Runtime, root: &Path) {
    let (first, second, moved) = (root.join("a"), root.join("b"), root.join("c/d"));
    let (files, other) = (locked(runtime, &first).await, locked(runtime, &second).await);
    other.close(other.open("file", OpenMode::Create).await.unwrap());
    let system = files.file_system().unwrap();
    assert!(system.exists(&second.join("file")).await.unwrap());
    assert!(!system.exists(&moved).await.unwrap() && !files.is_replaced().await);
    for path in [&first, &moved] {
        assert!(!system.is_mount_point(path).await.unwrap());
    }
    system.move_directory(&first, &second).await.unwrap_err();
    let missing = system.move_directory(&root.join("e"), &moved).await.unwrap_err();
    assert!(
        missing.kind() == ErrorKind::NotFound && !system.exists(&root.join("c")).await.unwrap()
    );

    system.move_directory(&first, &moved).await.unwrap();
    assert!(files.is_replaced().await, "it is gone");
    system.move_directory(&second, &first).await.unwrap();
    assert!(files.is_replaced().await, "it is another one");
    // No change reaches the other directory.
    let _ = files.open("new", OpenMode::Create).await;
    files.run(vec![FileOp::Remove { name: "file".to_owned() }]).await.unwrap_err();
    assert!(!system.exists(&first.join("new")).await.unwrap());
    assert!(system.exists(&first.join("file")).await.unwrap());
    for _ in 0..2 {
        system.remove_directory(&root.join("c")).await.unwrap();
        assert!(!system.exists(&moved).await.unwrap());
    }
}

#[test]
fn simulated_directories_can_be_moved() {
    run(|machines| async move { check_file_system(&*machines.sim.process(1), "r".as_ref()).await });
}

#[cfg(unix)]
#[test]
fn real_directories_can_be_moved() {
    let root = tempfile::tempdir().unwrap();
    smol::block_on(check_file_system(&Smol::new(), root.path()));
}

#[cfg(target_os = "linux")]
#[test]
fn mount_is_found_through_a_link() {
    let root = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/proc", root.path().join("link")).unwrap();
    let system = Smol::new().directory(root.path()).unwrap().file_system().unwrap();
    assert!(smol::block_on(system.is_mount_point(&root.path().join("link"))).unwrap());
}

/// A snapshot without a log would prevent the next start.
#[cfg(unix)]
#[test]
fn node_stops_and_leaves_nothing_in_a_deleted_directory() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    smol::block_on(async {
        let node = single_server(&data).await;
        node.propose(&"x".to_owned()).await.unwrap();
        std::fs::rename(&data, root.path().join("gone")).unwrap();
        node.raft().snapshot().await.unwrap_err();
        let reason = node.stopped().await;
        assert!(
            matches!(reason, kontiki::StopReason::Storage(StorageError::Replaced { .. })),
            "{reason}"
        );
        assert!(!data.exists());
    });
}

#[test]
fn reset_also_moves_the_old_data() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path();
    smol::block_on(async {
        let node = single_server(data).await;
        let running = recovery::join_again(data).await;
        assert!(matches!(running, Err(RecoveryError::Storage(StorageError::Busy { .. }))));
        node.shutdown().await.unwrap();
        recovery::join_again(data).await.unwrap();
        let node = single_server(data).await;
        assert!(node.status().cluster.is_nil());
        node.shutdown().await.unwrap();

        let old = recovery::move_aside(data).await.unwrap();
        recovery::open(old.join("replaced")).await.unwrap();
        assert!(!single_server(data).await.status().cluster.is_nil());
    });
}
