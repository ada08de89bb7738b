//! Runs the CLI with a live cluster of one server.

use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;

use kontiki::http::{Server, ServerConfig};
use kontiki::operator::{ApiConfig, OperatorApi, TokenList};
use kontiki::tls::Tls;
use kontiki::typed::State;
use kontiki::{LogId, Member, Node};
use kontiki_conformance::TestRuntime;
use kontiki_transport_tcp::Tcp;

use crate::certificates::Authority;
use crate::with_runtime;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Sum(u64);

impl State for Sum {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _: LogId, number: u64) -> u64 {
        self.0 += number;
        self.0
    }
}

/// Runs the CLI. Options have one dash, as with Nomad.
pub(crate) async fn run(address: &str, arguments: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
    command.args(arguments.split(' ')).env("NOMAD_ADDR", format!("http://{address}"));
    let Output { status, stdout, stderr } = smol::unblock(move || command.output()).await.unwrap();
    let text = [stdout, stderr].concat();
    (status.code().unwrap(), String::from_utf8(text).unwrap())
}

#[test]
fn commands_of_nomad_work() {
    with_runtime(async |runtime| {
        let node = Node::builder(runtime.clone(), Sum::default())
            .in_memory()
            .transport(Tcp::listen("127.0.0.1:0"))
            .name("one")
            .start()
            .await
            .unwrap();
        let raft = node.raft().clone();
        let me = Member::voter(raft.id(), raft.address()).with_name("one");
        raft.bootstrap(vec![me], "").await.unwrap();
        raft.ready(Duration::from_secs(30)).await.unwrap();
        let tokens = Arc::new(TokenList::new(["secret"]));
        let api = Arc::new(OperatorApi::new(raft.clone(), tokens, ApiConfig::default()));
        check_https(runtime, api.clone()).await;
        let (shared, config) = (Arc::new(runtime.clone()), ServerConfig::default());
        let server = Server::bind(shared.clone(), shared, "127.0.0.1:0", api, config);
        let server = server.await.unwrap();
        let address = server.local_address();

        let denied = run(address, "operator raft list-peers").await;
        let text = "kontiki: Failed to retrieve raft configuration: \
                    Unexpected response code: 403 (Permission denied): set NOMAD_TOKEN or -token\n";
        assert_eq!(denied, (1, text.to_owned()));
        let (_, denied) = run(address, "operator raft list-peers -token=other").await;
        assert!(denied.ends_with(": the token in NOMAD_TOKEN or -token does not permit this\n"));

        let (code, text) = run(address, "operator raft list-peers -token=secret -stale=true").await;
        let lines: Vec<Vec<&str>> =
            text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(code, 0, "{text}");
        assert_eq!(lines[0], ["Node", "ID", "Address", "State", "Voter", "RaftProtocol"]);
        let (id, peer) = (raft.id().to_string(), raft.address());
        assert_eq!(lines[1], ["one.global", id.as_str(), peer, "leader", "true", "3"]);

        let (code, text) = run(address, "server members -token secret").await;
        assert!(code == 0 && text.contains("one.global") && text.contains("alive"), "{text}");

        // In the first ticks of a single server, the status also says that TTLs wait.
        let has_ttls = |status: &kontiki::Status| status.pending_expiry.is_none();
        raft.wait_until(Duration::from_secs(30), has_ttls).await.unwrap();
        let (code, text) = run(address, "status -token secret").await;
        assert_eq!(code, 0, "{text}");
        let first = "Leader: one (term 2)\nServers that may still fail: 0\n\nName";
        assert!(text.starts_with(first), "{text}");
        let row: Vec<&str> = text.lines().last().unwrap().split_whitespace().collect();
        assert_eq!(row, ["one", peer, "leader", "responds", "up", "to", "date", &id]);
        let (_, text) = run(address, "status -token secret -json").await;
        let status: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(status["Ready"], true);

        check_autopilot(address, &id).await;
        check_json(address).await;
        check_versions(address, &raft).await;
        check_stop_and_names(address).await;
        let (code, text) = run(address, "completions bash").await;
        assert!(code == 0 && text.contains("transfer-leadership"), "{text}");

        check_backups(address, &node).await;

        let remove = format!("operator raft remove-peer -token=secret -peer-id={id}");
        let (code, text) = run(address, &remove).await;
        assert!(code == 1 && text.contains("need at least one voter"), "{text}");
        server.shutdown().await;
        node.shutdown().await.unwrap();
    });
}

async fn check_stop_and_names(address: &str) {
    // The token has the line break of a file, and the wait would outlast the test.
    let (code, text) = run(address, "may-stop -token=secret\n --wait=1000h").await;
    assert!(code == 1 && text.contains("do not stop this server: there is never a"), "{text}");
    let (code, text) = run(address, "may-stop -token=secret --server=one").await;
    assert!(code == 1 && text.contains("do not stop one: there is never a"), "{text}");
    let (code, text) = run(address, "may-stop").await;
    assert!(code == 1 && text.contains("set NOMAD_TOKEN"), "{text}");

    let remove = "operator raft remove-witness -token=secret";
    let (_, text) = run(address, &format!("{remove} --promote=two")).await;
    assert!(text.ends_with("or id \"two\"; the members are one\n"), "{text}");
    let (_, text) = run(address, &format!("{remove} --with-peer=one")).await;
    assert!(text.contains("409"), "the cluster rejects the change, not the name: {text}");
}

