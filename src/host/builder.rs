//! Starts a `Host`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;

use super::catalog::Catalog;
use super::link::{BeatTimings, HostLink};
use super::shared::{EndGuard, HostParts, OnDeleted, SharedHost};
use super::stores::Stores;
use super::{Host, HostHandle, Kind, reconcile};
use crate::common::id::NodeId;
use crate::common::tree::CollectTree as _;
use crate::config::{Config, ConfigError};
use crate::driver::{Groups, HostShare, Hosting, ServerEnv};
use crate::handle::builder::Builder;
use crate::handle::stores::{Location, MountChecks, inspect_data_dir};
use crate::results::operations::StartError;
use crate::runtime::{BoxFuture, Net, Runtime};
use crate::storage::FileStoreConfig;
use crate::storage::shared::LogKey;
use crate::transport::{Bind, BindError, Bound};
use crate::typed::Node;

/// Configures and starts a [`Host`].
///
/// [`data_dir`](Self::data_dir), [`transport`](Self::transport) and [`kind`](Self::kind) are
/// required. Most settings are those of a [`Builder`] for a single group. They apply to the cluster
/// of the servers and to all groups, unless [`Kind::configure`] changes them for a kind.
pub struct HostBuilder {
    runtime: Arc<dyn Runtime>,
    catalog: Builder<Node<Catalog>>,
    location: Option<Location>,
    mount: MountChecks,
    store_config: FileStoreConfig,
    transport: Option<Box<dyn Bind>>,
    kinds: Vec<Kind>,
    on_deleted: OnDeleted,
}

impl std::fmt::Debug for HostBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HostBuilder")
            .field("config", self.catalog.config())
            .field("kinds", &self.kinds)
            .finish_non_exhaustive()
    }
}

impl HostBuilder {
    pub(super) fn new(runtime: impl Runtime + Net) -> Self {
        let runtime = Arc::new(runtime);
        Self {
            catalog: Node::builder(Arc::clone(&runtime), Catalog::default()),
            runtime,
            location: None,
            mount: MountChecks::default(),
            store_config: FileStoreConfig::default(),
            transport: None,
            kinds: Vec::new(),
            on_deleted: Arc::new(|_| ()),
        }
    }

