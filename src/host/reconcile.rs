//! Compares the catalog with the replicas of this server, and starts the work that makes both
//! agree.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{join, join_all, try_join_all};
use futures::{StreamExt as _, stream};

use super::catalog::{Catalog, CatalogCommand};
use super::placement;
use super::replica::priority;
use super::shared::{EndGuard, HostState, OpenReplica, Running, SharedHost};
use crate::common::id::{GroupId, NodeId};
use crate::common::tree::CollectTree as _;
use crate::driver::NodeState;
use crate::error::StopReason;
use crate::handle::Raft;
use crate::results::operations::Freshness;
use crate::runtime::LONGEST;
use crate::storage::shared::LogKey;

/// Runs the host until it is stopped.
pub(super) async fn run(guard: EndGuard) {
    let shared = &guard.0;
    let watch = watch_catalog(Arc::clone(shared));
    shared.runtime.spawn(Box::pin(watch));
    shared.runtime.spawn(Box::pin(Arc::clone(shared).confirm_catalog()));
    let mut planned = None;
    while !shared.is_stopping() && !shared.has_failed() {
        let began = shared.runtime.now();
        // Before the catalog, which is at least as new.
        let is_current = shared.is_current.load(Ordering::Acquire);
        let applied = shared.catalog.raft().with_state(|node| node.applied);
        let catalog = shared.catalog.read_stale(Catalog::clone);
        shared.update_servers(&catalog);
        shared.open_replicas(&catalog, is_current);
        shared.delete_replicas(&catalog);
        shared.report_deleted(&catalog);
        shared.update_priorities(&catalog);
        shared.hold_version(is_current);
        shared.settle_groups(&catalog);
        shared.plan(&catalog, applied, &mut planned);
        shared.answer_waiting();
        // With many groups, changes can follow each other faster than they are compared.
        let now = shared.runtime.now();
        let pause = PAUSE_FACTOR * now.saturating_duration_since(began);
        if !pause.is_zero() {
            shared.runtime.timer(now + pause).await;
        }
        shared.work.wait_and_clear().await;
    }
    shared.begin_stop();
    stop(shared).await;
}

/// Wakes the reconciliation after each change of the catalog or of its members.
async fn watch_catalog(shared: Arc<SharedHost>) {
    let node = async {
        let mut watch = shared.catalog.raft().watch();
        while shared.catalog.raft().with_state(|node| node.stop_reason.is_none()) {
            watch.changed_or_applied(u64::MAX).await;
            shared.work.set();
        }
    };
    let state = async {
        let mut seen = 0;
        loop {
            // A restored backup can have an older revision.
            let newer = |catalog: &Catalog| (catalog.revision != seen).then_some(catalog.revision);
            let now = Freshness::AtIndex(0);
            match shared.catalog.wait_until_with(now, LONGEST, newer).await {
                Ok(revision) => seen = revision,
                Err(_) => return,
            }
            shared.work.set();
        }
    };
    join(node, state).await;
}

/// Stops all nodes, and releases the directory.
async fn stop(shared: &Arc<SharedHost>) {
    // Replicas that are being opened or deleted use the stores.
    while shared.replicas().values().any(|replica| replica.state.is_busy()) {
        shared.work.wait_and_clear().await;
    }
    let running: Vec<Raft> = shared
        .replicas()
        .values()
        .filter_map(|replica| Some(replica.running()?.raft.clone()))
        .collect();
    let stopping = stream::iter(running).for_each_concurrent(MAX_STOPPING, |raft| async move {
        // The host reports only its own failure.
        let _ = raft.shutdown().await;
    });
    stopping.await;
    let raft = shared.catalog.raft().clone();
    let _ = raft.clone().shutdown().await;
    let reason = match (raft.stopped().await, shared.stores.failure()) {
        // The node of the catalog has not written anything since the failure.
        (StopReason::Shutdown, Some(failure)) => StopReason::Storage(failure),
        (reason, _) => reason,
    };
    shared.stores.close().await;
    shared.close_link();
    shared.end(reason);
}

impl HostState {
    /// Returns whether a task uses the stores of the replica.
    fn is_busy(&self) -> bool {
        matches!(self, Self::Deleting | Self::Opening)
    }
}

impl OpenReplica {
    pub(super) fn running(&self) -> Option<&Running> {
        match &self.state {
            HostState::Running(running) => Some(running),
            _ => None,
        }
    }
}

impl SharedHost {
    /// Returns whether the host cannot continue, because all groups use what has failed.
    fn has_failed(&self) -> bool {
        let catalog_has = self.catalog.raft().with_state(|node| node.stop_reason.is_some());
        catalog_has || self.stores.failure().is_some()
    }

    /// Waits until the catalog is up to date for the first time. At the start, its state is an
    /// earlier one, which may contain replicas that this server has deleted since.
    async fn confirm_catalog(self: Arc<Self>) {
        while self.catalog.raft().ensure_linearizable().await.is_err() {
            if self.is_stopping() {
                return;
            }
            self.runtime.timer(self.runtime.now() + self.config.election_timeout).await;
        }
        self.set_current();
    }

