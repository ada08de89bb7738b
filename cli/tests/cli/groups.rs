//! Runs the CLI with a live host that has many groups.

use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki::host::{Host, Kind};
use kontiki::http::{Server, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::typed::State;
use kontiki::{GroupId, LogId, Status};
use kontiki_conformance::TestRuntime;
use kontiki_transport_tcp::Tcp;

use crate::with_runtime;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Nothing;

impl State for Nothing {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: LogId, (): ()) {}
}

/// Starts a host, and its operator API.
async fn start(runtime: &TestRuntime, name: &str, leader: Option<&Host>) -> (Host, Server) {
    let builder = Host::builder(runtime.clone()).in_memory().name(name);
    let builder = builder.transport(Tcp::listen("127.0.0.1:0"));
    let builder = match leader {
        None => builder.single_server(),
        Some(leader) => builder.cluster([leader.raft().address()]),
    };
    let host = builder.kind(Kind::new("empty", |_| Nothing)).start().await.unwrap();
    host.ready(Duration::from_secs(30)).await.unwrap();
    let api = OperatorApi::for_host(host.clone(), Arc::new(AllowAll::new()), ApiConfig::default());
    let (runtime, config) = (Arc::new(runtime.clone()), ServerConfig::default());
    let server = Server::bind(runtime.clone(), runtime, "127.0.0.1:0", Arc::new(api), config);
    (host, server.await.unwrap())
}

async fn run(address: &str, arguments: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
    command.args(arguments.split(' ')).env("NOMAD_ADDR", format!("http://{address}"));
    let Output { status, stdout, stderr } = smol::unblock(move || command.output()).await.unwrap();
    let text = [stdout, stderr].concat();
    (status.code().unwrap(), String::from_utf8(text).unwrap())
}

#[test]
fn commands_show_and_change_groups() {
    with_runtime(async |runtime| {
        let (host, server) = start(runtime, "one", None).await;
        let address = server.local_address();

        assert_eq!(run(address, "groups").await, (0, "0 groups\n".to_owned()));
        let created = run(address, "groups create 7 empty one").await;
        assert_eq!(created, (0, "Created group 7\n".to_owned()));
        try_join_all((10..32).map(|number| host.create(GroupId(number), "empty"))).await.unwrap();
        let (code, text) = run(address, "groups").await;
        let lines: Vec<&str> = text.lines().collect();
        assert!(code == 0 && lines[0].starts_with("23 groups, "), "{text}");
        // The whole output fits into a terminal.
        assert_eq!(lines.len(), 24, "{text}");
        assert_eq!(lines[2].split_whitespace().next(), Some("Group"));
        let row: Vec<&str> = lines[3].split_whitespace().collect();
        assert_eq!(row[..4], ["7", "empty", "one", "one"]);
        assert_eq!(lines[23], "3 more groups, which --all prints");
        assert_eq!(run(address, "groups --all").await.1.lines().count(), 26);

        // In the first ticks of a group, the status also says that TTLs wait.
        let has_ttls = |status: &Status| status.pending_expiry.is_none();
        let group = host.group(GroupId(7)).unwrap();
        group.wait_until(Duration::from_secs(30), has_ttls).await.unwrap();
        let (code, text) = run(address, "status --group 7").await;
        assert!(code == 0 && text.starts_with("Leader: one (term "), "{text}");
        let (_, text) = run(address, "operator raft list-peers -group=7").await;
        assert!(text.contains("one.global") && text.contains(host.raft().address()), "{text}");
        let (code, text) = run(address, "status --group 8").await;
        assert!(code == 1 && text.contains("404 (there is no group 8)"), "{text}");

        check_cleanup(address).await;

        let (code, text) = run(address, "groups remove 7").await;
        let expected = "This would delete the data of group 7 (empty) on one.\n";
        assert!(code == 0 && text.starts_with(expected), "{text}");
        assert_eq!(host.groups().len(), 23, "nothing was changed");
        let removed = run(address, "groups remove 7 --yes").await;
        assert_eq!(removed, (0, "Removed group 7\n".to_owned()));
        assert_eq!(host.groups().len(), 22);
        server.shutdown().await;
        host.shutdown().await.unwrap();
    });
}

async fn check_cleanup(address: &str) {
    for (options, expected_code, expected) in [
        ("--group 7", 0, "This ends after 10m,"),
        ("--group 7 --bytes 500", 0, "The leader accepts 500 bytes"),
        ("--group 7 --duration 2h", 0, "This ends after 1h,"),
        ("--group 7 --bytes 500 --json", 0, r#""GrantedBytes": 500"#),
        ("--group 7 --bytes 0", 0, "The allowance is withdrawn"),
        ("--group 8", 1, "there is no group 8"),
        ("--bytes 500", 1, "set `group`"),
    ] {
        let (code, text) = run(address, &format!("allow-cleanup {options}")).await;
        assert!(code == expected_code && text.contains(expected), "{options}: {text}");
    }
}

#[test]
fn group_gets_fewer_replicas_only_with_yes() {
    with_runtime(async |runtime| {
        let (one, server) = start(runtime, "one", None).await;
        let (two, _other) = start(runtime, "two", Some(&one)).await;
        let has_both = |status: &Status| status.membership.members().count() == 2;
        one.raft().wait_until(Duration::from_secs(30), has_both).await.unwrap();
        let servers = [one.raft().id(), two.raft().id()];
        one.create_on(GroupId(7), "empty", &servers).await.unwrap();

        let (code, text) = run(server.local_address(), "groups place 7 one").await;
        let expected = "Group 7 (empty) has 2 replicas, on one, two.\nThis would leave it with 1,";
        assert!(code == 0 && text.starts_with(expected), "{text}");
        assert_eq!(one.groups()[0].servers.len(), 2, "nothing was changed");
        let (code, text) = run(server.local_address(), "groups place 7 one --yes").await;
        assert!(code == 0 && text.starts_with("Group 7 is "), "{text}");
        assert_eq!(one.groups()[0].servers, servers[..1]);
    });
}
