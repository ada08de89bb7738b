//! The state that the tasks of a host share.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures::future::{self, FutureExt as _};

use super::catalog::{Catalog, GroupPlan};
use super::kind::Kind;
use super::link::HostLink;
use super::stores::Stores;
use super::waiting::Waiting;
use crate::common::flag::Flag;
use crate::common::id::{GroupId, LogId, NodeId};
use crate::common::lock::lock;
use crate::common::oneshot;
use crate::common::tree::CollectTree as _;
use crate::config::Config;
use crate::driver::HostShare;
use crate::error::StopReason;
use crate::handle::Raft;
use crate::membership::Member;
use crate::results::group::GroupError;
use crate::runtime::{LONGEST, Runtime};
use crate::typed::Node;

pub(super) struct SharedHost {
    pub(super) runtime: Arc<dyn Runtime>,
    /// The cluster of the servers, whose state is the catalog.
    pub(super) catalog: Node<Catalog>,
    pub(super) kinds: BTreeMap<String, Kind>,
    /// The settings of the host, from which those of the groups follow.
    pub(super) config: Config,
    pub(super) stores: Stores,
    /// `None` after the host has stopped. It owns the transport.
    link: Mutex<Option<Arc<HostLink>>>,
    pub(super) limits: Arc<HostShare>,
    /// Whether the catalog was up to date since the start.
    pub(super) is_current: AtomicBool,
    /// Whether this server checks groups for the `may-stop` of another one.
    pub(super) is_checking: AtomicBool,
    /// Whether a probe has found all replicas open.
    #[cfg(feature = "operator")]
    pub(super) was_open: AtomicBool,
    /// Wakes the task that compares the catalog with the replicas.
    pub(super) work: Flag,
    /// The replicas of this server, by their id.
    replicas: Mutex<BTreeMap<NodeId, OpenReplica>>,
    /// The replicas on this server that are changing the members of their groups.
    pub(super) settling: Mutex<BTreeSet<NodeId>>,
    /// The replicas on this server that are discarded, although the local catalog still has them.
    pub(super) discarded_early: Mutex<BTreeSet<NodeId>>,
    /// The servers of groups that this server is creating, by the number of the call.
    pub(super) creating: Mutex<BTreeMap<u64, Vec<NodeId>>>,
    /// For each group that a restore is creating, its founder and the first position of its log.
    pub(super) first_positions: Mutex<BTreeMap<GroupId, (NodeId, LogId)>>,
    pub(super) creations: AtomicU64,
    /// The last known entries of all servers that are members, or have replicas.
    servers: Mutex<BTreeMap<NodeId, Member>>,
    is_stopping: AtomicBool,
    /// Reports why the host has stopped. `None` afterwards.
    end: Mutex<Option<oneshot::Sender<StopReason>>>,
    ended: future::Shared<oneshot::Receiver<StopReason>>,
    pub(super) on_deleted: OnDeleted,
    pub(super) waiting: Waiting,
    /// Whether this server is executing a plan.
    pub(super) is_executing_plan: AtomicBool,
    /// The number of consecutive plans that were dropped, because the catalog had changed.
    pub(super) outdated_plans: AtomicU64,
    /// Whether this server is reporting deleted replicas to the catalog.
    pub(super) is_reporting: AtomicBool,
    /// Whether this server is replacing the catalog, to cancel a move.
    pub(super) is_replacing_catalog: AtomicBool,
}

/// Deletes the data that the state machine of a replica has stored itself.
pub(super) type OnDeleted = Arc<dyn Fn(NodeId) + Send + Sync>;

/// The components of a host, which the builder creates.
pub(super) struct HostParts {
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) catalog: Node<Catalog>,
    pub(super) kinds: BTreeMap<String, Kind>,
    pub(super) config: Config,
    pub(super) stores: Stores,
    pub(super) link: Arc<HostLink>,
    pub(super) limits: Arc<HostShare>,
    pub(super) on_deleted: OnDeleted,
}

/// A replica of this server.
#[derive(Debug)]
pub(super) struct OpenReplica {
    pub(super) group: GroupId,
    pub(super) state: HostState,
}

#[derive(Debug)]
pub(super) enum HostState {
    /// The data was deleted, but the catalog does not know it yet.
    Deleted,
    /// The data is being deleted.
    Deleting,
    Failed(Failure),
    Opening,
    Running(Running),
}

/// A node that could not be opened, or that has stopped.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) reason: String,
    /// The number of attempts to open it.
    pub(super) attempts: u32,
    /// The time of the next attempt.
    pub(super) retry_at: Instant,
}

/// A replica whose node runs.
#[derive(Clone, Debug)]
pub(super) struct Running {
    pub(super) raft: Raft,
    /// A [`typed::Shared`](crate::typed::Shared) if the state is typed.
    pub(super) state: Arc<dyn Any + Send + Sync>,
    pub(super) priority: i32,
}

impl SharedHost {
    pub(super) fn new(parts: HostParts) -> Self {
        let HostParts { runtime, catalog, kinds, config, stores, link, limits, on_deleted } = parts;
        let (end, ended) = oneshot::channel();
        Self {
            runtime,
            catalog,
            kinds,
            config,
            stores,
            link: Mutex::new(Some(link)),
            limits,
            is_current: AtomicBool::new(false),
            is_checking: AtomicBool::new(false),
            #[cfg(feature = "operator")]
            was_open: AtomicBool::new(false),
            work: Flag::default(),
            replicas: Mutex::default(),
            settling: Mutex::default(),
            discarded_early: Mutex::default(),
            creating: Mutex::default(),
            first_positions: Mutex::default(),
            creations: AtomicU64::new(0),
            servers: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            end: Mutex::new(Some(end)),
            ended: ended.shared(),
            on_deleted,
            waiting: Waiting::default(),
            is_executing_plan: AtomicBool::new(false),
            outdated_plans: AtomicU64::new(0),
            is_reporting: AtomicBool::new(false),
            is_replacing_catalog: AtomicBool::new(false),
        }
    }

