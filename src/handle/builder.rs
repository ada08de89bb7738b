//! Starts a node in a few lines.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::stores::{Location, StoreOptions};
use crate::common::id::GroupId;
use crate::common::version::Version;
use crate::config::{Config, ConfigError};
use crate::handle::Raft;
use crate::membership::{Change, Member, Role};
use crate::parts::Parts;
use crate::results::operations::{BootstrapError, StartError};
use crate::runtime::{BoxFuture, Net, Runtime};
use crate::state::machine::StateMachine;
use crate::storage::{FileStoreConfig, LogStore, SnapshotStore};
use crate::transport::Bind;
use crate::witness::Witness;

/// Configures and starts a node. `H` is the handle that [`start`](Self::start) returns.
///
/// [`Node::builder`](crate::Node::builder) and [`Raft::builder`] create it.
/// [`data_dir`](Self::data_dir) and [`transport`](Self::transport) are required. When the node
/// starts, it logs its version, address, directory and restored position, and a warning for
/// settings that have no effect.
pub struct Builder<H> {
    options: StartOptions,
    into_handle: Box<dyn FnOnce(Raft) -> H + Send>,
}

/// The part of the builder that does not depend on the type of the handle.
struct StartOptions {
    runtime: Arc<dyn Runtime>,
    net: Arc<dyn Net>,
    state_machine: Box<dyn StateMachine>,
    config: Config,
    stores: StoreOptions,
    transport: Option<Box<dyn Bind>>,
    /// Whether this server forms a cluster alone.
    is_single: bool,
    /// The version of a typed state.
    state_version: Option<u32>,
    wrap: Box<dyn FnOnce(Parts) -> Parts + Send>,
    /// The reason why the witness could not be opened.
    witness_error: Option<io::Error>,
    /// A mistake in the options that were applied to this builder.
    invalid_option: Option<ConfigError>,
}

impl<H> std::fmt::Debug for Builder<H> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder").field("config", &self.options.config).finish_non_exhaustive()
    }
}

impl Raft {
    /// Returns a builder for a node with any [`StateMachine`]. For a typed state, use
    /// [`Node::builder`](crate::Node::builder).
    pub fn builder(
        runtime: impl Runtime + Net,
        state_machine: Box<dyn StateMachine>,
    ) -> Builder<Self> {
        Builder::new(runtime, state_machine, |raft| raft)
    }
}

impl<H> Builder<H> {
    pub(crate) fn new(
        runtime: impl Runtime + Net,
        state_machine: Box<dyn StateMachine>,
        into_handle: impl FnOnce(Raft) -> H + Send + 'static,
    ) -> Self {
        let runtime = Arc::new(runtime);
        let options = StartOptions {
            runtime: runtime.clone(),
            net: runtime,
            state_machine,
            config: Config::default(),
            stores: StoreOptions::default(),
            transport: None,
            is_single: false,
            state_version: None,
            wrap: Box::new(|parts| parts),
            witness_error: None,
            invalid_option: None,
        };
        Self { options, into_handle: Box::new(into_handle) }
    }

