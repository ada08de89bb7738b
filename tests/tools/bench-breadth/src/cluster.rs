//! Three servers in this process, with TCP on loopback and a temporary directory.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, Ordering};

use kontiki::{BoxError, Node, RaftRole};
use tempfile::TempDir;

use crate::server::{Server, Site};
use crate::store::Store;

/// A running cluster. Each server has a *slot*, which determines its address and its directory.
pub(crate) struct Cluster<H> {
    servers: BTreeMap<usize, H>,
    addresses: Vec<String>,
    directory: TempDir,
}

/// The cluster that most groups use.
pub(crate) type StoreCluster = Cluster<Node<Store>>;

impl<H: Server> Cluster<H> {
    /// Forms a new cluster, and waits until all servers are ready.
    pub(crate) async fn start() -> Result<Self, BoxError> {
        let directory = TempDir::with_prefix("breadth-")?;
        let mut cluster = Self { servers: BTreeMap::new(), addresses: new_addresses(), directory };

        for slot in 0..SERVERS {
            let server = cluster.start_server(slot).await?;
            cluster.insert(slot, server);
        }
        for server in cluster.servers() {
            server.wait_until_ready().await?;
        }
        Ok(cluster)
    }

    /// Makes the cluster responsible for stopping this server.
    pub(crate) fn insert(&mut self, slot: usize, server: H) {
        self.servers.insert(slot, server);
    }

    /// Returns a server with this role, and its slot. The caller must stop the server.
    pub(crate) fn take(&mut self, role: RaftRole) -> Result<(usize, H), BoxError> {
        let (slot, server) = self.find(role)?;
        self.servers.remove(&slot);
        Ok((slot, server))
    }

    /// Shuts the servers down, and deletes their files.
    pub(crate) async fn stop(self) -> Result<(), BoxError> {
        for server in self.servers.into_values() {
            server.stop().await?;
        }
        Ok(self.directory.close()?)
    }

    /// Starts the server of a slot, with the files that it has left there.
    pub(crate) async fn start_server(&self, slot: usize) -> Result<H, BoxError> {
        let site = Site {
            data_dir: self.directory.path().join(slot.to_string()),
            address: &self.addresses[slot],
            cluster: &self.addresses[..SERVERS],
        };
        H::start(site).await
    }

    /// Returns the current leader.
    pub(crate) fn leader(&self) -> Result<H, BoxError> {
        self.find(RaftRole::Leader).map(|(_, server)| server)
    }

    /// Returns one of the followers.
    pub(crate) fn follower(&self) -> Result<H, BoxError> {
        self.find(RaftRole::Follower).map(|(_, server)| server)
    }

    /// Returns all servers, in the order of their slots.
    pub(crate) fn servers(&self) -> impl Iterator<Item = &H> {
        self.servers.values()
    }

    fn find(&self, role: RaftRole) -> Result<(usize, H), BoxError> {
        let found = self.servers.iter().find(|(_, server)| server.raft().status().role == role);
        let (slot, server) = found.ok_or_else(|| format!("no server has the role {role:?}"))?;
        Ok((*slot, server.clone()))
    }
}

/// Returns an address for each slot. Each cluster has its own range of loopback addresses, so that
/// neither an earlier cluster nor, as a rule, another process uses them.
fn new_addresses() -> Vec<String> {
    static NEXT_CLUSTER: AtomicU8 = AtomicU8::new(1);
    let cluster = NEXT_CLUSTER.fetch_add(1, Ordering::Relaxed);
    let process = std::process::id() % 200 + 20;
    (0..=SPARE_SLOT).map(|slot| format!("127.{process}.{cluster}.{}:4647", slot + 1)).collect()
}

/// The slot of a server that joins later.
pub(crate) const SPARE_SLOT: usize = SERVERS;
const SERVERS: usize = 3;
