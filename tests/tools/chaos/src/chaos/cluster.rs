//! The servers of a run, with their disks, clocks and network.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::clock::Clock;
use super::disk::Disk;
use super::filter::PEER_PORT;
use super::machine::Machine;
use super::network::{self, Network};
use super::{Failure, Options};
use crate::kv::{Client, Condition, KvResponse, TOKEN};
use crate::server::{JoinMode, PROGRAM, Server};
use crate::{host, wall};

/// A cluster. Its fields are dropped in the required order: the servers first, the network last.
pub(crate) struct Cluster {
    pub(crate) servers: Vec<Server>,
    pub(crate) disks: Vec<Disk>,
    pub(crate) clocks: Vec<Option<Clock>>,
    pub(crate) network: Network,
    /// The directory for the outputs and traces of the servers.
    pub(crate) outputs: PathBuf,
    /// The number of groups, or 0 for servers of a single group.
    pub(crate) groups: u64,
}

impl Cluster {
    /// Starts a cluster of `count` servers, all of them voters.
    pub(crate) fn form(
        base: &Path,
        machine: &Machine,
        count: usize,
        options: &Options,
    ) -> Result<Self, Failure> {
        let mut cluster = Self::make(base, machine, count)?;
        options.transport.configure(&mut cluster.servers, &cluster.outputs)?;
        cluster.groups = options.groups;
        if cluster.groups > 0 {
            cluster.servers.iter_mut().try_for_each(|one| one.use_groups(options.groups))?;
        }
        let first = cluster.servers[0].peer.clone();
        for server in &mut cluster.servers {
            let join =
                if server.peer == first { JoinMode::Bootstrap } else { JoinMode::Join(&first) };
            server.start(Some(join))?;
            server.wait_until_up().map_err(Failure::Violation)?;
        }
        let kv = Client::new(wall::ms(6_000));
        for _ in 0..300 {
            let path = "/v1/operator/raft/configuration";
            let shown = kv.get_path(&cluster.servers[0].http, path).map(|(_, body, _)| body);
            let voters = shown.unwrap_or_default().matches("\"Voter\":true").count();
            if voters == count {
                if cluster.groups > 0 {
                    host::create_groups(&cluster.servers[0])?;
                } else {
                    check_token_is_required(&cluster.servers[0])?;
                }
                return Ok(cluster);
            }
            wall::pause(100);
        }
        Err(Failure::Violation("not all joined servers were promoted within 30 s".to_owned()))
    }

    fn make(base: &Path, machine: &Machine, count: usize) -> Result<Self, Failure> {
        let outputs = base.join(format!("of-{count}"));
        fs::create_dir_all(&outputs).map_err(|error| error.to_string())?;
        let token_file = outputs.join("token");
        fs::write(&token_file, TOKEN).map_err(|error| error.to_string())?;
        let network = Network::build(&format!("c{count}"), count)?;
        let (servers, disks, clocks) = (Vec::new(), Vec::new(), Vec::new());
        let mut cluster = Self { servers, disks, clocks, network, outputs, groups: 0 };
        for number in 0..count {
            let name = format!("n{number}");
            let directory = match &machine.file_systems[..] {
                [] => cluster.outputs.join(format!("{name}-data")),
                all => {
                    let kind = all[number % all.len()];
                    let disk = Disk::make(base, &format!("of-{count}-{name}"), kind)?;
                    let data = disk.data();
                    cluster.disks.push(disk);
                    data
                }
            };
            let mut launcher = cluster.network.launcher(number);
            let mut clock = None;
            if let Some(library) = &machine.faketime {
                let new = Clock::new(cluster.outputs.join(format!("{name}.clock")))?;
                launcher.extend(new.launcher(library));
                clock = Some(new);
            }
            cluster.clocks.push(clock);
            let address = network::address(number);
            let options = format!("{SCALE} --runtime {}", RUNTIMES[number % RUNTIMES.len()]);
            let mut options: Vec<String> = options.split(' ').map(str::to_owned).collect();
            options.extend(["--token-file".to_owned(), token_file.display().to_string()]);
            cluster.servers.push(Server {
                http: format!("{address}:4646"),
                peer: format!("{address}:{PEER_PORT}"),
                directory,
                program: PROGRAM.to_owned(),
                launcher,
                options,
                output: Some(cluster.outputs.join(format!("{name}.out"))),
                name,
                child: None,
            });
        }
        Ok(cluster)
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.servers.iter().map(|server| server.http.clone()).collect()
    }

