//! The options of `kontiki data`.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kontiki::http::{Server, ServerConfig, WitnessHandler};
use kontiki::runtime::Smol;
use kontiki::witness::SharedFolder;
use kontiki::{LogId, Node};
use kontiki_transport_tcp::Tcp;
use tempfile::TempDir;

use super::{command, first_lines, run};
use crate::data::{RELEASED, copy};
use crate::ports;

/// Returns a directory whose subdirectory `data` contains a server of an earlier commit.
fn server_of(commit: &str) -> TempDir {
    let root = tempfile::tempdir().unwrap();
    copy(commit, &root.path().join("data"));
    root
}

/// Returns a directory with the `data`, the `backup` and the `witness` of a server of a pair.
fn pair() -> TempDir {
    let root = server_of("de1bf6b-witness");
    let released = Path::new(RELEASED).join("de1bf6b-witness");
    fs::copy(released.join("backup.tgz"), root.path().join("backup")).unwrap();

    let witness = root.path().join("witness");
    fs::create_dir(&witness).unwrap();
    for file in fs::read_dir(released.join("witness")).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), witness.join(file.file_name())).unwrap();
    }
    root
}

/// Returns the last entry of a server, and that of each of its groups.
fn last_entries(root: &Path, data: &str) -> Vec<LogId> {
    let text = run(root, &format!("data inspect {data}")).unwrap();
    let first_word = |rest: &str| rest.split_whitespace().next().unwrap().parse().unwrap();
    text.split("last entry").skip(1).map(first_word).collect()
}

/// The server skips the positions at its next start, because that needs its state machine.
#[test]
fn recovery_skips_the_terms_of_a_node_and_of_all_groups_of_a_host() {
    for commit in ["276ef79", "276ef79-groups"] {
        let root = server_of(commit);
        let before = last_entries(root.path(), "data");

        run(root.path(), &format!("{RECOVER} --yes")).unwrap();

        let after = last_entries(root.path(), "data");
        assert!(!before.is_empty() && before.len() == after.len(), "{before:?}, then {after:?}");
        for (before, after) in before.iter().zip(after) {
            assert!(after.term > before.term + SKIPPED_TERMS, "{before}, then {after}");
        }
    }
}

#[test]
fn restore_skips_positions_and_terms_with_and_without_a_witness() {
    let root = pair();
    let root = root.path();

    for (data, witness) in [("first", ""), ("second", "--witness=witness")] {
        run(root, &format!("data restore backup {data} {witness}")).unwrap();
        let last = last_entries(root, data)[0];
        assert!(last.term > SKIPPED_TERMS && last.index > SKIPPED_POSITIONS, "{last}");
    }
}

#[test]
fn recovery_needs_this_server_in_the_peers_file() {
    let root = server_of("276ef79");
    fs::write(root.path().join("peers.json"), "[]").unwrap();

    let error = run(root.path(), &format!("{RECOVER} --peers=peers.json")).unwrap_err();
    assert!(error.contains("peers.json does not list server"), "{error}");
}

