//! What a shared secret promises, for any transport. All connections pass through a relay.
//!
//! The tests of the gRPC transport include this file.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{FutureExt as _, join, try_join_all};
use futures::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use kontiki::recovery::{RecoveryError, StoppedServer};
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::runtime::{BoxFuture, Net as _, Runtime as _};
use kontiki::storage::{FileLogStore, FileSnapshotStore, FileStoreConfig};
use kontiki::transport::Bind;
use kontiki::{JoinError, LogId, Node, State};

use crate::logs;

/// Defines the tests for the transport that `$open` returns.
macro_rules! secret_tests {
    ($open:path) => {
        $crate::secrets::secret_tests!($open:
            other_secret_is_refused,
            missing_secret_is_refused,
            secret_is_rotated_without_downtime,
            relay_reads_nothing,
            relay_changes_nothing,
            replayed_connections_deliver_nothing,
            refused_handshake_is_an_error_of_the_leader_check
        );
    };
    ($open:path: $($test:ident),*) => {
        $(#[test]
        fn $test() {
            $crate::secrets::run($open, $crate::secrets::$test);
        })*
    };
}
pub(crate) use secret_tests;

/// The settings of the transport of one server.
pub(crate) struct Settings {
    pub(crate) process: Arc<SimProcess>,
    pub(crate) listen: String,
    pub(crate) advertise: String,
    pub(crate) secret: Option<String>,
}

type Open = fn(Settings) -> BoxFuture<'static, Box<dyn Bind>>;

pub(crate) fn run<F: Future<Output = ()> + Send + 'static>(open: Open, test: fn(Servers) -> F) {
    logs::install();
    let sim = Sim::new(1);
    let servers = Servers { sim: sim.clone(), open, relay: Arc::default() };
    let test = async move {
        servers.start_relay().await;
        test(servers).await;
    };
    sim.run_until(60 * MINUTE, test).unwrap();
}

pub(crate) async fn other_secret_is_refused(servers: Servers) {
    let nodes = servers.form(Some(OLD)).await;
    let stranger = servers.start(4, Some(NEW)).await;
    servers.assert_refused(&stranger, "the peer has another secret").await;

    let lines = logs::take_lines();
    let mut warnings = lines.lines().filter(|line| line.starts_with(" WARN"));
    assert!(warnings.any(|line| line.contains("the peer has another secret")), "{lines}");
    let shown = format!("{lines} {stranger:?} {:?}", stranger.status());
    assert!(!shown.contains(OLD) && !shown.contains(NEW), "{shown}");
    assert_eq!(nodes[0].status().membership.members().count(), 3);
}

pub(crate) async fn missing_secret_is_refused(servers: Servers) {
    for (of_cluster, of_stranger) in [(Some(OLD), None), (None, Some(OLD))] {
        let nodes = servers.form(of_cluster).await;
        let stranger = servers.start(4, of_stranger).await;
        servers.assert_refused(&stranger, "secret").await;

        let warnings = logs::take_warnings();
        assert!(warnings.contains("secret"), "{warnings}");
        assert_eq!(nodes[0].status().membership.members().count(), 3);
    }
}

pub(crate) async fn secret_is_rotated_without_downtime(servers: Servers) {
    let mut nodes = servers.form(Some(OLD)).await;
    for secrets in [format!("{OLD}\n{NEW}"), format!("{NEW}\n{OLD}"), NEW.to_owned()] {
        for n in [1, 2, 3] {
            // The quorum consists of the two servers that have the most different secrets.
            nodes.remove(0).shutdown().await.unwrap();
            nodes[0].propose(&LINE.to_owned()).await.unwrap();

            let node = servers.start(n, Some(&secrets)).await;
            node.ready(MINUTE).await.unwrap();
            nodes.push(node);
        }
    }
    let lines = logs::take_lines();
    assert!(!lines.contains("secret"), "{lines}");

    let outdated = servers.start(4, Some(OLD)).await;
    servers.assert_refused(&outdated, "the peer has another secret").await;

    // This server accepts the new secret, but proves the old one.
    let outdated = servers.start(4, Some(&format!("{OLD}\n{NEW}"))).await;
    servers.assert_refused(&outdated, "does not accept the secret of this server").await;
}