    /// Sets the directory for the log and the snapshots. It is created if it does not exist. On
    /// Unix, new directories and files are private to their owner.
    ///
    /// In a simulation, each process has its own disk.
    #[must_use]
    pub fn data_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.options.stores.location = Some(Location::Directory(path.into()));
        self
    }

    /// Lets the start fail unless the [data directory](Self::data_dir) is on another device than
    /// its parent. Call this in production, if the data has a disk of its own.
    ///
    /// Otherwise, a server whose disk is not mounted looks like one that has lost its data, and a
    /// single server forms a new, empty cluster.
    ///
    /// A directory below the mount point and a bind mount of the same device do not count. A btrfs
    /// subvolume counts although nothing is mounted there, and so does every volume of a container.
    /// On Windows, the start always fails. Use [`require_marker_file`](Self::require_marker_file)
    /// in these cases.
    #[must_use]
    pub fn require_mount(mut self) -> Self {
        self.options.stores.mount.requires_mount = true;
        self
    }

    /// Lets the start fail unless a file exists, which proves that the volume with the data is
    /// mounted. A relative path begins at the [data directory](Self::data_dir).
    ///
    /// Create the file once, when you set the volume up. kontiki never creates, moves or deletes
    /// it. A start script must not create it either, because it would do so without the volume.
    #[must_use]
    pub fn require_marker_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.options.stores.mount.marker = Some(path.into());
        self
    }

    /// Stores the data in memory, for tests. The data is lost when the node stops. The last call of
    /// this method and [`data_dir`](Self::data_dir) counts.
    #[must_use]
    pub fn in_memory(mut self) -> Self {
        self.options.stores.location = Some(Location::Memory);
        self
    }

    /// Sets your own store for the log. The snapshots stay in [`data_dir`](Self::data_dir), unless
    /// they have [their own store](Self::snapshot_store), too.
    ///
    /// After a restart, a node needs both its log and its snapshots. If only one of them has
    /// survived, the node does not start.
    ///
    /// ```
    /// # use kontiki::{Builder, storage::LogStore};
    /// # fn configure<H>(builder: Builder<H>, log: impl LogStore) -> Builder<H> {
    /// builder.log_store(Box::new(log)).data_dir("data")
    /// # }
    /// ```
    #[must_use]
    pub fn log_store(mut self, log: Box<dyn LogStore>) -> Self {
        self.options.stores.log = Some(log);
        self
    }

    /// Sets your own store for the snapshots. The log stays in [`data_dir`](Self::data_dir), unless
    /// it has [its own store](Self::log_store), too.
    #[must_use]
    pub fn snapshot_store(mut self, snapshots: Arc<dyn SnapshotStore>) -> Self {
        self.options.stores.snapshots = Some(snapshots);
        self
    }

    /// Sets the transport, which also determines the address of this server.
    #[must_use]
    pub fn transport(mut self, transport: impl Bind) -> Self {
        self.options.transport = Some(Box::new(transport));
        self
    }

    /// Sets the addresses of the servers that form the cluster; see [`Config::cluster`]. Beyond
    /// loopback, they do so only with a one-time [permit](crate::guide::new_cluster#the-permit).
    #[must_use]
    #[doc(alias("BootstrapCluster", "initialize"))]
    pub fn cluster(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.options.config.cluster = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// Forms a cluster of this server alone at its first start, for example for development and
    /// tests. It needs no known address, and leads when [`start`](Self::start) returns. After a
    /// restart, it leads after three heartbeat intervals, or an election timeout with lease reads.
    ///
    /// The server accepts no other members, because it would form a second cluster after the loss
    /// of its disk. To let the cluster grow, restart the server with a [`cluster`](Self::cluster)
    /// instead. Only a node [in memory](Self::in_memory) is exempt.
    ///
    /// ```no_run
    /// # async fn start<S: kontiki::State>(state: S) -> Result<(), kontiki::Error> {
    /// use kontiki::{Node, runtime::Smol};
    /// use kontiki_transport_tcp::Tcp;
    ///
    /// let node = Node::builder(Smol::new(), state)
    ///     .in_memory()
    ///     .transport(Tcp::listen("127.0.0.1:0"))
    ///     .single_server()
    ///     .exactly_once()
    ///     .start()
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn single_server(mut self) -> Self {
        self.options.is_single = true;
        self
    }

    /// Gives a cluster of two servers a [witness](crate::guide::witness), so that one of them can
    /// continue alone. New commands are then on one disk only.
    ///
    /// A server with a custom log store also needs a [data directory](Self::data_dir). Otherwise,
    /// it forgets the number of the witness's newest record when it stops, and can accept an old
    /// copy of that record. It warns about this at its start.
    ///
    /// ```
    /// # use kontiki::{Builder, witness::SharedFolder};
    /// # fn configure<H>(builder: Builder<H>) -> Builder<H> {
    /// builder.witness(SharedFolder::new("/mnt/witness/flags"))
    /// # }
    /// ```
    #[must_use]
    #[doc(alias("arbiter", "tiebreaker"))]
    pub fn witness(mut self, store: impl Witness) -> Self {
        self.options.config.witness = Some(Arc::new(store));
        self.options.witness_error = None;
        self
    }

    /// Like [`witness`](Self::witness), for a store that needs the runtime and the sockets of the
    /// node. If `open` fails, [`start`](Self::start) returns its error.
    #[must_use]
    pub fn witness_with<W: Witness>(
        mut self,
        open: impl FnOnce(Arc<dyn Runtime>, Arc<dyn Net>) -> io::Result<W>,
    ) -> Self {
        match open(Arc::clone(&self.options.runtime), Arc::clone(&self.options.net)) {
            Ok(store) => self.witness(store),
            Err(error) => {
                self.options.witness_error = Some(error);
                self
            }
        }
    }

    /// Sets the name of this server, which appears in logs and in the operator API.
    #[must_use]
    #[doc(alias("LocalID"))]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.options.config.name = name.into();
        self
    }

    /// Applies every command once, also if the leader fails while the command is pending; see
    /// [`Config::exactly_once`].
    #[must_use]
    pub fn exactly_once(mut self) -> Self {
        self.options.config.exactly_once = true;
        self
    }

    /// Sets the time without a leader before an election, and adjusts other intervals to it; see
    /// [`Config::with_election_timeout`].
    #[must_use]
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.options.config = self.options.config.with_election_timeout(timeout);
        self
    }

    /// Returns the configuration.
    #[cfg(feature = "typed")]
    pub(crate) fn config(&self) -> &Config {
        &self.options.config
    }

    /// Describes the `Host` that has opened the stores.
    #[cfg(feature = "typed")]
    pub(crate) fn server_env(mut self, server: crate::driver::ServerEnv) -> Self {
        self.options.stores.server = Some(server);
        self
    }

    /// Sets the version of a typed state.
    #[cfg(feature = "typed")]
    pub(crate) fn state_version(mut self, version: u32) -> Self {
        self.options.state_version = Some(version);
        self.options.config.application_version = version;
        self
    }

    /// Changes other settings of the node.
    ///
    /// ```
    /// # use kontiki::{Builder, JoinPolicy};
    /// # fn configure<H>(builder: Builder<H>, secret: &str) -> Builder<H> {
    /// builder.configure(|config| {
    ///     config.join_policy = JoinPolicy::new().with_secret(secret);
    ///     config.snapshot_after_entries = 100_000;
    /// })
    /// # }
    /// ```
    #[must_use]
    pub fn configure(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.options.config);
        self
    }

    /// Changes the components of the node before it starts. Only the simulator uses it. Not part of
    /// the API.
    #[doc(hidden)]
    #[must_use]
    pub fn wrap_parts(mut self, wrap: impl FnOnce(Parts) -> Parts + Send + 'static) -> Self {
        self.options.wrap = Box::new(wrap);
        self
    }

    /// Lets the start fail with a [`ConfigError`]. Only `ServerOptions` uses it. Not part of the
    /// API.
    #[doc(hidden)]
    #[must_use]
    pub fn invalid_option(mut self, field: &'static str, rule: &'static str) -> Self {
        self.options.invalid_option = Some(ConfigError { field, rule });
        self
    }

    /// Converts the handle that [`start`](Self::start) returns. With it, a library offers this
    /// builder for its own type of handle.
    #[must_use]
    pub fn map<T>(self, convert: impl FnOnce(H) -> T + Send + 'static) -> Builder<T>
    where
        H: 'static,
    {
        let Self { options, into_handle } = self;
        Builder { options, into_handle: Box::new(|raft| convert(into_handle(raft))) }
    }

    /// Sets the configuration of the log files.
    #[must_use]
    pub fn store_config(mut self, config: FileStoreConfig) -> Self {
        self.options.stores.file_config = Some(config);
        self
    }

    /// Opens the data directory, starts to listen, and starts the node.
    ///
    /// Returns as soon as the node responds to other servers, so that servers can be started one
    /// after another. [`Raft::ready`] waits until the cluster serves requests.
    ///
    /// If the data directory is in use, the call waits for up to two seconds, because a node that
    /// was dropped needs a moment to stop. [`Raft::shutdown`] returns when the directory is free.
    ///
    /// If the database of the state machine belongs to another server, the call first asks the
    /// cluster whether it has [removed this server](crate::recovery::join_again).
    ///
    /// # Errors
    ///
    /// See [`StartError`].
    #[doc(alias("NewRaft"))]
    pub async fn start(self) -> Result<H, StartError> {
        self.options.start_boxed().await.map(self.into_handle)
    }
}