    /// Sets the directory for the data of all groups; see [`Builder::data_dir`]. It must not be the
    /// directory of a single group.
    #[must_use]
    pub fn data_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.location = Some(Location::Directory(path.into()));
        self
    }

    /// Lets the start fail unless a disk is mounted at the data directory; see
    /// [`Builder::require_mount`].
    #[must_use]
    pub fn require_mount(mut self) -> Self {
        self.mount.requires_mount = true;
        self
    }

    /// Lets the start fail unless a file exists; see [`Builder::require_marker_file`].
    #[must_use]
    pub fn require_marker_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.mount.marker = Some(path.into());
        self
    }

    /// Stores the data in memory, for tests; see [`Builder::in_memory`].
    #[must_use]
    pub fn in_memory(mut self) -> Self {
        self.location = Some(Location::Memory);
        self
    }

    /// Sets the transport, which all groups share; see [`Builder::transport`].
    #[must_use]
    pub fn transport(mut self, transport: impl Bind) -> Self {
        self.transport = Some(Box::new(transport));
        self
    }

    /// Adds a kind of groups.
    #[must_use]
    pub fn kind(mut self, kind: Kind) -> Self {
        self.kinds.push(kind);
        self
    }

    /// Sets a function that deletes the data that the state machine of a replica has stored itself;
    /// see [`Kind::state_machine`]. The replica has left its group, and its node has stopped. After
    /// a crash, the function is called again.
    ///
    /// A `Host` that has [joined again](crate::recovery::join_again()) also calls it for its old
    /// replicas, before it deletes their logs. It does not know the replicas whose log is lost,
    /// hidden beneath a mount point, or in a directory `old-N`. You must find and delete their
    /// databases yourself.
    #[must_use]
    pub fn on_deleted(mut self, delete: impl Fn(NodeId) + Send + Sync + 'static) -> Self {
        self.on_deleted = Arc::new(delete);
        self
    }

    /// Sets the addresses of the servers that form the cluster; see [`Builder::cluster`].
    #[must_use]
    pub fn cluster(self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.with(|catalog| catalog.cluster(addresses))
    }

    /// Forms a cluster of this server alone; see [`Builder::single_server`].
    #[must_use]
    pub fn single_server(self) -> Self {
        self.with(Builder::single_server)
    }

    /// Sets the name of this server; see [`Builder::name`].
    #[must_use]
    pub fn name(self, name: impl Into<String>) -> Self {
        self.with(|catalog| catalog.name(name))
    }

    /// Lets `propose` of each group retry a command until its outcome is known; see
    /// [`Builder::exactly_once`].
    #[must_use]
    pub fn exactly_once(self) -> Self {
        self.with(Builder::exactly_once)
    }

    /// Sets the time without a leader before an election; see [`Builder::election_timeout`].
    #[must_use]
    pub fn election_timeout(self, timeout: Duration) -> Self {
        self.with(|catalog| catalog.election_timeout(timeout))
    }

    /// Changes other settings. [`Config::max_pending_bytes`] limits all groups together. One group
    /// may use half of what the others leave.
    #[must_use]
    pub fn configure(self, change: impl FnOnce(&mut Config)) -> Self {
        self.with(|catalog| catalog.configure(change))
    }

    /// Changes the components of the node of the catalog; see [`Builder::wrap_parts`]. Not part of
    /// the API.
    #[doc(hidden)]
    #[must_use]
    pub fn wrap_parts(
        self,
        wrap: impl FnOnce(crate::Parts) -> crate::Parts + Send + 'static,
    ) -> Self {
        self.with(|catalog| catalog.wrap_parts(wrap))
    }

    /// Sets the configuration of the log files, which all groups share.
    #[must_use]
    pub fn store_config(mut self, config: FileStoreConfig) -> Self {
        self.store_config = config;
        self
    }

    /// Opens the data directory, starts to listen, and starts the `Host`. The groups of this server
    /// are opened afterwards. Until then, [`Host::node`] returns
    /// [`NotOpen`](super::GroupError::NotOpen); [`Host::ready`] waits for them.
    ///
    /// # Errors
    ///
    /// See [`Builder::start`].
    pub async fn start(self) -> Result<Host, StartError> {
        self.start_boxed().await
    }

    /// Is not async, so that applications do not compile the start and the tasks of a `Host` again.
    fn start_boxed(self) -> BoxFuture<'static, Result<Host, StartError>> {
        Box::pin(self.start_host())
    }

    /// Starts a `Host`, which is a server that runs many Raft groups.
    ///
    /// All servers also form a Raft group of their own. That group replicates the catalog: the list
    /// of the other groups and their servers. Its node starts here, and background tasks then open
    /// the groups that the catalog assigns to this server.
    async fn start_host(self) -> Result<Host, StartError> {
        self.catalog.config().check_for_host()?;
        let missing = |field| ConfigError { field, rule: "must be set" };
        let transport = self.transport.ok_or_else(|| missing("transport"))?;
        let location = self.location.ok_or_else(|| missing("data_dir"))?;

        // Prepare the stores, settings and limits that all groups share.
        let (stores, server_env) =
            open_stores(&self.runtime, location, &self.mount, self.store_config).await?;
        let kinds = by_name(self.kinds)?;
        let config = self.catalog.config().clone();
        let host_share = HostShare::new(config.max_pending_bytes, MAX_SNAPSHOTS);
        if let Some(directory) = &server_env.data_dir {
            host_share.data_dir.get_or_init(|| Arc::clone(directory));
        }

        // All groups send through one link, which wraps the transport. The node of the catalog
        // creates that link when it starts, and puts it into `link_slot`.
        let (log, snapshots) = stores.open(LogKey::CATALOG).await?;
        let link_slot = Arc::new(OnceLock::new());
        let shared_transport = SharedTransport {
            transport,
            limits: Arc::clone(&host_share),
            election_timeout: config.election_timeout,
            link: Arc::clone(&link_slot),
        };

        // Start that node. It needs the `Host`, which does not exist yet, so `host_slot` is filled
        // below.
        let host_slot = Arc::new(OnceLock::new());
        let catalog = self
            .catalog
            .log_store(log)
            .snapshot_store(snapshots)
            .transport(shared_transport)
            .server_env(ServerEnv {
                hosting: Hosting::Catalog(Arc::clone(&host_slot)),
                ..server_env
            })
            // The catalog's ticks and heartbeats are most of the work of an idle `Host`.
            .configure(halve_heartbeat_rate)
            .start()
            .await?;
        #[cfg(feature = "metrics")]
        host_share.set_name(catalog.raft().name());

        // Assemble the `Host`, and let the node of the catalog query its groups.
        let link = Arc::clone(link_slot.get().expect("the node has opened its transport"));
        let parts = HostParts {
            runtime: self.runtime,
            catalog,
            kinds,
            config,
            stores,
            link: Arc::clone(&link),
            limits: host_share,
            on_deleted: self.on_deleted,
        };
        let shared = Arc::new(SharedHost::new(parts));
        host_slot.get_or_init(|| Arc::downgrade(&shared) as Weak<dyn Groups>);

        spawn_tasks(&shared, &link);
        Ok(Host { handle: Arc::new(HostHandle { shared }) })
    }

    fn with(self, change: impl FnOnce(Builder<Node<Catalog>>) -> Builder<Node<Catalog>>) -> Self {
        Self { catalog: change(self.catalog), ..self }
    }
}

