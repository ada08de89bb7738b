//! Many Raft groups in one process.
//!
//! One group is enough for almost every service; the [guide](crate::guide::groups) explains when
//! several are useful. A [`Host`] runs them on the same connections, log files and limits. Idle
//! groups sleep: they stop their heartbeats, and cost almost nothing.
//!
//! The servers form one ordinary cluster, [`Host::raft`]. Its state is the catalog: which groups
//! exist, and which servers have a replica of each. Every server compares the catalog with its own
//! replicas and opens or deletes some of them, until both agree. Creations, moves and removals
//! therefore continue after a restart.

// `placement` selects the servers and the preferred leader of each group. `reconcile.rs` makes the
// local replicas match `catalog.rs`, and `settle.rs` the members of each group. `link` carries the
// messages of all groups inside those of the catalog.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select;

#[cfg(feature = "backup")]
mod backup;
mod builder;
mod cancel_move;
mod catalog;
mod full_disks;
#[cfg(feature = "metrics")]
mod gauges;
mod kind;
mod link;
mod lost_disks;
mod may_stop;
mod operations;
mod placement;
mod reconcile;
mod replica;
#[cfg(feature = "backup")]
mod restore;
mod settle;
mod shared;
mod status;
mod stopped;
mod stores;
#[cfg(test)]
#[cfg(feature = "runtime-sim")]
mod tests;
mod waiting;

#[cfg(feature = "backup")]
pub use self::backup::GroupResults;
pub use self::builder::HostBuilder;
pub use self::kind::Kind;
use self::shared::SharedHost;
pub use self::status::{GroupStatus, ReplicaState};
pub use self::stopped::{StoppedGroup, StoppedHost};
use crate::common::id::GroupId;
use crate::error::StopReason;
use crate::handle::Raft;
pub use crate::results::group::GroupError;
use crate::results::operations::JoinError;
use crate::results::status::{Health, WaitError};
use crate::runtime::{LONGEST, Net, Runtime};
use crate::typed::{Node, State};

/// Many Raft groups in one process. Clones refer to the same `Host`.
///
/// The `Host` stops after [`shutdown`](Self::shutdown), or when the last handle is dropped.
///
/// # Examples
///
/// ```no_run
/// # async fn example<S: kontiki::State + Default>() -> Result<(), kontiki::Error> {
/// use std::time::Duration;
///
/// use kontiki::host::{Host, Kind};
/// use kontiki::{GroupId, runtime::Smol};
/// use kontiki_transport_tcp::Tcp;
///
/// let host = Host::builder(Smol::new())
///     .data_dir("data")
///     .transport(Tcp::listen("10.0.0.1:4647").secret(kontiki::read_text("secret")?))
///     .cluster(["10.0.0.1:4647", "10.0.0.2:4647", "10.0.0.3:4647"])
///     .exactly_once()
///     .kind(Kind::new("shard", |_group| S::default()))
///     .start()
///     .await?;
/// host.ready(Duration::from_secs(60)).await?;
/// host.create(GroupId(7), "shard").await?;
/// let shard = host.node::<S>(GroupId(7))?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[doc(alias("NodeHost", "multi-raft", "shard"))]
pub struct Host {
    handle: Arc<HostHandle>,
}

/// Stops the `Host` when the last handle is dropped.
struct HostHandle {
    shared: Arc<SharedHost>,
}

impl Drop for HostHandle {
    fn drop(&mut self) {
        self.shared.begin_stop();
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").field("raft", self.raft()).finish_non_exhaustive()
    }
}

impl Host {
    /// Returns a builder for a `Host`.
    pub fn builder(runtime: impl Runtime + Net) -> HostBuilder {
        HostBuilder::new(runtime)
    }

    /// Returns the handle of the cluster that all servers form. Use it to list the servers, to
    /// remove one, and for the status and the events of this cluster.
    ///
    /// Never back up or restore this handle: it contains only the list of groups. Use
    /// `Host::backup`, and `OperatorApi::for_host`.
    ///
    /// The replicas of a removed server move to other servers. Let it run until all groups are
    /// [settled](GroupStatus::is_settled). Before you remove it, move groups that have their only
    /// replica there with [`place`](Self::place).
    #[must_use]
    pub fn raft(&self) -> &Raft {
        self.shared().catalog.raft()
    }

