//! Upgrades the servers of a real cluster from an earlier release, one after another under load,
//! and checks that no acknowledged write is lost. Afterwards, the earlier release must not start.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::crash::check;
use crate::kv::Client;
use crate::load::Load;
use crate::server::{self, JoinMode, PROGRAM, Server};
use crate::stores;
use crate::wall::{self, pause};

/// `old` is the path of the earlier release of `kv`.
pub(crate) fn run(old: &str) -> Result<(), String> {
    println!("== upgrade: from {old}");
    server::build()?;
    let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
    let mut cluster = start(old, 3, directory.path(), &[])?;
    let load = Load::start(&cluster);
    let installed = upgrade(&mut cluster, old, &load);
    let (acknowledged, _) = load.stop()?;
    installed?;
    check(&mut cluster, &acknowledged)?;
    reject_old_release(&mut cluster[0], old)?;
    for server in &mut cluster {
        server.kill();
    }
    stores::compare(&cluster)
}

/// Upgrades two servers with a witness. In each combination of releases, each server must continue
/// while the other one is off.
pub(crate) fn run_pair(old: &str) -> Result<(), String> {
    println!("== upgrade: a pair with a witness from {old}");
    server::build()?;
    let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
    let witness = directory.path().join("witness");
    std::fs::create_dir(&witness).map_err(|error| error.to_string())?;
    let options = ["--witness".to_owned(), witness.display().to_string()];
    let mut pair = start(old, 2, directory.path(), &options)?;
    wait_for_witness(&pair)?;
    let load = Load::start(&pair);
    let installed = upgrade_pair(&mut pair, old, &load);
    let (acknowledged, _) = load.stop()?;
    installed?;
    check(&mut pair, &acknowledged)?;
    for server in &mut pair {
        server.kill();
    }
    stores::compare(&pair)
}

fn start(
    program: &str,
    size: usize,
    directory: &Path,
    options: &[String],
) -> Result<Vec<Server>, String> {
    let mut cluster: Vec<Server> = Vec::new();
    for number in 0..size {
        let mut server = Server::new(number, directory)?;
        program.clone_into(&mut server.program);
        server.options = options.to_vec();
        let first = cluster.first().map(|first| JoinMode::Join(&first.peer));
        server.start(Some(first.unwrap_or(JoinMode::Bootstrap)))?;
        server.wait_until_up()?;
        cluster.push(server);
    }
    Ok(cluster)
}

/// Waits until either server of the pair may be stopped.
fn wait_for_witness(pair: &[Server]) -> Result<(), String> {
    let kv = Client::new(Duration::from_secs(20));
    let is_ready = |server: &Server| {
        let body = kv.get_path(&server.http, "/v1/kontiki/status").unwrap_or_default().1;
        serde_json::from_str::<Value>(&body).is_ok_and(|all| all["Witness"]["State"] == "ready")
    };
    until("the witness is ready", || pair.iter().all(is_ready))?;
    (0..2).try_for_each(|number| wait_for_permission(pair, number))
}

/// Waits until each server permits the stop of one of them, if its release has the check.
fn wait_for_permission(cluster: &[Server], number: usize) -> Result<(), String> {
    let (kv, stopped) = (Client::new(Duration::from_secs(40)), &cluster[number]);
    let permits = |asked: &Server| {
        let path = match asked.peer == stopped.peer {
            true => "/v1/kontiki/may-stop".to_owned(),
            false => format!("/v1/kontiki/may-stop-server?server={}", stopped.peer),
        };
        let status = kv.get_path(&asked.http, &path).unwrap_or_default().0;
        status == 200 || status == 404 && asked.program != PROGRAM
    };
    until(&format!("{} may be stopped", stopped.name), || cluster.iter().all(permits))
}

fn install_when_permitted(
    cluster: &mut [Server],
    number: usize,
    program: &str,
    load: &Load,
) -> Result<(), String> {
    wait_for_permission(cluster, number)?;
    install(&mut cluster[number], program, load)
}

fn until(what: &str, condition: impl Fn() -> bool) -> Result<(), String> {
    let began = wall::now();
    while !condition() {
        if wall::now() - began > MAX_WAIT {
            return Err(format!("{what}: not after {MAX_WAIT:?}"));
        }
        pause(50);
    }
    Ok(())
}

/// Upgrades all servers. The first one returns to the old release twice: before the others are
/// upgraded, and while the version is held.
fn upgrade(cluster: &mut [Server], old: &str, load: &Load) -> Result<(), String> {
    let (kv, address) = (Client::new(Duration::from_secs(10)), cluster[1].http.clone());
    let mut install_all = |steps: &[(usize, &str)]| {
        let mut steps = steps.iter();
        steps.try_for_each(|(number, program)| {
            install_when_permitted(cluster, *number, program, load)
        })
    };
    install_all(&[(0, PROGRAM), (0, old), (0, PROGRAM), (1, PROGRAM)])?;
    kv.hold_version(&address, true)?;
    install_all(&[(2, PROGRAM), (0, old), (0, PROGRAM)])?;
    kv.hold_version(&address, false)?;
    // Clients write in the new format.
    pause(5_000);
    Ok(())
}

/// Upgrades both servers. The first one returns to the old release twice: beside an old server, and
/// beside a new one while the version is held.
fn upgrade_pair(pair: &mut [Server], old: &str, load: &Load) -> Result<(), String> {
    let (kv, address) = (Client::new(Duration::from_secs(10)), pair[0].http.clone());
    let mut install_all = |steps: &[(usize, &str)]| {
        steps.iter().try_for_each(|&(number, program)| {
            pair[number].kill();
            // Each client may still receive the response to one earlier write.
            let before = load.writes();
            until("the other server continues alone", || load.writes() > before + 20)?;
            install(&mut pair[number], program, load)?;
            wait_for_witness(pair)
        })
    };
    install_all(&[(0, PROGRAM), (0, old), (0, PROGRAM)])?;
    kv.hold_version(&address, true)?;
    install_all(&[(1, PROGRAM), (0, old), (0, PROGRAM)])?;
    kv.hold_version(&address, false)?;
    // Each server also continues alone with the new version.
    pause(5_000);
    install_all(&[(1, PROGRAM), (0, PROGRAM)])
}

/// Checks that the old release stops with an explanation, and that the data stays usable.
fn reject_old_release(server: &mut Server, old: &str) -> Result<(), String> {
    server.kill();
    let output = server.directory.with_extension("output");
    old.clone_into(&mut server.program);
    server.output = Some(output.clone());
    server.start(None)?;
    for _ in 0..100 {
        if server.ended().is_some() {
            break;
        }
        pause(100);
    }
    let text = std::fs::read_to_string(output).map_err(|error| error.to_string())?;
    if server.ended().is_none() || !text.contains("the cluster uses a newer version") {
        return Err(format!("the old release does not stop: {text}"));
    }
    PROGRAM.clone_into(&mut server.program);
    server.start(None)?;
    server.wait_until_up()
}

/// Restarts a server with another program, and waits until clients have written for a while.
fn install(server: &mut Server, program: &str, load: &Load) -> Result<(), String> {
    server.kill();
    program.clone_into(&mut server.program);
    server.start(None)?;
    server.wait_until_up()?;
    let before = load.writes();
    pause(3_000);
    let written = load.writes() - before;
    println!("   {} runs {program}, {written} writes acknowledged", server.name);
    if written == 0 { Err("no write was acknowledged".to_owned()) } else { Ok(()) }
}

const MAX_WAIT: Duration = Duration::from_secs(120);