/// Checks the mount, and opens the stores of all replicas.
async fn open_stores(
    runtime: &Arc<dyn Runtime>,
    location: Location,
    mount: &MountChecks,
    config: FileStoreConfig,
) -> Result<(Stores, ServerEnv), StartError> {
    match location {
        Location::Directory(path) => {
            let server = inspect_data_dir(runtime, &path, mount).await?;
            let stores = Stores::in_directory(runtime, &path, config).await?;
            Ok((stores, server))
        }
        Location::Memory => {
            mount.check_unused()?;
            Ok((Stores::Memory(Mutex::default()), ServerEnv::default()))
        }
    }
}

fn spawn_tasks(shared: &Arc<SharedHost>, link: &Arc<HostLink>) {
    let runtime = &shared.runtime;

    // Sleeping groups do not notice by themselves that a server has failed or returned.
    let groups = Arc::downgrade(shared);
    runtime.spawn(link.watch(move |_| {
        if let Some(groups) = groups.upgrade() {
            groups.wake_groups();
            // A server that has returned can get replicas.
            groups.work.set();
        }
    }));

    #[cfg(feature = "metrics")]
    runtime.spawn(Box::pin(super::gauges::publish(Arc::downgrade(shared))));
    runtime.spawn(Box::pin(reconcile::run(EndGuard(Arc::clone(shared)))));
}

/// Halves the rate of the ticks and heartbeats of the catalog, which is most of the work of a
/// `Host` without traffic.
fn halve_heartbeat_rate(config: &mut Config) {
    let tick = 2 * config.tick;
    let heartbeat_interval = 2 * config.heartbeat_interval;

    let fits_timeouts =
        config.election_timeout >= 4 * heartbeat_interval && config.request_timeout >= tick;
    if fits_timeouts {
        config.tick = tick;
        config.heartbeat_interval = heartbeat_interval;
    }
}

/// Checks the kinds, and indexes them by their names.
fn by_name(kinds: Vec<Kind>) -> Result<BTreeMap<String, Kind>, ConfigError> {
    for kind in &kinds {
        kind.check()?;
    }

    let count = kinds.len();
    let by_name: BTreeMap<_, _> =
        kinds.into_iter().map(|kind| (kind.name.clone(), kind)).collect_tree();
    let has_duplicates = by_name.len() < count;
    if count == 0 || has_duplicates {
        return Err(ConfigError { field: "kind", rule: "must be set, each with another name" });
    }
    Ok(by_name)
}

/// Opens the transport of the application, and lets all groups share it.
struct SharedTransport {
    transport: Box<dyn Bind>,
    limits: Arc<HostShare>,
    election_timeout: Duration,
    link: Arc<OnceLock<Arc<HostLink>>>,
}

#[async_trait]
impl Bind for SharedTransport {
    async fn bind(
        self: Box<Self>,
        runtime: Arc<dyn Runtime>,
        net: Arc<dyn Net>,
    ) -> Result<Bound, BindError> {
        let bound = self.transport.bind(Arc::clone(&runtime), net).await?;

        let timeout = self.election_timeout;
        let timings = BeatTimings { interval: timeout / 5, timeout };
        let link = HostLink::new(bound.transport, runtime, self.limits, timings);

        let transport = link.for_catalog();
        let _ = self.link.set(link);
        Ok(Bound { transport, ..bound })
    }
}

/// The maximum number of groups that take a snapshot at the same time. Each one needs memory for a
/// copy of its state.
const MAX_SNAPSHOTS: usize = 4;
