//! The processes of a cluster, and the connections of its clients.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use kontiki::BoxError;
use kontiki::http::{Body, Client};
use kontiki::runtime::Tokio;
use serde_json::Value;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::server::{ARGUMENT, PUT, RANGE, STATUS};
use super::{Fault, Situation, delay, namespace};
use crate::certificates::Authority;
use crate::links::issue_certificate;
use crate::{ports, process};

pub(super) enum System {
    /// With the path of its program.
    Etcd(PathBuf),
    Kontiki,
}

pub(super) struct Cluster {
    pub(super) endpoints: Vec<Arc<Endpoint>>,
    /// The addresses at which the servers reach each other.
    peers: Vec<String>,
    commands: Vec<Command>,
    /// The servers, followed by other programs.
    processes: Vec<Child>,
    _proxies: JoinSet<()>,
    _directory: TempDir,
}

/// The HTTP port of a server.
pub(super) struct Endpoint {
    address: String,
    /// Each has one connection.
    idle: Mutex<Vec<Client>>,
}

impl Cluster {
    pub(super) async fn start(system: &System, situation: &Situation) -> Result<Self, BoxError> {
        let addresses = || -> Result<Vec<String>, String> {
            (0..situation.servers).map(|_| ports::reserve_address()).collect()
        };
        let (clients, listeners, mut proxies) = (addresses()?, addresses()?, JoinSet::new());
        let peers =
            if situation.fault == Fault::Distance { addresses()? } else { listeners.clone() };
        for (proxy, server) in peers.iter().zip(&listeners).filter(|(a, b)| a != b) {
            proxies
                .spawn(delay::forward(tokio::net::TcpListener::bind(proxy).await?, server.clone()));
        }
        let (directory, authority) = (tempfile::tempdir()?, Authority::new("a benchmark")?);
        let (own_program, mut commands) = (std::env::current_exe()?, Vec::new());
        for n in 0..situation.servers {
            let (name, own) = (format!("n{n}"), [&clients[n], &listeners[n], &peers[n]]);
            let data = directory.path().join(&name);
            let mut command;
            if let System::Etcd(program) = system {
                command = Command::new(program);
                command.args(["server", "--name", &name, "--data-dir"]).arg(data);
                command.args(etcd_addresses(own, &peers)).stderr(Stdio::null());
            } else {
                issue_certificate(&authority, &name, &data);
                command = Command::new(&own_program);
                command.args([ARGUMENT, situation.name, &name]).arg(data).args(own).args(&peers);
            }
            // The servers end with their standard input.
            command.stdin(Stdio::piped());
            commands.push(command);
        }
        let endpoint = |address| Arc::new(Endpoint { address, idle: Mutex::default() });
        let (endpoints, processes) = (clients.into_iter().map(endpoint).collect(), Vec::new());
        let mut cluster = Self {
            endpoints,
            peers,
            commands,
            processes,
            _proxies: proxies,
            _directory: directory,
        };
        cluster.start_all()?;
        Ok(cluster)
    }

    pub(super) fn start_all(&mut self) -> Result<(), BoxError> {
        for (command, endpoint) in self.commands.iter_mut().zip(&self.endpoints) {
            endpoint.disconnect();
            self.processes.push(command.spawn()?);
        }
        Ok(())
    }

    pub(super) fn kill_all(&mut self) {
        self.processes.iter_mut().for_each(|process| drop(process.kill()));
        // strace must release its server first.
        self.processes.drain(..).rev().for_each(|mut process| drop(process.wait()));
    }

    /// Begins the fault of a server, without waiting for its effect.
    pub(super) fn disturb(&mut self, server: usize, fault: Fault) -> Result<(), BoxError> {
        match fault {
            Fault::ContainerEnds => namespace::drop_packets(&self.peers[server], "tcp flags syn")?,
            Fault::Vanish => namespace::drop_packets(&self.peers[server], "")?,
            _ => {}
        }

        let (program, arguments) = match fault {
            Fault::Freeze | Fault::Vanish => ("kill", "-STOP"),
            Fault::Shutdown => ("kill", "-TERM"),
            Fault::SlowDisk => ("strace", SLOW_DISK),
            _ => return Ok(self.processes[server].kill()?),
        };
        let id = self.processes[server].id().to_string();
        let started = Command::new(program).args(arguments.split(' ')).arg(id).spawn();
        self.processes.push(started.map_err(|error| format!("{program}: {error}"))?);
        Ok(())
    }

    pub(super) async fn leader(&self) -> Result<usize, BoxError> {
        for (n, endpoint) in self.endpoints.iter().enumerate() {
            let status: Value = serde_json::from_slice(&endpoint.call(STATUS).await?)?;
            if status["leader"] == status["header"]["member_id"] {
                return Ok(n);
            }
        }
        Err("there is no leader".into())
    }

    /// Returns the CPU time of all servers since their start.
    pub(super) fn seconds(&self) -> f64 {
        let servers = self.processes.iter().take(self.commands.len());
        servers.filter_map(|server| process::seconds(&server.id().to_string())).sum()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill_all();
    }
}

impl Endpoint {
    pub(super) async fn call(&self, path: &str) -> Result<Bytes, BoxError> {
        let body = match path {
            PUT => r#"{"key":"aw==","value":"dg=="}"#,
            RANGE => r#"{"key":"aw=="}"#,
            _ => "{}",
        };
        let new = || Client::new(Arc::new(Tokio::current()), Arc::new(Tokio::current()));
        let client = self.idle().pop().unwrap_or_else(new);
        let request = http::Request::post(path).body(Body::from(body))?;
        let response =
            timeout(REQUEST_TIMEOUT, client.send(&self.address, request, 1 << 20)).await??;
        self.idle().push(client);
        match response.status().is_success() {
            true => Ok(response.into_body()),
            false => Err(String::from_utf8_lossy(response.body()).into()),
        }
    }

    /// Repeats a request until it succeeds, for at most a minute.
    pub(super) async fn wait_for(&self, path: &str) -> Result<(), BoxError> {
        let repeating = async {
            while self.call(path).await.is_err() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        Ok(timeout(Duration::from_secs(60), repeating).await?)
    }

    pub(super) fn disconnect(&self) {
        self.idle().clear();
    }

    fn idle(&self) -> std::sync::MutexGuard<'_, Vec<Client>> {
        self.idle.lock().expect("no client panics")
    }
}

fn etcd_addresses([clients, listen, advertised]: [&String; 3], peers: &[String]) -> [String; 5] {
    let all = peers.iter().enumerate().map(|(n, peer)| format!("n{n}=http://{peer}"));
    [
        format!("--listen-client-urls=http://{clients}"),
        format!("--advertise-client-urls=http://{clients}"),
        format!("--listen-peer-urls=http://{listen}"),
        format!("--initial-advertise-peer-urls=http://{advertised}"),
        format!("--initial-cluster={}", all.collect::<Vec<_>>().join(",")),
    ]
}

/// Longer than the timeouts of both systems.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(11);
const SLOW_DISK: &str =
    "-qq -f -o /dev/null -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_exit=200000 -p";
