//! Start, cluster formation, snapshots and shutdown.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::select;

use super::commands::{AtomicBatchLimits, Envelopes, OwnSession};
use super::reads::LastRead;
use super::{Handle, Peers, Raft};
use crate::common::id::{ClusterId, LogId};
use crate::config::settings::Settings;
use crate::config::{Config, ConfigError};
use crate::driver::{self, Call, FeatureCall, ServerEnv};
use crate::error::StopReason;
use crate::format_0;
use crate::membership::{Member, Membership};
use crate::parts::Parts;
use crate::results::database::DatabaseMismatch;
use crate::results::operations::{BootstrapError, JoinError, SnapshotError, StartError};
use crate::results::status::Status;
use crate::runtime::{BoxFuture, LONGEST};
use crate::storage::SnapshotMeta;

impl Raft {
    /// Starts a node from the data in its stores.
    ///
    /// A node with empty stores is uninitialized. It becomes part of a cluster by itself if
    /// [`Config::cluster`] lists the servers, or after a call to [`bootstrap`](Self::bootstrap) or
    /// [`join`](Self::join).
    ///
    /// # Errors
    ///
    /// See [`StartError`].
    pub async fn start(parts: Parts) -> Result<Self, StartError> {
        Self::start_with(parts, ServerEnv::default()).await
    }

    /// Starts a node that shares limits with the others of a [`Host`](crate::Host).
    #[cfg(all(feature = "storage-file", feature = "typed"))]
    pub(crate) async fn start_in_host(
        parts: Parts,
        host: Arc<driver::HostShare>,
    ) -> Result<Self, StartError> {
        let data_dir = host.data_dir.get().cloned();
        let hosting = driver::Hosting::Group(host);
        Self::start_with(parts, ServerEnv { data_dir, hosting, ..ServerEnv::default() }).await
    }

