//! Replaces all servers of a real cluster under load, and checks that no acknowledged write is
//! lost. `lost_disks.rs` follows, with the replacements that need no operator.

use std::path::Path;
use std::time::Duration;

use kontiki::Config;

use crate::crash::check;
use crate::kv::Client;
use crate::load::Load;
use crate::server::{self, JoinMode, Server};
use crate::wall::pause;
use crate::{lost_disks, stores};

pub(crate) fn run(words: &[&str]) -> Result<(), String> {
    let (mut rounds, mut wait) = (2, Config::default().replace_lost_after);
    for option in words.chunks(2) {
        match option {
            ["--rounds", count] => rounds = count.parse().map_err(|_| USAGE)?,
            ["--wait", seconds] => wait = Duration::from_secs(seconds.parse().map_err(|_| USAGE)?),
            _ => return Err(USAGE.to_owned()),
        }
    }
    server::build()?;
    replace_all(rounds)?;
    // A directory with open files cannot be moved on Windows.
    if cfg!(unix) { lost_disks::run(wait) } else { Ok(()) }
}

fn replace_all(rounds: usize) -> Result<(), String> {
    println!("== replace: each of {SERVERS} servers, {rounds} times");
    let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
    let mut cluster = Vec::new();
    for number in 0..SERVERS {
        add(&mut cluster, number, directory.path())?;
    }
    let load = Load::start(&cluster);
    let mut replaced = Ok(());
    for number in SERVERS..SERVERS * (1 + rounds) {
        replaced = replace_oldest(&mut cluster, number, directory.path(), &load);
        if replaced.is_err() {
            break;
        }
    }
    let (acknowledged, longest_gap) = load.stop()?;
    replaced?;
    println!("   longest time without an acknowledged write: {} ms", longest_gap.as_millis());
    // The logs are compared below, so the newest server is sufficient.
    check(&mut cluster[SERVERS - 1..], &acknowledged)?;
    for server in &mut cluster {
        server.kill();
    }
    stores::compare(&cluster)
}

/// Starts a server with an empty directory, and waits until it votes.
pub(crate) fn add(
    cluster: &mut Vec<Server>,
    number: usize,
    directory: &Path,
) -> Result<(), String> {
    let mut server = Server::new(number, directory)?;
    let first = cluster.first().map(|first| first.peer.clone());
    server.start(Some(first.as_deref().map_or(JoinMode::Bootstrap, JoinMode::Join)))?;
    server.wait_until_up()?;
    for _ in 0..600 {
        if is_voter(&server)? {
            cluster.push(server);
            return Ok(());
        }
        pause(50);
    }
    Err(format!("server {} does not become a voter", server.name))
}

fn is_voter(server: &Server) -> Result<bool, String> {
    let kv = Client::new(Duration::from_secs(6));
    let path = "/v1/operator/raft/configuration?stale";
    let (_, body, _) = kv.get_path(&server.http, path)?;
    let configuration: serde_json::Value =
        serde_json::from_str(&body).map_err(|error| format!("{body}: {error}"))?;
    let members = configuration["Servers"].as_array().cloned().unwrap_or_default();
    Ok(members.iter().any(|one| one["Address"] == server.peer && one["Voter"] == true))
}

/// Adds a new server, and removes the one that has been in the cluster for the longest time.
fn replace_oldest(
    cluster: &mut Vec<Server>,
    number: usize,
    directory: &Path,
    load: &Load,
) -> Result<(), String> {
    add(cluster, number, directory)?;
    let mut old = cluster.remove(0);
    load.set_servers(cluster);
    let kv = Client::new(Duration::from_secs(15));
    kv.remove_peer(&cluster[0].http, &old.peer)?;
    old.kill();
    println!(
        "   {} replaces {}, {} writes acknowledged",
        cluster[SERVERS - 1].name,
        old.name,
        load.writes()
    );
    Ok(())
}

const USAGE: &str = "replace [--rounds N] [--wait SECONDS]";
const SERVERS: usize = 5;
