//! A command stops every server of a cluster. Either a corrected release applies it, or the CLI
//! skips it.

use std::path::Path;
use std::time::Duration;

use futures::future::select_all;
use kontiki::LogId;
use smol::process::Command;

use crate::fragile::{DEADLOCK, POISON, Release, Server, Settings};
use crate::ports;

/// Runs a test in real time, and fails it if it does not end within ten minutes.
pub(crate) fn with_timeout(test: impl Future<Output = ()>) {
    smol::block_on(smol::future::or(test, async {
        smol::Timer::after(Duration::from_secs(600)).await;
        panic!("the test timed out");
    }));
}

fn three_servers(directory: &Path) -> Vec<Settings> {
    let cluster: Vec<String> = (0..3).map(|_| ports::reserve_address().unwrap()).collect();
    let settings = |(number, address): (usize, &String)| Settings {
        address: address.clone(),
        cluster: cluster.clone(),
        data: directory.join(format!("server-{number}")),
    };
    cluster.iter().enumerate().map(settings).collect()
}

fn start(servers: &[Settings], release: Release) -> Vec<Server> {
    servers.iter().map(|settings| Server::start(settings, release)).collect()
}

/// Adds lines to the journal, of which the last one stops the servers. Restarts each server that
/// stops, until this has happened twice to a majority. Then stops all, and returns the position.
///
/// The other server may wait for a leader: those that stop cannot tell it that the command is
/// committed.
async fn stop_by_a_command(settings: &[Settings], line: &str) -> LogId {
    let mut servers = start(settings, Release::Fragile);
    for (server, line) in servers.iter_mut().zip(["a", "b", "c"]) {
        server.ready().await;
        assert!(server.add(line).await);
    }
    servers[0].add_poison(line).await;
    let (mut stops, mut positions) = ([0; 3], Vec::new());
    while stops.iter().filter(|stops| **stops >= 2).count() < 2 {
        let stopped = servers.iter_mut().map(|server| Box::pin(server.stopped()));
        let (position, number, _) = select_all(stopped).await;
        positions.push(position);
        stops[number] += 1;
        servers[number] = Server::start(&settings[number], Release::Fragile);
    }
    positions.dedup();
    assert_eq!(positions.len(), 1, "all stop at the same command: {positions:?}");
    positions[0]
}

/// Runs `kontiki data` for a server. Returns whether it succeeded, and its output.
async fn tool(words: &[&str], settings: &Settings) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
    let output = command.arg("data").args(words).arg(&settings.data).output().await.unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).unwrap())
}

async fn last_entry(settings: &Settings) -> LogId {
    let (_, text) = tool(&["inspect"], settings).await;
    let line = text.lines().find_map(|line| line.strip_prefix("last entry  ")).unwrap();
    line.split(' ').next().unwrap().parse().unwrap()
}

#[test]
fn tool_skips_the_command_and_keeps_the_others() {
    with_timeout(async {
        let directory = tempfile::tempdir().unwrap();
        let mut servers = three_servers(directory.path());
        let position = stop_by_a_command(&servers, POISON).await.to_string();
        let mut last = Vec::new();
        for settings in &servers {
            last.push(last_entry(settings).await);
        }
        let highest = (0..3).max_by_key(|number| last[*number]).unwrap();
        servers.swap(0, highest);
        let skip = ["recover", "--skip-leader-check", "--skip", &position];
        let (succeeded, text) = tool(&skip, &servers[0]).await;
        let dropped = format!("command {position} is dropped");
        let expected = [dropped.as_str(), "\"poison\""];
        assert!(succeeded && expected.iter().all(|part| text.contains(part)), "{text}");
        assert!(
            text.ends_with("Nothing was changed. Run the command again with --yes.\n"),
            "{text}"
        );
        let skip = [&skip[..], &["--yes"]].concat();
        let (succeeded, text) = tool(&skip, &servers[0]).await;
        assert!(succeeded && text.contains("Start server"), "{text}");
        // As if the operator does not know whether the first call has succeeded.
        let (succeeded, text) = tool(&skip, &servers[0]).await;
        assert!(succeeded && text.contains("was skipped before"), "{text}");
        for settings in &servers[1..] {
            assert!(tool(&["reset"], settings).await.0);
        }
        for server in &mut start(&servers, Release::Fragile) {
            server.ready().await;
            assert_eq!(server.lines().await, ["a", "b", "c"]);
        }
    });
}

#[test]
fn corrected_release_loses_nothing() {
    with_timeout(async {
        let directory = tempfile::tempdir().unwrap();
        let servers = three_servers(directory.path());
        stop_by_a_command(&servers, POISON).await;
        for server in &mut start(&servers, Release::Corrected) {
            server.ready().await;
            assert_eq!(server.lines().await, ["a", "b", "c", POISON]);
        }
    });
}

#[test]
fn command_that_hangs_is_named_and_can_be_corrected() {
    with_timeout(async {
        let directory = tempfile::tempdir().unwrap();
        let servers = three_servers(directory.path());
        stop_by_a_command(&servers, DEADLOCK).await;
        for server in &mut start(&servers, Release::Corrected) {
            server.ready().await;
            assert_eq!(server.lines().await, ["a", "b", "c", DEADLOCK]);
        }
    });
}

#[test]
fn values_that_cannot_be_read_back_stop_no_server() {
    with_timeout(async {
        let directory = tempfile::tempdir().unwrap();
        let settings = three_servers(directory.path());
        let mut servers = start(&settings, Release::Fragile);
        for server in &mut servers {
            server.ready().await;
        }
        let error = servers[0].try_add("nested").await;
        assert!(error.starts_with("failed: the command cannot be encoded"), "{error}");
        // Both the response and the state contain a value that cannot be encoded.
        let error = servers[1].try_add("cell").await;
        assert!(error.contains("was applied") && error.contains("cannot be serialized"), "{error}");
        assert!(servers[2].snapshot_error(true).await.contains("cannot be serialized"));
        drop(servers);
        // The log still has everything.
        let mut servers = start(&settings, Release::Fragile);
        for server in &mut servers {
            server.ready().await;
            assert_eq!(server.lines().await, ["cell"]);
        }
        assert!(servers[1].add("tidy").await);
        servers[2].snapshot_error(false).await;
    });
}