    /// Boxes the start. Each crate that awaits an `async fn` compiles its whole body again, which
    /// here includes the tasks of the driver, and keeps its future on the stack.
    pub(super) fn start_with(
        parts: Parts,
        server: ServerEnv,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_driver(parts, server))
    }

    /// Starts the tasks of the node (the driver), and creates its first handle.
    async fn start_driver(parts: Parts, server: ServerEnv) -> Result<Self, StartError> {
        // Keep what the handle needs, because the driver consumes the parts.
        let config = parts.config.clone();
        let runtime = Arc::clone(&parts.runtime);
        let transport = Arc::downgrade(&parts.transport);
        let is_replica = server.is_group();
        let shared = driver::start::start(parts, server).await.map_err(StartError::with_advice)?;

        let replica_since = is_replica.then(|| runtime.now());
        let handle = Handle {
            shared,
            request_timeout: config.request_timeout,
            tick: config.tick,
            session_limits: config.sessions,
            atomic_batch_limits: AtomicBatchLimits::new(&config),
            last_read: LastRead::new(runtime.now()),
            envelopes: Arc::new(Envelopes::new(replica_since)),
            own_session: config.exactly_once.then(Arc::<OwnSession>::default),
            runtime,
            net: OnceLock::new(),
            transport,
            is_owner: true,
        };
        let raft = Self { handle: Arc::new(handle) };

        // A state machine may have a companion: a component that talks to the other servers.
        raft.start_companion(&config).await?;
        Ok(raft)
    }

    /// Starts the state machine's companion, if any: a component that talks to the other servers.
    async fn start_companion(&self, config: &Config) -> Result<(), StartError> {
        let Some(companion) = &self.shared().companion else { return Ok(()) };
        companion.start(Peers { raft: self.for_task() });

        // A server with imported data must not form a new cluster with other servers. Fail the
        // start if they have no cluster to join, because all of them would wait forever.
        if companion.has_imported_state() && !config.discard_existing_data {
            self.require_cluster(config).await?;
        }
        Ok(())
    }

    /// Stops a server with imported content if the listed servers have no cluster that it can join.
    /// It must not form one with them, so they would all wait forever.
    async fn require_cluster(&self, config: &Config) -> Result<(), StartError> {
        let timeout = SEARCH_TIMEOUTS * config.election_timeout;
        if config.cluster.len() <= 1 {
            return Ok(());
        }
        let search = self.wait_until(timeout, has_found_cluster);
        if search.await.is_ok() {
            return Ok(());
        }

        // If the node has stopped for another reason, it has logged that reason.
        let _ = self.clone().shutdown().await;
        Err(DatabaseMismatch::NotEmpty.into())
    }

    /// Changes the settings of the running node. They take effect at the next tick. `change` may
    /// call the node, except for this method, which would wait for itself.
    ///
    /// ```no_run
    /// # fn example(raft: &kontiki::Raft) -> Result<(), kontiki::ConfigError> {
    /// raft.configure(|settings| settings.max_snapshot_rate = 10_000_000)
    /// # }
    /// ```
    ///
    /// The change applies only to this server, until it restarts. Other fields of [`Config`] take
    /// effect after a restart.
    ///
    /// # Errors
    ///
    /// Returns an error if the result would be invalid. The settings are then unchanged.
    #[doc(alias("ReloadConfig"))]
    pub fn configure(&self, change: impl FnOnce(&mut Settings)) -> Result<(), ConfigError> {
        self.shared().configure(change)
    }

    /// Forms a new cluster of `members`, which must include this server. The stores must be empty.
    ///
    /// Use this instead of [`Builder::cluster`](crate::Builder::cluster) if the first addresses are
    /// not known in advance. Usually, one server forms a cluster of itself, and the others
    /// [`join`](Self::join):
    ///
    /// ```no_run
    /// use kontiki::{JoinError, Member, Raft};
    ///
    /// async fn enter_cluster(raft: &Raft, members: &[String]) -> Result<(), kontiki::Error> {
    ///     if !raft.status().cluster.is_nil() {
    ///         return Ok(()); // This is a restart.
    ///     }
    ///     if members.is_empty() {
    ///         let own = Member::voter(raft.id(), raft.address());
    ///         raft.bootstrap(vec![own], "").await?;
    ///         return Ok(());
    ///     }
    ///     match raft.join(members).await {
    ///         Err(JoinError::CatchingUp) => Ok(()), // The server continues to receive the state.
    ///         result => Ok(result?),
    ///     }
    /// }
    /// ```
    ///
    /// Start exactly one server with an empty `members`, because each such server forms a cluster
    /// of its own. Several servers can also form a cluster together: call `bootstrap` on each of
    /// them, with the same members and the same `token`.
    ///
    /// The token is any text, for example the current date and time. It may be empty if the library
    /// chose the id of this server. It is required with a fixed [`Config::id`].
    ///
    /// A server with a fixed id first contacts the other members, for at most
    /// [`Config::election_timeout`] or [`Config::request_timeout`], whichever is shorter. If one of
    /// them reports that it was a voter before, it has lost its disk, and the call returns
    /// [`BootstrapError::LostData`]. This cannot be noticed while the others are down, or if
    /// `members` contain [versions](Member::version), so an id that the library chooses is safer.
    ///
    /// **Use a new token for every new formation.** Suppose the data of some servers is erased, and
    /// they form a cluster with the old members and the old token. The other servers are then
    /// accepted with their old logs. The replicas diverge, and committed data is lost.
    ///
    /// # Errors
    ///
    /// Returns [`BootstrapError::AlreadyInitialized`] if the stores are not empty. See
    /// [`BootstrapError`] for the other errors.
    ///
    /// The call takes as long as the state machine needs to write its first state. It returns
    /// [`BootstrapError::Unknown`] if a store does not respond for [`Config::request_timeout`].
    pub async fn bootstrap(
        &self,
        members: Vec<Member>,
        token: &str,
    ) -> Result<ClusterId, BootstrapError> {
        self.bootstrap_at(members, token, driver::FIRST_LOG_ID).await
    }

    /// Like [`bootstrap`](Self::bootstrap), for a log that begins at the position `first`.
    pub(crate) async fn bootstrap_at(
        &self,
        members: Vec<Member>,
        token: &str,
        first: LogId,
    ) -> Result<ClusterId, BootstrapError> {
        let token = token.to_owned();
        let call =
            |responder| Call::Feature(FeatureCall::Bootstrap { members, token, first, responder });
        self.call(call, |limit| BootstrapError::Overloaded { limit }).await
    }

    /// Returns whether this server is part of the cluster that [`bootstrap`](Self::bootstrap) forms
    /// with these arguments.
    ///
    /// A service can use it at each start to check its configuration.
    #[must_use]
    pub fn matches_bootstrap(&self, members: Vec<Member>, token: &str) -> bool {
        let cluster = self.node_state().cluster;
        if cluster == driver::cluster_of(&Membership::first(members.clone()), token) {
            return true;
        }

        // Format version 0 derived the id of the cluster from the members alone.
        token.is_empty() && cluster == format_0::cluster_of(members)
    }

    /// Joins the cluster that is reachable at one of `addresses`. This server must be
    /// uninitialized.
    ///
    /// Returns when this server can serve requests: it has received the state of the cluster. The
    /// server is a learner first. The leader makes it a voter when it has caught up, unless
    /// [`Config::role`] is [`Learner`](crate::Role::Learner).
    ///
    /// # Errors
    ///
    /// Returns an error if no cluster accepts this server within [`Config::request_timeout`]. See
    /// [`JoinError`].
    ///
    /// Afterwards, the call takes as long as the state requires. It returns
    /// [`JoinError::CatchingUp`] if the cluster does not respond for this time, or sends only
    /// heartbeats for 30 times as long. Do not join again in this case. If the cluster removes the
    /// server in the meantime, the call fails with [`UsedId`](crate::MembershipError::UsedId).
    ///
    /// A server that has lost its disk is rejected with
    /// [`AddressTaken`](crate::MembershipError::AddressTaken) until it gets its voter slot back,
    /// and [`Status::lost_disks`](crate::Status::lost_disks) says what it waits for. Repeat the
    /// call every second, or list the servers in [`Config::cluster`], which does this itself.
    pub async fn join(
        &self,
        addresses: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<(), JoinError> {
        let addresses = addresses.into_iter().map(Into::into).collect();
        let call = |responder| Call::Feature(FeatureCall::Join { addresses, responder });
        self.call(call, |limit| JoinError::Overloaded { limit }).await
    }

    /// Takes a snapshot that includes all commands that this server has applied. Returns
    /// immediately if there already is one.
    ///
    /// The node takes snapshots itself. Use this method before maintenance, or for a backup. It
    /// takes as long as the state machine needs to write its state. With
    /// [`StateMachine::sync`](crate::StateMachine::sync), the snapshot is only a checkpoint.
    ///
    /// # Errors
    ///
    /// See [`SnapshotError`].
    #[doc(alias("SyncRequestSnapshot", "log compaction", "purge_log"))]
    pub async fn snapshot(&self) -> Result<SnapshotMeta, SnapshotError> {
        if self.shared().applying.is_on_this_thread() {
            let reason = "a snapshot cannot be taken inside `apply`".to_owned();
            return Err(SnapshotError::State { reason });
        }
        self.call(Call::Snapshot, |limit| SnapshotError::Overloaded { limit }).await
    }

    /// Waits until `signal` completes or the node stops, and then shuts it down gracefully:
    ///
    /// 1. New commands fail with [`Stopped`](crate::ProposeError::Stopped), and are not applied.
    ///    Reads continue, and so do the commands that other servers forward.
    /// 2. Pending commands complete, within [`Config::drain_timeout`].
    /// 3. The node [shuts down](Self::shutdown). A leader stays for one heartbeat interval after
    ///    its transfer, so that forwarded commands go to the next leader.
    ///
    /// `signal` is any future. For Ctrl-C and SIGTERM, use `kontiki::shutdown_signal`, which needs
    /// the feature `signal`. Return the error from `main`, so that a supervisor notices it.
    /// With `async {}`, the shutdown begins at once.
    ///
    /// # Errors
    ///
    /// Returns the reason if the node has stopped because of a failure.
    #[doc(alias("drain", "graceful shutdown"))]
    pub async fn run_until(self, signal: impl Future) -> Result<(), StopReason> {
        select(pin!(signal), pin!(self.stopped())).await;

        let drain_deadline = self.runtime().now() + self.drain_timeout();
        self.until(drain_deadline, self.drain()).await;
        self.shutdown().await
    }

    /// Rejects further commands at once. The future completes when none is pending.
    pub(crate) fn drain(&self) -> impl Future<Output = ()> + use<> {
        self.shared().commands.close()
    }

    pub(crate) fn drain_timeout(&self) -> Duration {
        self.shared().with_config(|config| config.drain_timeout.min(LONGEST))
    }

    /// Stops the node. It finishes the current write and releases its stores and its transport.
    /// Returns when another node can use them, also if the node is stopping already.
    /// Unlike [`run_until`](Self::run_until), it does not wait for pending commands, which return
    /// `Stopped` (not applied) or `Unknown` (may still be applied). It takes no snapshot.
    ///
    /// A leader first transfers its leadership to another voter, which takes at most
    /// [`Config::election_timeout`]. Then pending calls return an error. The remaining steps take
    /// at most [`Config::request_timeout`], even if the disk, the state machine or the transport
    /// hangs. Work that takes longer keeps the stores locked until it ends. A leader that has just
    /// been removed first releases its [witness](crate::guide::witness), which takes at most half
    /// as long.
    ///
    /// # Errors
    ///
    /// Returns the reason if the node had stopped before because of a failure.
    pub async fn shutdown(self) -> Result<(), StopReason> {
        // The node may have stopped before, or may be about to stop.
        let _ = self.shared().calls.push_last(Call::Shutdown);
        match self.stopped().await {
            StopReason::Shutdown => Ok(()),
            reason => Err(reason),
        }
    }

    /// Wakes a node that sleeps because it is idle, for example because another server has failed
    /// or returned.
    #[cfg(all(feature = "storage-file", feature = "typed"))]
    pub(crate) fn wake(&self) {
        // A node that has stopped needs no wake-up, and one with a full mailbox is awake.
        let _ = self.shared().calls.push(Call::Wake);
    }

    /// Appends commands if this server leads, and its log ends at the position `last`. Returns the
    /// new end, which is not committed yet.
    #[cfg(all(feature = "storage-file", feature = "typed"))]
    pub(crate) async fn append_after(&self, last: u64, commands: Vec<crate::Bytes>) -> Option<u64> {
        let (responder, end) = driver::Responder::local();
        self.shared().calls.push(Call::AppendAfter { last, commands, responder }).ok()?;
        end.await.ok()
    }

    /// Returns the reason why the node has stopped. Returns [`StopReason::Shutdown`] if the runtime
    /// has dropped its task.
    pub(super) fn stop_reason(&self) -> StopReason {
        self.shared().stop_reason().unwrap_or(StopReason::Shutdown)
    }

    /// Returns the deadline of a request that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        self.runtime().now() + self.handle.request_timeout
    }
}

/// Returns whether a cluster has responded to this server, even if only with a rejection.
fn has_found_cluster(status: &Status) -> bool {
    let is_rejected = matches!(
        status.join_error,
        Some(JoinError::NotApproved | JoinError::Rejected { .. } | JoinError::WrongSecret)
    );
    !status.cluster.is_nil() || !status.lost_disks.is_empty() || is_rejected
}

/// The election timeouts for which a server with imported content looks for its cluster.
const SEARCH_TIMEOUTS: u32 = 5;