    /// Waits until this server is a member of the cluster, the cluster can create groups, and this
    /// server has opened its replicas. [`groups`](Self::groups) shows those that cannot be opened.
    ///
    /// # Errors
    ///
    /// See [`Raft::ready`].
    pub async fn ready(&self, timeout: Duration) -> Result<(), WaitError> {
        let deadline = self.shared().runtime.now() + timeout.min(LONGEST);
        self.raft().wait_until_serving(deadline).await?;

        let is_open = self.shared().all_opened(deadline).await;
        if !is_open {
            return Err(WaitError { health: Health::Joining(Some(JoinError::CatchingUp)) });
        }

        // This wait comes last, because it may use up the time, which is no error.
        self.raft().wait_for_first_activation(deadline).await
    }

    /// Returns the handle of a group with a typed state.
    ///
    /// Call this for each request. After the replica of this server has moved, an earlier handle
    /// returns errors because its node has stopped.
    ///
    /// # Errors
    ///
    /// Returns [`GroupError::Elsewhere`] if this server has no replica of the group, with the
    /// servers that have one, and [`GroupError::WrongState`] if its state has another type. See
    /// [`GroupError`] for the other errors.
    pub fn node<S: State>(&self, group: GroupId) -> Result<Node<S>, GroupError> {
        let running = self.shared().running(group)?;
        let state = running.state.downcast_ref::<crate::typed::Shared<S>>();
        let state = state.ok_or(GroupError::WrongState { group })?.clone();
        Ok(Node::new(running.raft, state))
    }

    /// Returns the handle of a group, for everything that does not depend on the type of its state.
    ///
    /// In its membership, the address of a member is the id of the server in the cluster of
    /// [`Host::raft`]. Do not change its members. Use [`Host::place`].
    ///
    /// # Errors
    ///
    /// The same as those of [`node`](Self::node).
    pub fn group(&self, group: GroupId) -> Result<Raft, GroupError> {
        Ok(self.shared().running(group)?.raft)
    }

    /// Returns all groups of the cluster, as far as this server knows them, sorted by their number.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupStatus> {
        self.shared().statuses()
    }

    /// Waits until the `Host` has stopped, and returns the reason. It stops by itself when its disk
    /// or the cluster of the servers fails.
    pub async fn stopped(&self) -> StopReason {
        self.shared().stopped().await
    }

    /// Waits until `signal` completes or the `Host` stops, and then [shuts it
    /// down](Self::shutdown). Pending commands of its groups complete first; see
    /// [`Raft::run_until`].
    ///
    /// # Errors
    ///
    /// Returns the reason if the `Host` has stopped because of a failure.
    pub async fn run_until(self, signal: impl Future) -> Result<(), StopReason> {
        select(pin!(signal), pin!(self.stopped())).await;

        let raft = self.raft();
        let deadline = raft.runtime().now() + raft.drain_timeout();
        raft.until(deadline, self.drain()).await;
        self.shutdown().await
    }

    /// Rejects further commands in all groups, and waits until none is pending.
    pub(crate) async fn drain(&self) {
        let drains: Vec<_> = self.shared().running_nodes().iter().map(Raft::drain).collect();
        for drained in drains {
            drained.await;
        }
        self.raft().drain().await;
    }

    /// Stops all groups and then the `Host`. Groups that this server leads get another leader
    /// first.
    ///
    /// # Errors
    ///
    /// Returns the reason if the `Host` had stopped before because of a failure.
    pub async fn shutdown(self) -> Result<(), StopReason> {
        let shared = Arc::clone(self.shared());
        shared.begin_stop();
        match shared.stopped().await {
            StopReason::Shutdown => Ok(()),
            reason => Err(reason),
        }
    }

    /// Returns whether this server has tried to open all of its replicas since its start.
    #[cfg(feature = "operator")]
    pub(crate) fn has_opened(&self) -> bool {
        self.shared().has_opened()
    }

    fn shared(&self) -> &Arc<SharedHost> {
        &self.handle.shared
    }
}