    /// Opens the replicas that this server should have.
    fn open_replicas(self: &Arc<Self>, catalog: &Catalog, is_current: bool) {
        let (own, now) = (self.id(), self.runtime.now());
        // A deleted replica must not return. It has forgotten its votes, and could even form the
        // group again, without its data.
        let stored = (!is_current).then(|| self.stores.keys());
        let may_open = |id| stored.as_ref().is_none_or(|keys| keys.contains(&LogKey::from(id)));
        let mut replicas = self.replicas();
        let is_opening = |replica: &&OpenReplica| matches!(replica.state, HostState::Opening);
        let mut opening = replicas.values().filter(is_opening).count();
        for (number, group) in &catalog.groups {
            let own = group.members().filter(|replica| replica.server == own);
            for replica in own.filter(|replica| may_open(replica.id)) {
                let attempts = match replicas.get(&replica.id).map(|known| &known.state) {
                    None => 0,
                    Some(HostState::Failed(failure)) if failure.retry_at <= now => failure.attempts,
                    Some(_) => continue,
                };
                if opening >= MAX_OPENING {
                    // The end of one of them wakes this task.
                    return;
                }
                opening += 1;
                let group_id = GroupId(*number);
                let state = HostState::Opening;
                replicas.insert(replica.id, OpenReplica { group: group_id, state });
                let shared = Arc::clone(self);
                let task = shared.run_replica(group_id, Arc::clone(group), *replica, attempts);
                self.runtime.spawn(Box::pin(task));
            }
        }
    }

    /// Deletes the replicas that have left their groups.
    fn delete_replicas(self: &Arc<Self>, catalog: &Catalog) {
        let own = self.id();
        for replica in catalog.discarded.iter().filter(|replica| replica.server == own) {
            let mut replicas = self.replicas();
            let state = replicas.get(&replica.id).map(|known| &known.state);
            if state.is_some_and(|state| state.is_busy() || matches!(state, HostState::Deleted)) {
                continue;
            }
            let is_deleting =
                |one: &&OpenReplica| matches!(one.state, HostState::Deleted | HostState::Deleting);
            let deleting = replicas.values().filter(is_deleting);
            if deleting.count() >= MAX_OPENING {
                return;
            }
            // A replica that was never opened here may still have data of an earlier start.
            let deleting = OpenReplica { group: GroupId::default(), state: HostState::Deleting };
            let before = replicas.insert(replica.id, deleting);
            drop(replicas);
            let raft = before.and_then(|before| Some(before.running()?.raft.clone()));
            self.runtime.spawn(Box::pin(Arc::clone(self).delete(replica.id, raft)));
        }
    }

    /// Reports deleted replicas to the catalog, all of them with one command. This server remembers
    /// them until the catalog has removed them. Otherwise, it would delete them again.
    fn report_deleted(self: &Arc<Self>, catalog: &Catalog) {
        let discarded: BTreeSet<NodeId> =
            catalog.discarded.iter().map(|replica| replica.id).collect_tree();
        let mut deleted = Vec::new();
        self.replicas().retain(|id, replica| {
            let is_deleted = matches!(replica.state, HostState::Deleted);
            let is_known = discarded.contains(id);
            deleted.extend((is_deleted && is_known).then_some(*id));
            !is_deleted || is_known
        });
        if deleted.is_empty() || self.is_reporting.swap(true, Ordering::AcqRel) {
            return;
        }
        let shared = Arc::clone(self);
        self.runtime.spawn(Box::pin(async move {
            let reported =
                shared.catalog.propose(&CatalogCommand::Deleted { replicas: deleted }).await;
            shared.is_reporting.store(false, Ordering::Release);
            shared.work_after(if reported.is_ok() { Duration::ZERO } else { REPORT_PAUSE });
        }));
    }

    /// Lets the preferred replica of each group lead.
    fn update_priorities(&self, catalog: &Catalog) {
        let mut changed = Vec::new();
        for (id, replica) in &mut *self.replicas() {
            let HostState::Running(running) = &mut replica.state else { continue };
            let Some(group) = catalog.groups.get(&replica.group.0) else { continue };
            let wanted = priority(group, *id);
            if running.priority != wanted {
                running.priority = wanted;
                changed.push((running.raft.clone(), wanted));
            }
        }
        for (raft, priority) in changed {
            let change = |settings: &mut crate::Settings| settings.priority = priority;
            raft.configure(change).expect("every priority is valid");
        }
    }

    /// Holds the versions of all groups while that of the cluster is held, or while this server
    /// does not know whether it is. Also while a server has an older release of kontiki: it must be
    /// able to receive every group, and the others to return to its release.
    fn hold_version(&self, is_current: bool) {
        let is_older = |server: &crate::Member| {
            !server.version.is_unknown()
                && server.version.kontiki < self.config.version().without_witness().kontiki
        };
        let is_held = |node: &NodeState| {
            node.membership.is_version_held() || node.membership.members().any(is_older)
        };
        let is_held = !is_current || self.catalog.raft().with_state(is_held);
        if self.limits.hold_version(is_held) && !is_held {
            self.wake_groups();
        }
    }

