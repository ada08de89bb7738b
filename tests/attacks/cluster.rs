//! A cluster under attack.

use std::io;
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use futures::future::{Either, join, select};
use kontiki::runtime::{BoxStream, Net, Runtime as _, Smol};
use kontiki::tls::Tls;
use kontiki::{JoinPolicy, LogId, Member, Node, State};
use kontiki_conformance::TestRuntime;
use kontiki_transport_tcp::{Tcp, TcpConfig};
use tempfile::TempDir;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

use crate::certificates::Authority;

#[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
pub(crate) struct Journal(pub(crate) Vec<String>);

impl State for Journal {
    type Command = String;
    type Response = usize;

    fn apply(&mut self, _: LogId, line: String) -> usize {
        self.0.push(line);
        self.0.len()
    }
}

/// Three servers with the ids 1 to 3 and the names `n1` to `n3`. The first one leads.
pub(crate) struct Cluster {
    pub(crate) runtime: TestRuntime,
    nodes: Vec<Node<Journal>>,
    authority: Authority,
    directory: TempDir,
    is_secure: bool,
}

impl Cluster {
    async fn start(runtime: TestRuntime, is_secure: bool) -> Self {
        capture_logs();
        let authority = Authority::new("a test").unwrap();
        let directory = tempfile::tempdir().unwrap();
        let mut cluster = Self { runtime, nodes: Vec::new(), authority, directory, is_secure };
        for id in 1..=3_u64 {
            let name = format!("n{id}");
            let tcp = Tcp::listen("127.0.0.1:0");
            let tcp = tcp.config(TcpConfig { handshake_timeout: TIMEOUT, ..TcpConfig::default() });
            let node = Node::builder(cluster.runtime.clone(), Journal::default())
                .in_memory()
                .name(name.clone())
                .transport(if is_secure { tcp.tls(cluster.certificate(&name, 2099)) } else { tcp })
                .configure(|config| {
                    config.id = Some(id.into());
                    config.join_policy = JoinPolicy::new().with_secret(SECRET);
                })
                .start()
                .await
                .unwrap();
            let raft = node.raft();
            if id == 1 {
                let first = Member::voter(raft.id(), raft.address()).with_name(name);
                raft.bootstrap(vec![first], "attack").await.unwrap();
            } else {
                raft.join([cluster.nodes[0].raft().address()]).await.unwrap();
            }
            cluster.nodes.push(node);
        }
        let voters = |status: &kontiki::Status| status.membership.voters().count() == 3;
        cluster.leader().raft().wait_until(Duration::from_secs(60), voters).await.unwrap();
        cluster
    }

    pub(crate) fn leader(&self) -> &Node<Journal> {
        &self.nodes[0]
    }

    /// Issues a certificate with the DNS name `<name>.flags`. Clients and another cluster also
    /// accept it, so that they can attack this one.
    pub(crate) fn certificate(&self, name: &str, last_year: i32) -> Tls {
        let directory = self.directory.path().join(format!("{name}-{last_year}"));
        let names = ["flags", "clients", "test"].map(|cluster| format!("{name}.{cluster}"));
        self.authority.issue(&directory, names.into(), last_year).unwrap();
        Tls::new("flags", directory)
    }

    /// Issues a certificate with another DNS name, which has the form `<name>.<cluster>`.
    pub(crate) fn certificate_for(&self, name: &str) -> Tls {
        let directory = self.directory.path().join(name);
        self.authority.issue(&directory, vec![name.to_owned()], 2099).unwrap();
        Tls::new(name.split_once('.').unwrap().1, directory)
    }

    pub(crate) fn is_secure(&self) -> bool {
        self.is_secure
    }

    pub(crate) async fn pause(&self, ms: u64) {
        self.runtime.timer(self.runtime.now() + Duration::from_millis(ms)).await;
    }

    /// Connects to the leader like the server `name`.
    pub(crate) async fn connect(&self, name: &str) -> BoxStream {
        let mut net: Arc<dyn Net> = Arc::new(Smol::new());
        if self.is_secure {
            net = self.certificate(name, 2099).wrap(net).unwrap();
        }
        net.dial(self.leader().raft().address()).await.unwrap()
    }

    /// Runs an attack while a client writes. The leader must count it under `reason`, and log a
    /// line with the text `log`. It logs each reason at most every ten seconds, so this may have
    /// been during an earlier attack.
    pub(crate) async fn attack(&self, reason: &str, log: &str, attack: impl Future<Output = ()>) {
        let raft = self.leader().raft();
        let (term, before) = (raft.status().term, self.rejections(reason));
        let mut attack = Box::pin(async {
            attack.await;
            // Connections of earlier attacks may be counted now.
            let is_logged = || String::from_utf8_lossy(&LOG.lock().unwrap()).contains(log);
            let counted = async {
                while self.rejections(reason) == before || !is_logged() {
                    self.pause(10).await;
                }
            };
            smol::future::or(counted, async {
                self.pause(20_000).await;
                let text = String::from_utf8(LOG.lock().unwrap().clone()).unwrap();
                let stats = raft.transport_stats();
                panic!("not counted as {reason}, or {log:?} is not in the log: {stats:?}\n{text}");
            })
            .await;
        });
        let line = "written".to_owned();
        loop {
            let write = Box::pin(async {
                self.pause(5).await;
                self.leader().propose(&line).await
            });
            match select(attack, write).await {
                Either::Left(_) => break,
                Either::Right((written, rest)) => {
                    written.unwrap();
                    attack = rest;
                }
            }
        }
        let status = raft.status();
        assert!(status.can_serve && status.term == term, "an election has started");
    }

    /// Returns how often the leader has rejected local connections for this reason.
    fn rejections(&self, reason: &str) -> u64 {
        let stats = self.leader().raft().transport_stats();
        let mut counted = stats.rejections.iter().filter(|rejections| rejections.reason == reason);
        counted.find(|rejections| rejections.host == "127.0.0.1").map_or(0, |found| found.count)
    }
}

/// Runs a test against a cluster with and without TLS.
pub(crate) fn with_and_without_tls(test: impl AsyncFn(&Cluster)) {
    smol::block_on(join(run(false, &test), run(true, &test)));
}

pub(crate) fn with_tls(test: impl AsyncFn(&Cluster)) {
    smol::block_on(run(true, &test));
}

async fn run(is_secure: bool, test: &impl AsyncFn(&Cluster)) {
    let runtime = TestRuntime::new(Smol::new());
    runtime.run(async { test(&Cluster::start(runtime.clone(), is_secure).await).await }).await;
}

fn capture_logs() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let targets = Targets::new()
            .with_target("kontiki_transport_tcp", LevelFilter::DEBUG)
            .with_target("kontiki", LevelFilter::WARN);
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(|| Log);
        tracing_subscriber::registry().with(lines.with_filter(targets)).init();
    });
}

struct Log;

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());
/// The timeout for handshakes.
const TIMEOUT: Duration = Duration::from_millis(1_000);
const SECRET: &str = "the secret of the cluster";
