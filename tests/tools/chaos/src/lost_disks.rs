//! Takes the disks of real servers away under load. The cluster must repair itself: this program
//! only starts processes that have ended, as a supervisor does.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::crash::check;
use crate::kv::Client;
use crate::load::Load;
use crate::server::{JoinMode, Server};
use crate::stores;
use crate::wall::{self, pause};

/// `wait` is the time after which a server without data takes the place of a voter.
pub(crate) fn run(wait: Duration) -> Result<(), String> {
    println!("== replace: lost disks, with a waiting time of {wait:?}");
    let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
    let mut cluster = Cluster::start(directory.path(), wait)?;
    // The run may take ten minutes, and all writes are read at its end.
    let load = Load::with_pause(&cluster.servers, wait.as_secs());
    let repaired = cluster.lose_disks();
    let (acknowledged, longest_gap) = load.stop()?;
    repaired?;
    println!("   longest time without an acknowledged write: {} ms", longest_gap.as_millis());
    if longest_gap > MAX_PAUSE {
        return Err(format!("no write was acknowledged for {longest_gap:?}"));
    }
    check(&mut cluster.servers, &acknowledged)?;
    for server in &mut cluster.servers {
        server.kill();
    }
    stores::compare(&cluster.servers)
}

struct Cluster {
    servers: Vec<Server>,
    wait: Duration,
}

impl Cluster {
    fn start(directory: &Path, wait: Duration) -> Result<Self, String> {
        let mut cluster = Self { servers: Vec::new(), wait };
        for number in 0..3 {
            let mut server = Server::new(number, directory)?;
            server.options = vec!["--replace-lost-after-ms".into(), wait.as_millis().to_string()];
            cluster.servers.push(server);
        }
        cluster.servers[0].start(Some(JoinMode::Bootstrap))?;
        cluster.servers[0].wait_until_up()?;
        cluster.until("the first start", |cluster| cluster.voters().is_some())?;
        Ok(cluster)
    }

    fn lose_disks(&mut self) -> Result<(), String> {
        // One rename, because the server writes while the files are deleted.
        self.replace(1, "the directory of a running server is deleted", |server| {
            let deleted = server.directory.with_extension("deleted");
            fs::rename(&server.directory, &deleted).and_then(|()| fs::remove_dir_all(deleted))
        })?;
        let leader = self.leader()?;
        self.replace(leader, "a new machine has the address of the leader", |server| {
            server.kill();
            server.directory.set_extension("new");
            Ok(())
        })?;
        self.mount_in_time(2)?;
        self.replace(2, "a disk is not mounted", unmount)?;
        self.replace(2, "it is mounted after its place was taken", mount)?;
        let replaced = self.servers[2].directory.join("replaced");
        self.until("its old data is deleted", |_| !replaced.exists())
    }

    /// Injects a fault, and waits until the server votes under an id that it never had.
    fn replace(
        &mut self,
        number: usize,
        what: &str,
        fault: impl FnOnce(&mut Server) -> std::io::Result<()>,
    ) -> Result<(), String> {
        self.until("all servers vote", |cluster| cluster.voters().is_some())?;
        let old = self.voters().ok_or("a voter is missing")?;
        fault(&mut self.servers[number]).map_err(|error| format!("{what}: {error}"))?;
        let began = wall::now();
        self.until(what, |cluster| cluster.voters().is_some_and(|new| new[number] != old[number]))?;
        let took = wall::now() - began;
        println!("   {what}: all voters are back after {} s", took.as_secs());
        if took < self.wait { Err(format!("{what}: the server has not waited")) } else { Ok(()) }
    }

    /// Mounts a disk while its server waits for the place. It must keep its id.
    fn mount_in_time(&mut self, number: usize) -> Result<(), String> {
        let (old, text) = (self.voters(), |error: std::io::Error| error.to_string());
        unmount(&mut self.servers[number]).map_err(text)?;
        let step = |cluster: &Self| Some(cluster.status(0)?["LostDisks"][0]["Step"].clone());
        self.until("another server shows the loss", |one| step(one) == Some("waiting".into()))?;
        mount(&mut self.servers[number]).map_err(text)?;
        self.until("the disk is found", |cluster| {
            step(cluster) == Some(Value::Null) && cluster.voters().is_some()
        })?;
        println!("   a disk is mounted during the waiting time: the server has its old id");
        if self.voters() == old { Ok(()) } else { Err("a mounted disk was replaced".to_owned()) }
    }

    /// Keeps all processes running until `condition` is true.
    fn until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) -> Result<(), String> {
        let began = wall::now();
        while !condition(self) {
            if wall::now() - began > MAX_TIME {
                return Err(format!("{what}: not done after {MAX_TIME:?}"));
            }
            let all: Vec<String> = self.servers.iter().map(|one| one.peer.clone()).collect();
            for server in &mut self.servers {
                if server.child.is_none() || server.ended().is_some() {
                    let others = all.iter().filter(|peer| **peer != server.peer).cloned();
                    server.start(Some(JoinMode::Join(&others.collect::<Vec<_>>().join(","))))?;
                }
            }
            pause(100);
        }
        Ok(())
    }

    /// Returns the ids of the servers, if each one is ready and knows that all of them vote.
    fn voters(&self) -> Option<Vec<Value>> {
        let id = |number| {
            let status = self.status(number)?;
            let voters = status["Servers"].as_array()?.iter().filter(|one| one["Role"] == "voter");
            let is_whole = status["Ready"] == true && voters.count() == self.servers.len();
            (is_whole && status["LostDisks"][0].is_null()).then(|| status["ID"].clone())
        };
        (0..self.servers.len()).map(id).collect()
    }

    fn leader(&self) -> Result<usize, String> {
        let address = self.status(0).ok_or("no status")?["LeaderAddress"].clone();
        self.servers.iter().position(|one| address == one.peer).ok_or_else(|| "no leader".into())
    }

    fn status(&self, number: usize) -> Option<Value> {
        let kv = Client::new(Duration::from_secs(3));
        let (_, body, _) = kv.get_path(&self.servers[number].http, "/v1/kontiki/status").ok()?;
        serde_json::from_str(&body).ok()
    }
}

/// Stops a server, and hides its directory.
fn unmount(server: &mut Server) -> std::io::Result<()> {
    server.kill();
    fs::rename(&server.directory, server.directory.with_extension("disk"))
}

/// Puts the hidden directory over that of the running server. A real mount would need root.
fn mount(server: &mut Server) -> std::io::Result<()> {
    let below = server.directory.with_extension("below");
    if below.exists() {
        fs::remove_dir_all(&below)?;
    }
    fs::rename(&server.directory, below)?;
    fs::rename(server.directory.with_extension("disk"), &server.directory)
}

const MAX_PAUSE: Duration = Duration::from_secs(10);
/// The maximum time until all voters are back.
const MAX_TIME: Duration = Duration::from_secs(300);