    /// Changes the members of the groups that this server leads, if the catalog requires others.
    fn settle_groups(self: &Arc<Self>, catalog: &Catalog) {
        for replica in self.replicas().values() {
            let (number, Some(running)) = (replica.group, replica.running()) else { continue };
            if let Some(group) = catalog.groups.get(&number.0) {
                self.begin_settling(number, group, &running.raft);
            }
        }
    }

    /// Lets the leader of the catalog replace the replicas of removed servers, and spread the
    /// leaders of the groups. `planned` is the state for which nothing remains to be done.
    /// `catalog` contains all commands up to the position `applied`.
    fn plan(self: &Arc<Self>, catalog: &Catalog, applied: u64, planned: &mut Option<Planned>) {
        let (can_serve, members) =
            self.catalog.raft().with_state(|node| (node.can_serve, node.membership.index()));
        let servers = self.member_ids();
        let failed = self.failed_servers(&servers);
        let now = Planned { revision: catalog.revision, members, failed };
        let is_planned = planned.as_ref() == Some(&now);
        if !can_serve || is_planned || self.is_executing.load(Ordering::Acquire) {
            return;
        }
        let new_id = &mut || self.new_id();
        let commands = placement::plan(catalog, &servers, &now.failed, MAX_PLANNED, new_id);
        if commands.is_empty() {
            *planned = Some(now);
            self.outdated_plans.store(0, Ordering::Relaxed);
            return;
        }
        self.is_executing.store(true, Ordering::Release);
        // A catalog that changes without a pause may delay leader balancing, but not repairs.
        let is_overdue = self.outdated_plans.load(Ordering::Relaxed) >= MAX_OUTDATED_PLANS
            && commands.iter().any(|command| !catalog.only_changes_leader(command));
        let after = (!is_overdue).then_some(applied);
        self.runtime.spawn(Box::pin(Arc::clone(self).execute(commands, after)));
    }

    /// Executes a plan, unless the log continues `after` the position for which it was made. The
    /// next plan contains what has failed.
    async fn execute(self: Arc<Self>, commands: Vec<CatalogCommand>, after: Option<u64>) {
        let pause = match after {
            Some(last) if self.append_after(last, &commands).await.is_some() => {
                self.outdated_plans.store(0, Ordering::Relaxed);
                None
            }
            Some(_) => {
                self.outdated_plans.fetch_add(1, Ordering::Relaxed);
                Some(self.config.heartbeat_interval)
            }
            None => {
                let proposed = join_all(commands.iter().map(|one| self.catalog.propose(one))).await;
                proposed.iter().any(Result::is_err).then_some(self.config.election_timeout)
            }
        };
        if let Some(pause) = pause {
            self.runtime.timer(self.runtime.now() + pause).await;
        }
        self.is_executing.store(false, Ordering::Release);
        self.work.set();
    }

    /// Appends commands directly after the position `last`, or not at all. A planned command names
    /// all replicas of its group, so it would undo a `Host::place` that came in between.
    async fn append_after(&self, last: u64, commands: &[CatalogCommand]) -> Option<()> {
        let encoded = try_join_all(commands.iter().map(|one| self.catalog.encode(one))).await;
        let end = self.catalog.raft().append_after(last, encoded.ok()?).await?;
        self.catalog.raft().ensure_fresh(Freshness::AtIndex(end)).await.ok().map(drop)
    }

    /// Returns the servers that can have replicas.
    pub(super) fn member_ids(&self) -> Vec<NodeId> {
        let members = |node: &NodeState| {
            let target = node.membership.target();
            target.members().map(|member| member.id).collect()
        };
        self.catalog.raft().with_state(members)
    }

    /// Returns those servers that have sent nothing recently.
    pub(super) fn failed_servers(&self, servers: &[NodeId]) -> Vec<NodeId> {
        let has_failed = |server: &&NodeId| !self.limits.is_alive(&server.to_string());
        servers.iter().filter(has_failed).copied().collect()
    }

    /// Returns the id of a new replica.
    pub(super) fn new_id(&self) -> NodeId {
        NodeId::from_random(self.runtime.random() | 1 << 63, self.runtime.random())
    }
}

/// The state that a plan depends on.
#[derive(Debug, PartialEq)]
struct Planned {
    revision: u64,
    /// The position of the last change of the servers.
    members: u64,
    failed: Vec<NodeId>,
}

/// The pause after a comparison, as a multiple of its duration. The comparisons therefore use at
/// most a fifth of a core.
const PAUSE_FACTOR: u32 = 4;
const REPORT_PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of replicas that are opened or deleted at the same time.
const MAX_OPENING: usize = 64;
/// The maximum number of nodes that are stopped at the same time.
const MAX_STOPPING: usize = 64;
/// The maximum number of changes that follow from one plan.
const MAX_PLANNED: usize = 16;
/// The number of consecutive outdated plans after which repairs are proposed unconditionally.
const MAX_OUTDATED_PLANS: u64 = 50;