async fn check_json(address: &str) {
    for command in [
        "server members",
        "operator raft list-peers",
        "operator autopilot health",
        "operator autopilot get-config",
    ] {
        let (code, text) = run(address, &format!("{command} -token=secret -json")).await;
        let json: Result<serde_json::Value, _> = serde_json::from_str(&text);
        assert!(code == 0 && json.is_ok(), "{command}: {text}");
    }
}

async fn check_autopilot(address: &str, id: &str) {
    let autopilot = "operator autopilot";
    let set =
        format!("{autopilot} set-config -token=secret -min-quorum=3 -cleanup-dead-servers=true");
    assert_eq!(run(address, &set).await, (0, "Configuration updated!\n".to_owned()));
    let (code, text) = run(address, &format!("{autopilot} get-config -token=secret")).await;
    let first = "CleanupDeadServers = true\nLastContactThreshold = 200ms\n\
                     MaxTrailingLogs = 250\nMinQuorum = 3\n";
    assert!(code == 0 && text.starts_with(first), "{text}");
    let (code, text) = run(address, &format!("{autopilot} health -token=secret")).await;
    assert!(code == 0 && text.starts_with("Healthy: true\nFailureTolerance: 0\n"), "{text}");
    assert!(text.lines().last().unwrap().starts_with(id), "{text}");
}

async fn check_backups(address: &str, node: &Node<Sum>) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup.snap").display().to_string();
    node.propose(&4).await.unwrap();
    let (code, text) = run(address, &format!("operator snapshot save -token=secret {file}")).await;
    assert_eq!((code, text), (0, format!("State file written to {file}\n")));
    node.propose(&5).await.unwrap();
    let restore = run(address, &format!("operator snapshot restore -token=secret {file}")).await;
    assert_eq!(restore, (0, "Snapshot Restored\n".to_owned()));
    assert_eq!(node.read(|sum| sum.0).await.unwrap(), 4);
}

async fn check_versions(address: &str, raft: &kontiki::Raft) {
    let is_announced = |status: &kontiki::Status| status.membership.version().kontiki > 1;
    raft.wait_until(Duration::from_secs(30), is_announced).await.unwrap();
    let (code, text) = run(address, "versions hold -token=secret").await;
    assert!(code == 0 && text.contains("State: the active version is pinned"), "{text}");
    assert!(raft.status().membership.is_version_held());
    let (_, text) = run(address, "status -token=secret").await;
    assert!(text.starts_with("Versions: the active version is pinned"), "{text}");
    assert_eq!(run(address, "versions release").await.0, 1, "it needs a token");
    let (code, text) = run(address, "versions release -token=secret").await;
    assert!(code == 0 && text.starts_with("Active version: application 1, kontiki "), "{text}");
    assert!(!raft.status().membership.is_version_held());
    let row: Vec<&str> = text.lines().last().unwrap().split_whitespace().collect();
    assert_eq!(row[..3], ["one", raft.address(), "1"]);
}

/// The CLI trusts the authorities of the system if it gets no others.
async fn check_https(runtime: &TestRuntime, api: Arc<OperatorApi>) {
    let directory = tempfile::tempdir().unwrap();
    let names = vec!["db-1.flags".to_owned(), "localhost".to_owned()];
    let authority = Authority::new("a test").unwrap();
    authority.issue(directory.path(), names, 2099).unwrap();
    let runtime = Arc::new(runtime.clone());
    let net = Tls::new("flags", directory.path()).wrap_for_clients(runtime.clone()).unwrap();
    let server = Server::bind(runtime, net, "127.0.0.1:0", api, ServerConfig::default());
    let server = server.await.unwrap();
    let (_, port) = server.local_address().rsplit_once(':').unwrap();
    let run = |authorities: &Path| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
        command.args(["operator", "api", "/v1/status/leader"]).env("SSL_CERT_FILE", authorities);
        // Compose files and CI systems often set variables without a value.
        command.envs(["NOMAD_CACERT", "NOMAD_REGION", "NOMAD_TOKEN"].map(|name| (name, "")));
        command.env("NOMAD_ADDR", format!("https://localhost:{port}"));
        smol::unblock(move || command.output())
    };
    let output = run(&directory.path().join("ca.crt")).await.unwrap();
    assert!(output.stdout.starts_with(b"\"127.0.0.1:"), "{output:?}");
    let other = directory.path().join("other.crt");
    std::fs::write(&other, Authority::new("another").unwrap().certificate()).unwrap();
    let output = run(&other).await.unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains(&format!("the handshake with localhost:{port}")), "{text}");
}