    /// Returns the id of this server.
    pub(super) fn id(&self) -> NodeId {
        self.catalog.raft().id()
    }

    pub(super) fn replicas(&self) -> MutexGuard<'_, BTreeMap<NodeId, OpenReplica>> {
        lock(&self.replicas)
    }

    /// Returns a group of the catalog, as far as this server knows it.
    pub(super) fn find(&self, group: GroupId) -> Option<Arc<GroupPlan>> {
        self.catalog.read_stale(|catalog| catalog.groups.get(&group.0).cloned())
    }

    /// Returns this server's running replica of a group, or the reason why there is none.
    pub(super) fn running(&self, group: GroupId) -> Result<Running, GroupError> {
        // After a start, the local list of groups is outdated until `is_current` is set. Read the
        // flag first, so that `true` also holds for the lookup below.
        let is_current = self.is_current.load(Ordering::Acquire);
        let Some(plan) = self.find(group) else {
            if is_current {
                return Err(GroupError::NotFound { group });
            }
            let reason = "the server has not read the current list of groups yet".to_owned();
            return Err(GroupError::NotOpen { group, reason });
        };

        let Some(local) = plan.member_on(self.id()) else {
            let servers = plan.members().map(|replica| self.server(replica.server)).collect();
            return Err(GroupError::Elsewhere { group, servers });
        };

        let reason = match self.replicas().get(&local.id).map(|replica| &replica.state) {
            Some(HostState::Running(running)) => return Ok(running.clone()),
            Some(HostState::Failed(failure)) => failure.reason.clone(),
            Some(HostState::Deleted | HostState::Deleting) => {
                "its data is being deleted".to_owned()
            }
            Some(HostState::Opening) | None => "it is being opened".to_owned(),
        };
        Err(GroupError::NotOpen { group, reason })
    }

    /// Records that the catalog has been up to date.
    pub(super) fn set_current(&self) {
        let was_current = self.is_current.swap(true, Ordering::AcqRel);
        if !was_current {
            self.work.set();
        }
    }

    /// Updates the addresses of the servers. Removed servers keep theirs until their replicas have
    /// moved.
    pub(super) fn update_servers(&self, catalog: &Catalog) {
        let membership = self.catalog.raft().node_state().membership;
        let mut servers = lock(&self.servers);

        let groups = catalog.groups.values();
        let used: BTreeSet<NodeId> =
            groups.flat_map(|group| group.members().map(|replica| replica.server)).collect_tree();
        servers.retain(|id, _| used.contains(id));
        servers.extend(membership.all_members().map(|member| (member.id, member.clone())));

        if let Some(link) = self.link() {
            link.set_servers(servers.values());
        }
    }

    /// Returns the entry of a server. After a restart, the address of a removed one is unknown.
    pub(super) fn server(&self, id: NodeId) -> Member {
        lock(&self.servers).get(&id).cloned().unwrap_or_else(|| Member::voter(id, id.to_string()))
    }

    /// Returns the nodes of all running replicas.
    pub(super) fn running_nodes(&self) -> Vec<Raft> {
        let replicas = self.replicas();
        let running = replicas.values().filter_map(OpenReplica::running);
        running.map(|running| running.raft.clone()).collect()
    }

    /// Wakes all sleeping nodes, because another server has failed or returned, for example.
    pub(super) fn wake_groups(&self) {
        for raft in self.running_nodes() {
            raft.wake();
        }
    }

    /// Wakes the task that compares the catalog with the replicas after a pause.
    pub(super) fn work_after(self: &Arc<Self>, pause: Duration) {
        let timer = self.runtime.timer(self.runtime.now() + pause);
        let shared = Arc::downgrade(self);
        let ended = self.ended.clone();

        self.runtime.spawn(Box::pin(async move {
            // The pause may last for minutes, and no task stays after the host has stopped.
            future::select(timer, ended).await;
            if let Some(shared) = shared.upgrade() {
                shared.work.set();
            }
        }));
    }

    pub(super) fn link(&self) -> Option<Arc<HostLink>> {
        lock(&self.link).clone()
    }

    /// Closes the transport, when all nodes have stopped.
    pub(super) async fn close_link(&self) {
        let Some(link) = lock(&self.link).take() else { return };
        let closed = link.closed();
        drop(link);

        let deadline = self.runtime.now() + self.config.request_timeout.min(LONGEST);
        future::select(closed, self.runtime.timer(deadline)).await;
    }

    pub(super) fn begin_stop(&self) {
        self.is_stopping.store(true, Ordering::Release);
        self.work.set();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    /// Reports that the host has stopped and has released its directory and its transport. Only the
    /// first reason counts.
    pub(super) fn end(&self, reason: StopReason) {
        let end = lock(&self.end).take();
        if let Some(end) = end {
            end.send(reason);
        }
        self.drop_waiting();
    }

    /// Waits until the host has stopped.
    pub(super) async fn stopped(&self) -> StopReason {
        self.ended.clone().await.unwrap_or(StopReason::Shutdown)
    }
}

/// Belongs to the task that runs a host. Answers the waiting callers if the runtime drops this
/// task.
pub(super) struct EndGuard(pub(super) Arc<SharedHost>);

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.0.end(StopReason::Shutdown);
    }
}