#[test]
fn recovery_warns_of_stored_members_that_the_peers_file_omits() {
    let root = pair();
    let inspected = run(root.path(), "data inspect data").unwrap();
    let own = inspected.split_whitespace().nth(1).unwrap();
    let recover = format!("{RECOVER} --skip-witness");
    let without_file = run(root.path(), &recover).unwrap();
    assert!(without_file.contains("must not start with their old data"), "{without_file}");

    let survivor = format!(r#"{{"id": "{own}", "address": "new:1"}}"#);
    fs::write(root.path().join("peers.json"), format!("[{survivor}]")).unwrap();
    let recover = format!("{recover} --peers=peers.json");
    assert_eq!(run(root.path(), &recover).unwrap(), without_file);

    let both = format!(r#"[{survivor}, {{"id": "unknown", "address": "new:2"}}]"#);
    fs::write(root.path().join("peers.json"), both).unwrap();
    let text = run(root.path(), &recover).unwrap();
    assert_eq!(
        text.split_once("  unknown at new:2\n").map(|(a, b)| [a, b].concat()),
        Some(without_file)
    );
}

#[test]
fn new_server_is_restored_from_the_standard_input() {
    let root = pair();
    let backup = fs::File::open(root.path().join("backup")).unwrap();
    let output = command(root.path(), "data restore - from-input").stdin(backup).output().unwrap();

    assert!(output.status.success(), "{output:?}");
    let inspected = run(root.path(), "data inspect from-input").unwrap();
    assert!(inspected.contains(" bytes, valid"), "{inspected}");
}

#[test]
fn recovery_skips_the_witness_only_on_request() {
    let root = pair();
    let error = run(root.path(), &format!("{RECOVER} --yes")).unwrap_err();
    assert!(error.contains("the cluster has a witness"), "{error}");

    let text = run(root.path(), &format!("{RECOVER} --yes --skip-witness")).unwrap();
    assert!(text.contains("unknown whether the other server committed alone"), "{text}");
}

#[test]
fn recovery_and_restore_send_the_token_to_the_witness() {
    let root = pair();
    let root = root.path();
    fs::write(root.join("token"), "secret\n").unwrap();
    let handler = WitnessHandler::new(SharedFolder::new(root.join("witness"))).with_token("secret");
    let runtime = Arc::new(Smol::new());
    let config = ServerConfig::default();
    let server = Server::bind(runtime.clone(), runtime, "127.0.0.1:0", Arc::new(handler), config);
    let server = smol::block_on(server).unwrap();
    let witness = format!("--witness=http://{} --witness-token-file=token", server.local_address());

    run(root, &format!("{RECOVER} {witness}")).unwrap();

    run(root, "data reset data").unwrap();
    let text = run(root, &format!("data restore backup data {witness}")).unwrap();
    assert!(text.contains("retired the witness"), "{text}");
}

#[test]
fn leader_check_needs_a_free_address_and_a_certificate_of_the_cluster() {
    let root = pair();
    let root = root.path();
    run(root, "dev-certs certs n1 --cluster=flags").unwrap();
    // A restored server has no other members, so the check connects to nothing.
    run(root, "data restore backup alone").unwrap();
    let begins_check = |options: &str| {
        let lines = first_lines(root, &format!("data recover alone {options}"), 1);
        lines.concat().starts_with("Asking the other members")
    };

    let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
    assert!(!begins_check(&format!("--listen={}", occupied.local_addr().unwrap())));
    assert!(!begins_check("--listen=127.0.0.1:0 --tls=missing --cluster=flags"));
    assert!(!begins_check("--listen=127.0.0.1:0 --tls=certs/n1 --cluster=other"));
    assert!(begins_check("--listen=127.0.0.1:0 --tls=certs/n1 --cluster=flags"));
}

#[test]
fn leader_check_fails_if_a_member_refuses_the_handshake() {
    const SECRET: &str = "the secret of the servers";
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    fs::write(root.join("right"), format!("\u{feff}{SECRET}\r\n")).unwrap();
    fs::write(root.join("wrong"), "the secret of another cluster").unwrap();

    let addresses = [(); 3].map(|()| ports::reserve_address().unwrap());
    let _others = smol::block_on(async {
        let mut nodes = Vec::new();
        for (n, address) in addresses.iter().enumerate() {
            let builder = Node::builder(Smol::new(), ()).data_dir(root.join(n.to_string()));
            let builder = builder.transport(Tcp::listen(address).secret(SECRET));
            nodes.push(builder.cluster(&addresses).start().await.unwrap());
        }
        for node in &nodes {
            node.ready(Duration::from_secs(60)).await.unwrap();
        }
        nodes.remove(0).shutdown().await.unwrap();
        nodes
    });

    for (option, reason) in [
        ("--secret-file=missing", "missing: "),
        ("--secret-file=wrong", "the peer has another secret"),
        ("--secret-file=right", "the cluster has a leader"),
    ] {
        let error = run(root, &format!("data recover 0 --yes {option}")).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn init_creates_the_permit_only_for_a_server_without_a_cluster() {
    let root = server_of("3420978");
    let root = root.path();
    assert!(run(root, "data init missing").unwrap_err().contains("start the server first"));
    assert!(run(root, "data init data").unwrap_err().contains("has the data of a cluster"));

    // A reset deletes a forgotten permit.
    let permit = root.join("data/new-cluster");
    fs::write(&permit, "").unwrap();
    run(root, "data reset data").unwrap();
    assert!(!permit.exists());

    run(root, "data init data").unwrap();
    assert!(permit.exists());
}

#[test]
fn inspection_finds_corruption_inside_a_snapshot() {
    let root = server_of("276ef79");
    for file in fs::read_dir(root.path().join("data/snapshots")).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        let in_state = bytes.len() / 2;
        bytes[in_state] ^= 1;
        fs::write(path, bytes).unwrap();
    }

    let text = first_lines(root.path(), "data inspect data", usize::MAX).join("\n");
    assert!(text.contains("bytes, corrupt"), "{text}");
}

const SKIPPED_POSITIONS: u64 = 1_000_000_000_000;
const SKIPPED_TERMS: u64 = 1_000_000;
const RECOVER: &str = "data recover data --skip-leader-check";
