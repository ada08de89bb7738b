//! Unknown peers. They know the addresses of members, but do not belong to the cluster. Some repeat
//! requests that they have seen, others request to join.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::SimProcess;
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::transport::Message;
use kontiki::{BoxError, Config, GroupId, NodeId, Parts, Raft};
use kontiki_transport_tcp::{TcpConfig, TcpTransport};

use crate::cluster::Cluster;
use crate::machine::Registers;
use crate::random::{Stream, stream};
use crate::requests::{REQUEST, kind_at};

impl Cluster {
    /// Starts unknown hosts one after another. Each requests to join, is rejected, and keeps its
    /// connection open. Half of them end when the next one starts.
    pub(crate) async fn start_unknown_hosts(self: Arc<Self>, stop: Arc<AtomicBool>) {
        let mut rng = stream(self.options.seed, Stream::UnknownPeers);
        let clock = self.sim.process(0);
        for number in FIRST_HOST.. {
            let pause = Duration::from_millis(rng.u64(..=2 * self.options.unknown_host_ms));
            clock.timer(clock.now() + pause).await;
            if stop.load(Ordering::Relaxed) {
                return;
            }

            if rng.bool() {
                self.sim.kill(number - 1);
            }
            let host = self.sim.process(number);
            let server = rng.u64(self.options.servers());
            let joining = try_to_join(Arc::clone(&host), self.address(server));
            host.spawn(Box::pin(async move {
                // A host that cannot start does nothing.
                drop(joining.await);
            }));
        }
    }
}

/// Requests to join, and keeps everything open after the rejection.
async fn try_to_join(host: Arc<SimProcess>, server: String) -> Result<(), BoxError> {
    let address = format!("host-{}:1", host.id());
    let tcp = TcpConfig::default();
    let transport = TcpTransport::bind(host.clone(), host.clone(), &address, tcp).await?;

    let mut config = Config::default();
    config.name = UNKNOWN_NAME.to_owned();
    config.address = address;
    let raft = Raft::start(Parts {
        config,
        group: GroupId::default(),
        runtime: host,
        transport,
        log: Box::new(MemoryLogStore::new()),
        snapshots: Arc::new(MemorySnapshotStore::new()),
        state_machine: Box::new(Registers::default()),
    })
    .await?;

    let joined = raft.join(&[server]).await;
    debug_assert!(joined.is_err(), "the join policy rejects unknown hosts");
    std::future::pending().await
}

/// Returns the request in `message` as an unknown peer would send it, without a cluster id and with
/// its own id. Returns `None` if the message is not a request. `docs/formats.md` describes the
/// format.
pub(crate) fn as_unknown_peer(message: &Message) -> Option<Message> {
    if message.summary().is_some() {
        return None;
    }
    let mut bytes = message.encode().parts.concat();
    let kind = kind_at(&bytes)?;
    if bytes.get(kind) != Some(&REQUEST) {
        return None;
    }

    bytes.get_mut(CLUSTER..CLUSTER + 16)?.fill(0);
    // A request begins with the id of the server that created it.
    for field in [SENDER, kind + 1] {
        bytes.get_mut(field..field + 16)?.copy_from_slice(&NodeId::from(UNKNOWN_PEER).to_bytes());
    }
    Message::decode(bytes.into()).ok()
}

/// The offsets of fields in a message.
const CLUSTER: usize = 1;
const SENDER: usize = 25;
/// The number in the id of the unknown peer.
const UNKNOWN_PEER: u64 = 60_000;
/// The name of unknown hosts in requests to join.
pub(crate) const UNKNOWN_NAME: &str = "unknown";
/// The process number of the first unknown host.
const FIRST_HOST: u64 = 1_000_000;