pub(crate) async fn relay_reads_nothing(servers: Servers) {
    for (secret, is_readable) in [(None, true), (Some(OLD), false)] {
        servers.relay.seen.lock().unwrap().clear();
        let nodes = servers.form(secret).await;
        nodes[0].propose(&LINE.to_owned()).await.unwrap();

        let cluster = nodes[0].status().cluster;
        assert_eq!(servers.relay.has_seen(LINE.as_bytes()), is_readable);
        assert_eq!(servers.relay.has_seen(&cluster.to_bytes()), is_readable);
    }
}

pub(crate) async fn relay_changes_nothing(servers: Servers) {
    let nodes = servers.form(Some(OLD)).await;
    let leader = nodes.iter().find(|node| node.status().can_serve).unwrap();

    servers.relay.changes_next.store(true, Ordering::Relaxed);
    let line = "x".repeat(2 * LONG_BYTES);
    leader.propose(&line).await.unwrap();

    for node in &nodes {
        node.ready(MINUTE).await.unwrap();
        assert_eq!(node.read(|lines| lines.0.clone()).await.unwrap(), [line.as_str()]);
    }
    let warnings = logs::take_warnings();
    assert!(warnings.contains("was changed or replayed"), "{warnings}");
}

pub(crate) async fn replayed_connections_deliver_nothing(servers: Servers) {
    drop(servers.form(Some(OLD)).await);
    servers.erase_all();
    let recorded = std::mem::take(&mut *servers.relay.seen.lock().unwrap());

    // An empty server would accept the messages of any cluster.
    let victim = servers.start(1, Some(OLD)).await;
    logs::take_lines();
    let process = servers.sim.process(0);
    let mut open_streams = Vec::new();
    for (_, bytes) in recorded.iter().filter(|(to, _)| *to == Some(1)) {
        let mut stream = process.dial(&port(1)).await.unwrap();
        let bytes = bytes.lock().unwrap().clone();
        stream.write_all(&bytes).await.unwrap();
        servers.pause(Duration::from_millis(20)).await;
        // The server may already have closed the connection.
        let _ = stream.close().await;
        open_streams.push(stream);
    }
    servers.pause(MINUTE).await;

    assert_eq!(victim.raft().transport_stats().received.messages, 0);
    let warnings = logs::take_warnings();
    assert!(warnings.contains("was changed or replayed"), "{warnings}");
}

pub(crate) async fn refused_handshake_is_an_error_of_the_leader_check(servers: Servers) {
    let mut nodes = servers.form(Some(OLD)).await;
    nodes.remove(0).shutdown().await.unwrap();

    for secret in [None, Some(NEW), Some(OLD)] {
        let settings = servers.transport(1, secret).await;
        let process = servers.sim.process(1);
        let log = FileLogStore::open(process.files("data/log"), STORE).await.unwrap();
        let snapshots = FileSnapshotStore::open(process.files("data/snapshots")).await.unwrap();
        let data = StoppedServer::new(Box::new(log), Arc::new(snapshots)).await.unwrap();

        let bound = settings.bind(process.clone(), process.clone()).await.unwrap();
        match data.find_leader(&*process, bound, MINUTE / 4).await {
            Ok(leader) => assert!(leader.is_some() && secret == Some(OLD), "{secret:?}"),
            Err(RecoveryError::Refused { .. }) => assert_ne!(secret, Some(OLD)),
            Err(error) => panic!("{error}"),
        }
    }
}

pub(crate) struct Servers {
    sim: Sim,
    open: Open,
    relay: Arc<Relay>,
}

impl Servers {
    /// Replaces all servers by a new cluster of three.
    async fn form(&self, secret: Option<&str>) -> Vec<Node<Lines>> {
        self.erase_all();
        let mut nodes = Vec::new();
        for n in 1..=3 {
            nodes.push(self.start(n, secret).await);
        }
        try_join_all(nodes.iter().map(|node| node.ready(MINUTE))).await.unwrap();
        logs::take_lines();
        nodes
    }

    fn erase_all(&self) {
        for n in 1..=4 {
            self.sim.kill(n);
            self.sim.remove_directory(n, "data");
        }
    }