impl StartOptions {
    /// Boxes the start. This function is neither generic nor async, so that applications do not
    /// compile the start again.
    fn start_boxed(self) -> BoxFuture<'static, Result<Raft, StartError>> {
        Box::pin(self.start_raft())
    }

    /// Opens the stores and the transport, and starts the node. A single server also forms its
    /// cluster.
    async fn start_raft(mut self) -> Result<Raft, StartError> {
        // Check the settings of the builder first, so that a mistake leaves the stores untouched.
        if let Some(error) = self.invalid_option {
            return Err(error.into());
        }
        let transport =
            self.transport.ok_or(ConfigError { field: "transport", rule: "must be set" })?;
        if let Some(error) = self.witness_error {
            return Err(StartError::Witness(Arc::new(error)));
        }
        if self.is_single {
            check_single(&self.config)?;
        }
        let mut ignored_settings = self.stores.ignored();

        // Examine the data directory. If it has data that was moved aside for a rejoin, the server
        // must look for the cluster of that data instead of forming a new one.
        let mut server_env = self.stores.server_env(&self.runtime).await?;
        server_env.is_single = self.is_single;
        let forms_cluster = self.is_single && server_env.old_cluster.is_none();

        // Open the stores before the transport. If another process uses the same directory and
        // address, the error then names the directory.
        let (log, snapshots) = self.stores.open(&*self.runtime).await?;
        let bound = transport.bind(Arc::clone(&self.runtime), Arc::clone(&self.net)).await?;

        // The transport determines the address of this server, and possibly its name.
        let mut config = self.config;
        ignored_settings.extend(ignored_in(&config, &bound.address, self.state_version));
        config.address = bound.address;
        config.name = server_name(&config, bound.name)?;
        let name = config.name.clone();

        // Start a standalone node. `wrap` is a hook that can replace its parts.
        let parts = Parts {
            config,
            group: GroupId::default(),
            runtime: self.runtime,
            transport: bound.transport,
            log,
            snapshots,
            state_machine: self.state_machine,
        };
        let wrapped_parts = (self.wrap)(parts);
        let raft = Raft::start_with(wrapped_parts, server_env).await?;
        raft.handle.net.get_or_init(|| self.net);

        raft.shared().warn_of_ignored(&ignored_settings);
        if forms_cluster {
            form_cluster(&raft, name).await?;
        }
        Ok(raft)
    }
}

