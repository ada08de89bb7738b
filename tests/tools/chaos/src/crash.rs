//! Kills random servers of a real cluster of three processes under load, and checks that no
//! acknowledged write is lost.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use crate::kv::{Client, KvResponse};
use crate::load::Load;
use crate::server::{self, JoinMode, Server, Transport};
use crate::wall::{self, pause};
use crate::{host, stores};

struct Options {
    cycles: u32,
    /// The number of groups, or 0 for servers of a single group.
    groups: u64,
    seed: u64,
    transport: Transport,
}

pub(crate) fn run(words: &[&str]) -> Result<(), String> {
    let options = parse(words)?;
    println!("== crash: {} kills, seed {}", options.cycles, options.seed);
    server::build()?;
    let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
    let mut cluster = Vec::new();
    for number in 0..3 {
        cluster.push(Server::new(number, directory.path())?);
    }
    options.transport.configure(&mut cluster, directory.path())?;
    if options.groups > 0 {
        cluster.iter_mut().try_for_each(|server| server.use_groups(options.groups))?;
    }
    let first = cluster[0].peer.clone();
    for server in &mut cluster {
        let join = if server.peer == first { JoinMode::Bootstrap } else { JoinMode::Join(&first) };
        server.start(Some(join))?;
        server.wait_until_up()?;
    }
    if options.groups > 0 {
        host::create_groups(&cluster[0])?;
    }
    let load = Load::start(&cluster);
    let killed = kill_servers(&mut cluster, &options, &load);
    let (acknowledged, _) = load.stop()?;
    killed?;
    check(&mut cluster, &acknowledged)?;
    if options.groups > 0 {
        return Ok(());
    }
    for server in &mut cluster {
        server.kill();
    }
    stores::compare(&cluster)?;
    recover(&mut cluster, &acknowledged, options.transport)?;
    remove_and_return(&mut cluster, &acknowledged)
}

/// Removes the data of two servers, recovers the third one with the command-line tool, and lets the
/// others join again.
fn recover(
    cluster: &mut [Server],
    acknowledged: &BTreeMap<String, String>,
    transport: Transport,
) -> Result<(), String> {
    for server in &cluster[1..] {
        let removed = std::fs::remove_dir_all(&server.directory);
        removed.map_err(|error| format!("{}: {error}", server.directory.display()))?;
    }
    let skip: &[&str] = if transport == Transport::Tcp { &[] } else { &["--skip-leader-check"] };
    run_tool(&[&["recover", "--yes"], skip].concat(), &cluster[0])?;
    cluster[0].start(None)?;
    cluster[0].wait_until_up()?;
    let first = cluster[0].peer.clone();
    for server in &mut cluster[1..] {
        server.start(Some(JoinMode::Join(&first)))?;
    }
    println!("   two servers lost their data, the third one was recovered");
    check(cluster, acknowledged)
}

/// Removes a server from the cluster, and lets it return as a new one.
fn remove_and_return(
    cluster: &mut [Server],
    acknowledged: &BTreeMap<String, String>,
) -> Result<(), String> {
    let [first, .., last] = cluster else { return Err("there is only one server".to_owned()) };
    Client::new(Duration::from_secs(15)).remove_peer(&first.http, &last.peer)?;
    last.kill();
    run_tool(&["reset"], last)?;
    last.start(Some(JoinMode::Join(&first.peer)))?;
    println!("   a server was removed, and joins as a new one");
    let last = cluster.len() - 1;
    check(&mut cluster[last..], acknowledged)
}

/// Runs a subcommand of `kontiki data` for a stopped server.
fn run_tool(words: &[&str], server: &Server) -> Result<(), String> {
    let mut tool = Command::new("target/optimized/kontiki");
    tool.arg("data").args(words).arg(&server.directory);
    let status = tool.status().map_err(|error| format!("starting the tool: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("{words:?} ended with {status}")) }
}

fn parse(words: &[&str]) -> Result<Options, String> {
    let (seed, transport) = (wall::new_seed(), Transport::Tcp);
    let mut options = Options { cycles: 20, groups: 0, seed, transport };
    let usage = || {
        "crash [--cycles N] [--seed N] [--groups N | --transport grpc|http|quic|secret|tcp|tls]"
            .to_owned()
    };
    for pair in words.chunks(2) {
        let value = *pair.get(1).ok_or_else(usage)?;
        match pair[0] {
            "--cycles" => options.cycles = value.parse().map_err(|_| usage())?,
            "--groups" => options.groups = value.parse().map_err(|_| usage())?,
            "--seed" => options.seed = value.parse().map_err(|_| usage())?,
            "--transport" => options.transport = Transport::parse(value).ok_or_else(usage)?,
            _ => return Err(usage()),
        }
    }
    if options.groups > 0 && options.transport != Transport::Tcp {
        return Err(usage());
    }
    Ok(options)
}

/// Kills and restarts servers while clients write.
fn kill_servers(cluster: &mut [Server], options: &Options, load: &Load) -> Result<(), String> {
    let mut rng = fastrand::Rng::with_seed(options.seed);
    let mut outcome = Ok(());
    for cycle in 1..=options.cycles {
        pause(rng.u64(200..2_500));
        // Sometimes kill two servers at once. Writes then fail, but no data may be lost.
        let count = if rng.u8(..5) == 0 { 2 } else { 1 };
        let from = rng.usize(..3);
        let targets = (0..count).map(|offset| (from + offset) % 3);
        for target in targets.clone() {
            cluster[target].kill();
        }
        pause(rng.u64(0..300));
        outcome = targets.into_iter().try_for_each(|target| cluster[target].start(None));
        if outcome.is_err() {
            break;
        }
        if cycle % 10 == 0 {
            println!("   {cycle} kills, {} writes acknowledged", load.writes());
        }
    }
    pause(3_000);
    outcome
}

/// Checks that every acknowledged write is readable from every server.
pub(crate) fn check(cluster: &mut [Server], all: &BTreeMap<String, String>) -> Result<(), String> {
    if all.is_empty() {
        return Err("no write was acknowledged".to_owned());
    }
    let all_writes: Vec<_> = all.iter().collect();
    for server in cluster.iter_mut() {
        server.wait_until_up()?;
        let server = &*server;
        std::thread::scope(|scope| {
            let parts = all_writes.chunks(all.len().div_ceil(READERS));
            let readers: Vec<_> =
                parts.map(|part| scope.spawn(move || read(server, part))).collect();
            readers.into_iter().try_for_each(|reader| reader.join().expect("a reader panicked"))
        })?;
    }
    println!("   {} acknowledged writes were read from {} servers", all.len(), cluster.len());
    // Every server learns the latest commit index before the stores are compared.
    pause(500);
    Ok(())
}

fn read(server: &Server, writes: &[(&String, &String)]) -> Result<(), String> {
    let kv = Client::new(Duration::from_secs(15));
    for (key, value) in writes {
        match kv.get(&server.http, key) {
            KvResponse::Found { value: found, .. } if found == **value => {}
            other => return Err(format!("{key} is {other:?} on server {}", server.name)),
        }
    }
    Ok(())
}

/// The number of threads that read the acknowledged writes.
const READERS: usize = 8;
