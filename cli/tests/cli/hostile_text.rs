//! Names and errors of servers can neither control a terminal nor forge a line.

use std::process::{Command, Output};
use std::sync::Arc;

use http::{Request, Response};
use kontiki::http::{Body, Handler, Server, ServerConfig};
use kontiki::runtime::{BoxFuture, Smol};
use serde_json::json;

const HOSTILE: &str = "n1\u{1b}]0;title\u{7}\u{9b}2J\r\nforged";

/// Reports a cluster without a quorum, and fails all other requests.
struct HostileServer;

impl Handler for HostileServer {
    fn handle<'a: 'b, 'b>(&'a self, request: Request<Body>) -> BoxFuture<'b, Response<Body>> {
        let status = json!({
            "ActiveKontikiVersion": 1, "ActiveVersion": 1, "BusyWith": HOSTILE, "Health": HOSTILE,
            "LeaderAddress": HOSTILE, "LostDisks": [{ "Text": HOSTILE }], "MajorityLost": true,
            "Overloaded": false, "Ready": false, "Term": 1, "VersionHeld": false,
            "Servers": [{
                "Address": HOSTILE, "HasCorruptFiles": true, "ID": "id", "KontikiVersion": 1,
                "Leader": true, "Name": HOSTILE, "Responds": false, "Role": "voter", "Version": 1,
            }],
        });
        let response = match request.uri().path() {
            "/v1/kontiki/status" => Response::builder().body(status.to_string().into()),
            _ => Response::builder().status(500).body(HOSTILE.into()),
        };
        Box::pin(async { response.unwrap() })
    }
}

/// Returns the standard output and the standard error of a command.
fn run(arguments: &str) -> String {
    let runtime = Arc::new(Smol::new());
    let config = ServerConfig::default();
    let server =
        Server::bind(runtime.clone(), runtime, "127.0.0.1:0", Arc::new(HostileServer), config);
    let server = smol::block_on(server).unwrap();

    let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
    command.args(arguments.split(' '));
    command.env("NOMAD_ADDR", format!("http://{}", server.local_address()));
    let Output { stdout, stderr, .. } = command.output().unwrap();
    String::from_utf8([stdout, stderr].concat()).unwrap()
}

#[test]
fn text_of_a_server_stays_in_its_line() {
    for arguments in [
        "may-stop",
        "may-stop --server=typo",
        "operator autopilot health",
        "operator raft list-peers",
        "status",
        "status --json",
        "versions",
    ] {
        let text = run(arguments);
        assert!(text.contains(r"n1\u001b]0;title\u0007\u009b2J\r\nforged"), "{arguments}: {text}");
        for line in text.split('\n') {
            assert!(!line.contains(char::is_control), "{arguments}: {line:?}");
            assert!(!line.starts_with("forged"), "{arguments}: {text}");
        }
    }
}

#[test]
fn status_without_a_quorum_names_the_next_steps() {
    let text = run("status");
    assert!(
        text.contains("Start the servers") && text.contains("`kontiki data recover`"),
        "{text}"
    );
}