    async fn start(&self, n: u64, secret: Option<&str>) -> Node<Lines> {
        let transport = self.transport(n, secret).await;
        let builder = Node::builder(self.sim.process(n), Lines::default()).transport(transport);
        let builder = builder.data_dir("data").store_config(STORE).exactly_once();
        builder.cluster((1..=3).map(relayed)).start().await.unwrap()
    }

    /// Ends the process on machine `n`, and returns the transport of the next one.
    async fn transport(&self, n: u64, secret: Option<&str>) -> Box<dyn Bind> {
        self.sim.exit(n);
        let process = self.sim.process(n);
        let secret = secret.map(str::to_owned);
        (self.open)(Settings { process, listen: port(n), advertise: relayed(n), secret }).await
    }

    /// Asserts that `stranger` learns nothing, and that its status has the reason.
    async fn assert_refused(&self, stranger: &Node<Lines>, text: &str) {
        self.pause(MINUTE / 2).await;
        assert_eq!(stranger.raft().transport_stats().received.messages, 0);

        let error = stranger.status().join_error;
        let Some(JoinError::Refused { reason, .. }) = error else { panic!("{error:?}") };
        assert!(reason.contains(text), "{reason}");
    }

    async fn start_relay(&self) {
        for n in 1..=4 {
            let process = self.sim.process(RELAY);
            let mut listener = process.listen(&relayed(n)).await.unwrap();
            let relay = Arc::clone(&self.relay);
            self.sim.process(RELAY).spawn(Box::pin(async move {
                while let Ok((near, _)) = listener.accept().await {
                    let Ok(far) = process.dial(&port(n)).await else { continue };
                    let (from_near, to_near) = near.split();
                    let (from_far, to_far) = far.split();
                    let requests = relay.clone().forward(Some(n), from_near, to_far);
                    let responses = relay.clone().forward(None, from_far, to_near);
                    process.spawn(Box::pin(join(requests, responses).map(drop)));
                }
            }));
        }
    }

    async fn pause(&self, time: Duration) {
        let process = self.sim.process(0);
        process.timer(process.now() + time).await;
    }
}

#[derive(Default)]
struct Relay {
    /// Each direction of each connection, with the server that has accepted it if it leads there.
    seen: Mutex<Vec<(Option<u64>, Recording)>>,
    /// Whether to flip a bit in the next long piece of data.
    changes_next: AtomicBool,
}

type Recording = Arc<Mutex<Vec<u8>>>;

impl Relay {
    async fn forward(
        self: Arc<Self>,
        server: Option<u64>,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) {
        let recording = Recording::default();
        self.seen.lock().unwrap().push((server, Arc::clone(&recording)));

        let mut buffer = vec![0; 4 * LONG_BYTES];
        while let Ok(len @ 1..) = from.read(&mut buffer).await {
            recording.lock().unwrap().extend(&buffer[..len]);
            if len > LONG_BYTES && self.changes_next.swap(false, Ordering::Relaxed) {
                buffer[len / 2] ^= 1;
            }
            if to.write_all(&buffer[..len]).await.is_err() {
                return;
            }
        }
        // The other end may be gone.
        let _ = to.close().await;
    }

    fn has_seen(&self, bytes: &[u8]) -> bool {
        let seen = self.seen.lock().unwrap();
        seen.iter().any(|(_, data)| data.lock().unwrap().windows(bytes.len()).any(|it| it == bytes))
    }
}

#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
struct Lines(Vec<String>);

impl State for Lines {
    type Command = String;
    type Response = ();

    fn apply(&mut self, _: LogId, line: String) {
        self.0.push(line);
    }
}

fn port(n: u64) -> String {
    format!("host-{n}:1")
}

fn relayed(n: u64) -> String {
    format!("relay:{n}")
}

const OLD: &str = "the old secret of the servers";
const NEW: &str = "the new secret of the servers";
const LINE: &str = "a confidential line";
const LONG_BYTES: usize = 1_000;
const MINUTE: Duration = Duration::from_secs(60);
const RELAY: u64 = 9;
const STORE: FileStoreConfig = FileStoreConfig { segment_bytes: 64 << 10 };
