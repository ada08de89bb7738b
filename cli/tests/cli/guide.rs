//! Runs the commands in the guide, and compares their output with that in the guide.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use kontiki::http::{Server, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::typed::{self, State};
use kontiki::{Config, GroupId, LogId, Member, Parts, Raft};
use kontiki_conformance::TestRuntime;
use kontiki_transport_memory::Network;

use crate::with_runtime;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guide/status_and_restarts.md");
const IDS: [&str; 3] = [
    "3f1c9a52-7d04-4e0b-9a6e-5b8f0c2d7e11",
    "8a40d7c6-12fb-4b57-8c3d-e95f6a1b0d22",
    "c57e2b98-6f3a-4d1c-b0e4-27a9d8f4c633",
];
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Nothing;

impl State for Nothing {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: LogId, (): ()) {}
}

async fn start(runtime: &TestRuntime, network: &Network, number: usize) -> Raft {
    let mut config = Config::default();
    config.id = Some(IDS[number].parse().unwrap());
    config.name = format!("db-{}", number + 1);
    config.address = format!("db-{}:4647", number + 1);
    let parts = Parts {
        transport: network.endpoint(config.address.clone()),
        config,
        group: GroupId::default(),
        runtime: Arc::new(runtime.clone()),
        log: Box::new(MemoryLogStore::new()),
        snapshots: Arc::new(MemorySnapshotStore::new()),
        state_machine: typed::machine(Nothing).0,
    };
    Raft::start(parts).await.unwrap()
}

/// Starts three servers, of which the first one leads.
async fn start_cluster(runtime: &TestRuntime) -> Vec<Raft> {
    let network = Network::new(runtime.clone());
    let first = start(runtime, &network, 0).await;
    let member = Member::voter(first.id(), first.address()).with_name("db-1");
    first.bootstrap(vec![member], "guide").await.unwrap();
    first.ready(TIMEOUT).await.unwrap();
    let mut all = vec![first];
    for number in 1..3 {
        let other = start(runtime, &network, number).await;
        other.join(&["db-1:4647".to_owned()]).await.unwrap();
        all.push(other);
    }
    let is_complete = |status: &kontiki::Status| status.membership.voters().count() == 3;
    all[0].wait_until(TIMEOUT, is_complete).await.unwrap();
    all
}

/// Replaces the output after each `$ command` in a page with the real one.
fn with_real_output(page: &str, run: impl Fn(&str) -> String) -> String {
    let mut result = String::new();
    let mut lines = page.lines().peekable();
    while let Some(line) = lines.next() {
        result.extend([line, "\n"]);
        let Some(command) = line.strip_prefix("$ kontiki ") else { continue };
        result.push_str(&run(command));
        while lines.next_if(|next| !next.starts_with("$ ") && !next.starts_with("```")).is_some() {}
        if lines.peek().is_some_and(|next| next.starts_with("$ ")) {
            result.push('\n');
        }
    }
    result
}

/// To update the page, set the environment variable `UPDATE_GUIDE`.
#[test]
fn guide_shows_the_output_of_commands() {
    with_runtime(async |runtime| {
        let rafts = start_cluster(runtime).await;
        let api =
            OperatorApi::new(rafts[0].clone(), Arc::new(AllowAll::new()), ApiConfig::default());
        let (runtime, config) = (Arc::new(runtime.clone()), ServerConfig::default());
        let server = Server::bind(runtime.clone(), runtime, "127.0.0.1:0", Arc::new(api), config);
        let server = server.await.unwrap();
        let url = format!("http://{}", server.local_address());
        let run = move |arguments: &str| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
            command.args(arguments.split(' ')).env("NOMAD_ADDR", &url);
            String::from_utf8(command.output().unwrap().stdout).unwrap()
        };
        let page = std::fs::read_to_string(PAGE).unwrap();
        let old = page.clone();
        let real = smol::unblock(move || with_real_output(&old, run)).await;
        if std::env::var_os("UPDATE_GUIDE").is_some() {
            std::fs::write(PAGE, real).unwrap();
        } else {
            assert!(page == real, "the guide should contain:\n{real}");
        }
    });
}