/// Returns an error if a server with this configuration cannot form a cluster alone.
fn check_single(config: &Config) -> Result<(), ConfigError> {
    if !config.cluster.is_empty() {
        return Err(ConfigError { field: "cluster", rule: "must be empty for a single server" });
    }
    if config.role != Role::Voter {
        return Err(ConfigError { field: "role", rule: "must be voter for a single server" });
    }
    Ok(())
}

/// Returns the name in the certificate of this server, or else the configured name, or else the
/// address.
fn server_name(config: &Config, certified_name: Option<String>) -> Result<String, ConfigError> {
    let name = certified_name.unwrap_or_else(|| config.name.clone());
    if !config.name.is_empty() && config.name != name {
        let rule = "must be the name in the certificate of this server";
        return Err(ConfigError { field: "name", rule });
    }

    if name.is_empty() { Ok(config.address.clone()) } else { Ok(name) }
}

/// Returns a warning for each setting that this builder does not use.
fn ignored_in(config: &Config, address: &str, state_version: Option<u32>) -> Vec<String> {
    let mut ignored = Vec::new();
    if !config.address.is_empty() && config.address != address {
        let used = format!("the transport determines the address, {address:?}");
        ignored.push(format!("Config::address is ignored: {used}"));
    }

    let version = config.application_version;
    if state_version.is_some_and(|state| state != version) {
        let used = format!("Config::application_version is {version}");
        ignored.push(format!("State::VERSION is ignored: {used}"));
    }
    ignored
}

/// Forms a cluster of this server, unless it is part of one already.
async fn form_cluster(raft: &Raft, name: String) -> Result<(), BootstrapError> {
    if !raft.node_state().cluster.is_nil() {
        return Ok(());
    }

    let version = raft.shared().with_config(|config| config.announced_version(Version::FIRST));
    let member = Member { version, ..Member::voter(raft.id(), raft.address()).with_name(name) };

    // The token is random, because unknown hosts must not be able to compute the id of the
    // cluster, and because a server with a fixed id needs a new token for each cluster.
    let high = raft.runtime().random();
    let low = raft.runtime().random();
    raft.bootstrap(vec![member], &format!("{high:x}{low:x}")).await?;

    // Raise the version now, so that the first commands have a clock. The leader would do so only
    // at its next tick.
    let _ = raft.change_membership(Change::RaiseVersion).await;
    Ok(())
}