    /// Returns the current leader, if a server knows it.
    pub(crate) fn leader(&self) -> Option<usize> {
        let kv = Client::new(wall::ms(300));
        self.servers.iter().find_map(|server| {
            let (_, body, _) = kv.get_path(&server.http, "/v1/status/leader?stale").ok()?;
            let peer: String = serde_json::from_str(&body).ok()?;
            self.servers.iter().position(|server| server.peer == peer)
        })
    }

    /// Returns whether each group acknowledges a write through this server, after a few retries.
    pub(crate) fn can_write_to_each_group(&self, server: usize) -> bool {
        let (http, groups) = (&self.servers[server].http, self.groups);
        let write = |group| {
            let kv = Client::new(wall::ms(3_000));
            let mut keys = (0..u64::MAX).map(|number| format!("probe-{number}"));
            let key = keys.find(|key| host::group_of(key, groups).0 == group).unwrap_or_default();
            (0..10).any(|_| {
                wall::pause(100);
                matches!(kv.put(http, &key, "", &Condition::Always), KvResponse::Done { .. })
            })
        };
        std::thread::scope(|scope| {
            let clients = (1..=PROBE_CLIENTS as u64).map(|first| {
                scope.spawn(move || (first..=groups).step_by(PROBE_CLIENTS).all(write))
            });
            Vec::from_iter(clients).into_iter().all(|client| client.join().unwrap_or(false))
        })
    }

    /// Returns a violation if a server process exited by itself.
    pub(crate) fn check_alive(&mut self) -> Result<(), Failure> {
        for server in &mut self.servers {
            if let Some(status) = server.ended() {
                let last = last_output(server.output.as_deref());
                let what = format!("{} exited by itself with {status}: {last}", server.name);
                return Err(Failure::Violation(what));
            }
        }
        Ok(())
    }

    /// Waits until each server responds, with any status.
    pub(crate) fn wait_until_all_respond(&mut self) -> Result<(), Failure> {
        let kv = Client::new(wall::ms(1_000));
        for number in 0..self.servers.len() {
            let until = wall::now() + RESPONSE_TIMEOUT;
            while kv.get_path(&self.servers[number].http, "/v1/status/leader?stale").is_err() {
                self.check_alive()?;
                if wall::now() > until {
                    let what = format!("{} does not respond", self.servers[number].name);
                    return Err(Failure::Violation(what));
                }
                wall::pause(20);
            }
        }
        Ok(())
    }
}

/// Checks that a server, which listens beyond loopback, rejects a client without the token.
fn check_token_is_required(server: &Server) -> Result<(), Failure> {
    let agent: ureq::Agent = ureq::Agent::config_builder().proxy(None).build().into();
    match agent.get(format!("http://{}/kv", server.http)).call() {
        Err(ureq::Error::StatusCode(403)) => Ok(()),
        result => Err(Failure::Violation(format!("a request without the token got {result:?}"))),
    }
}

/// Returns the last lines of a server's output.
fn last_output(output: Option<&Path>) -> String {
    let text = output.and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(3)..].join(" / ")
}

/// Options with small values, so that new segments, snapshots and elections are frequent.
const SCALE: &str = "--segment-bytes 65536 --snapshot-after 400 --trailing 200 \
    --min-snapshot-interval-ms 0 --election-timeout-ms 500";
const RUNTIMES: [&str; 3] = ["smol", "async-std", "tokio"];
/// The maximum time of a restart, which only has to read a short log.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The number of groups to which `can_write_to_each_group` writes at the same time.
const PROBE_CLIENTS: usize = 20;
