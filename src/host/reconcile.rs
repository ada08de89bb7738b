//! Compares the catalog with the replicas of this server, and starts the work that makes both
//! agree.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{join, join_all, try_join_all};
use futures::{StreamExt as _, stream};

use super::catalog::{Catalog, CatalogCommand, GroupPlan};
use super::placement;
use super::replica::{NO_SPACE, priority};
use super::shared::{EndGuard, HostState, OpenReplica, Running, SharedHost};
use crate::common::id::{GroupId, NodeId};
use crate::common::tree::CollectTree as _;
use crate::common::version::Version;
use crate::driver::NodeState;
use crate::error::StopReason;
use crate::results::operations::{Freshness, ReadError};
use crate::runtime::LONGEST;
use crate::storage::shared::LogKey;

/// Runs the host until it is stopped.
pub(super) async fn run(guard: EndGuard) {
    let shared = &guard.0;
    let watch = watch_catalog(Arc::clone(shared));
    shared.runtime.spawn(Box::pin(watch));
    shared.runtime.spawn(Box::pin(Arc::clone(shared).confirm_catalog()));

    let mut idle_inputs = None;
    while !shared.is_stopping() && !shared.has_failed() {
        let began = shared.runtime.now();
        shared.reconcile(&mut idle_inputs);

        // Limit the CPU time: with many groups, changes can arrive faster than they are compared.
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

/// Wakes the task that adjusts this server's replicas to the catalog (the replicated list of
/// groups), whenever the content of the catalog or the status of its Raft node changes.
async fn watch_catalog(shared: Arc<SharedHost>) {
    let watch_node = async {
        let mut watch = shared.catalog.raft().watch();
        while shared.catalog.raft().with_state(|node| node.stop_reason.is_none()) {
            // This index is never applied, so only a change of the status ends the wait.
            watch.changed_or_applied(u64::MAX).await;
            shared.work.set();
        }
    };

    let watch_revision = async {
        let mut seen = 0;
        loop {
            // A lower revision is a change too, because a backup may have been restored.
            let changed =
                |catalog: &Catalog| (catalog.revision != seen).then_some(catalog.revision);
            let local_state = Freshness::AtIndex(0);
            match shared.catalog.wait_until_with(local_state, LONGEST, changed).await {
                Ok(revision) => seen = revision,
                // The catalog of this server heals.
                Err(ReadError::Diverged) if !shared.is_stopping() && !shared.has_failed() => {
                    let runtime = &shared.runtime;
                    runtime.timer(runtime.now() + shared.config.election_timeout).await;
                }
                Err(_) => return,
            }
            shared.work.set();
        }
    };

    join(watch_node, watch_revision).await;
}

/// Shuts down a multi-group server: first its groups, then the Raft node that replicates the list
/// of groups (the catalog), and finally the stores and the transport that they share.
async fn stop(shared: &Arc<SharedHost>) {
    // Stop the groups first. Their messages travel through the transport of the catalog.
    stop_groups(shared).await;

    // Stop the catalog, whose stop reason becomes the reason of the host.
    let raft = shared.catalog.raft().clone();
    let _ = raft.clone().shutdown().await;
    let reason = match (raft.stopped().await, shared.stores.failure()) {
        // The shared log has failed, but the catalog has not noticed: it has written nothing since.
        (StopReason::Shutdown, Some(failure)) => StopReason::Storage(failure),
        (reason, _) => reason,
    };

    shared.stores.close().await;
    shared.close_link().await;
    shared.end(reason);
}

/// Shuts down this server's replicas of all groups.
async fn stop_groups(shared: &SharedHost) {
    // Wait for the replicas that are being opened or deleted, because they use the stores.
    while shared.replicas().values().any(|replica| replica.state.is_busy()) {
        shared.work.wait_and_clear().await;
    }

    let running = shared.running_nodes();
    let stopping = stream::iter(running).for_each_concurrent(MAX_STOPPING, |raft| async move {
        // The host reports only its own failure.
        let _ = raft.shutdown().await;
    });
    stopping.await;
}

impl HostState {
    pub(super) fn is_opening(&self) -> bool {
        matches!(self, Self::Opening)
    }

    /// Returns whether the deletion of the replica has begun or ended.
    fn is_in_deletion(&self) -> bool {
        matches!(self, Self::Deleted | Self::Deleting)
    }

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
    /// Compares the catalog with the replicas once, and starts the work that is due.
    fn reconcile(self: &Arc<Self>, idle_inputs: &mut Option<PlanInputs>) {
        // An outvoted catalog could have this server delete a replica that is needed.
        if self.catalog.raft().check_fence().is_err() {
            return;
        }

        // Read the catalog last, so that it is at least as new as the other two values say.
        let is_current = self.is_current.load(Ordering::Acquire);
        let applied = self.catalog.raft().with_state(|node| node.applied);
        let mut catalog = self.catalog.read_stale(Catalog::clone);
        self.apply_early_discards(&mut catalog);

        // Every server adjusts its own replicas.
        self.update_servers(&catalog);
        self.open_replicas(&catalog, is_current);
        self.delete_replicas(&catalog);
        self.report_deleted(&catalog);
        self.update_priorities(&catalog);
        self.hold_version(is_current);

        // The leaders of groups change their members, and the leader of the catalog plans moves.
        self.settle_groups(&catalog);
        self.plan(&catalog, applied, idle_inputs);

        self.answer_waiting();
    }

    /// Returns whether the host cannot continue, because the catalog or the shared log has failed.
    fn has_failed(&self) -> bool {
        let has_catalog_stopped = self.catalog.raft().with_state(|node| node.stop_reason.is_some());
        has_catalog_stopped || self.stores.failure().is_some()
    }

    /// Waits until the catalog is up to date for the first time. At the start, its state is an
    /// earlier one, which may contain replicas that this server has deleted since.
    async fn confirm_catalog(self: Arc<Self>) {
        while self.catalog.raft().read_barrier().await.is_err() {
            if self.is_stopping() {
                return;
            }
            self.runtime.timer(self.runtime.now() + self.config.election_timeout).await;
        }
        self.set_current();
    }

    /// Begins to open the replicas that `catalog`, the replicated list of Raft groups, assigns to
    /// this server, unless they are open. `is_current` says whether the local copy of the catalog
    /// has caught up since this server started.
    fn open_replicas(self: &Arc<Self>, catalog: &Catalog, is_current: bool) {
        let this_server = self.id();
        let has_space = !self.is_disk_full();
        let now = self.runtime.now();
        let may_open = self.safe_to_open(is_current);

        let mut replicas = self.replicas();
        let mut opening = replicas.values().filter(|replica| replica.state.is_opening()).count();
        for (number, plan) in &catalog.groups {
            let Some(replica) = plan.member_on(this_server) else { continue };
            // A stale catalog may list a deleted replica, which has forgotten its votes.
            if !may_open(replica.id) {
                continue;
            }

            // Open a new replica at once, and a failed one when its backoff has ended. Skip
            // replicas in any other state.
            let failed_attempts = match replicas.get(&replica.id).map(|known| &known.state) {
                None => 0,
                Some(HostState::Failed(failure)) if has_space && failure.reason == NO_SPACE => 0,
                Some(HostState::Failed(failure)) if failure.retry_at <= now => failure.attempts,
                Some(_) => continue,
            };
            if opening >= MAX_OPENING_OR_DELETING {
                // This function runs again when one of these replicas has opened or failed.
                return;
            }

            opening += 1;
            let group = GroupId(*number);
            replicas.insert(replica.id, OpenReplica { group, state: HostState::Opening });
            let task =
                Arc::clone(self).run_replica(group, Arc::clone(plan), *replica, failed_attempts);
            self.runtime.spawn(Box::pin(task));
        }
    }

    /// Returns a predicate for the replicas that this server may open. `is_current` says whether
    /// the local copy of the catalog has caught up.
    ///
    /// An outdated catalog may list a replica that this server has deleted since. If it were opened
    /// again, it would have forgotten its votes, and could even bootstrap its group anew, without
    /// the data. So until the catalog has caught up, open only replicas that have a log.
    fn safe_to_open(&self, is_current: bool) -> impl Fn(NodeId) -> bool {
        let stored = if is_current { BTreeSet::new() } else { self.stores.keys() };
        move |id: NodeId| is_current || stored.contains(&LogKey::from(id))
    }

    /// Begins to delete the replicas of this server that have left their groups.
    fn delete_replicas(self: &Arc<Self>, catalog: &Catalog) {
        let this_server = self.id();
        for replica in catalog.discarded.iter().filter(|replica| replica.server == this_server) {
            let mut replicas = self.replicas();
            if let Some(known) = replicas.get(&replica.id)
                && (known.state.is_opening() || known.state.is_in_deletion())
            {
                continue;
            }

            let deletions = replicas.values().filter(|known| known.state.is_in_deletion()).count();
            if deletions >= MAX_OPENING_OR_DELETING {
                return;
            }

            // Also delete a replica that was never opened: it may have data of an earlier start. A
            // discarded replica belongs to no group, so the group id is a placeholder.
            let deleting = OpenReplica { group: GroupId::default(), state: HostState::Deleting };
            let previous = replicas.insert(replica.id, deleting);
            drop(replicas);

            let raft = match previous.map(|known| known.state) {
                Some(HostState::Running(running)) => Some(running.raft),
                _ => None,
            };
            let task = Arc::clone(self).delete(replica.id, raft);
            self.runtime.spawn(Box::pin(task));
        }
    }

    /// Confirms to the catalog (the replicated list of groups) that this server has deleted the
    /// data of replicas. The catalog lists a replica as `discarded` until this confirmation.
    fn report_deleted(self: &Arc<Self>, catalog: &Catalog) {
        let unreported = self.forget_confirmed_deletions(catalog);
        if unreported.is_empty() {
            return;
        }

        // Send one report at a time.
        let was_reporting = self.is_reporting.swap(true, Ordering::AcqRel);
        if was_reporting {
            return;
        }

        let shared = Arc::clone(self);
        self.runtime.spawn(Box::pin(async move {
            let command = CatalogCommand::Deleted { replicas: unreported };
            let result = shared.change_catalog(&command).await;
            shared.is_reporting.store(false, Ordering::Release);

            // Schedule another call, to retry or to report the replicas that were deleted since.
            let pause = if result.is_ok() { Duration::ZERO } else { REPORT_PAUSE };
            shared.work_after(pause);
        }));
    }

    /// Forgets the deleted replicas that `catalog` no longer lists as discarded, and returns the
    /// ids of the other deleted ones. These must be remembered, or this server would delete them
    /// again.
    fn forget_confirmed_deletions(&self, catalog: &Catalog) -> Vec<NodeId> {
        let discarded: BTreeSet<NodeId> =
            catalog.discarded.iter().map(|replica| replica.id).collect_tree();
        let mut unreported = Vec::new();
        self.replicas().retain(|id, replica| match replica.state {
            HostState::Deleted if discarded.contains(id) => {
                unreported.push(*id);
                true
            }
            HostState::Deleted => false,
            _ => true,
        });
        unreported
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

    /// Pins the versions of all groups while the version of the cluster is pinned, or while this
    /// server does not know whether it is.
    ///
    /// The versions are also pinned while a server has an older release of kontiki. That server
    /// must be able to receive every group, and the others to roll back to its release.
    fn hold_version(&self, is_current: bool) {
        let is_older = |server: &crate::Member| {
            !server.version.is_unknown()
                && server.version.kontiki < self.config.version().without_witness().kontiki
        };
        let requires_hold = |node: &NodeState| {
            node.membership.is_version_held() || node.membership.members().any(is_older)
        };
        let is_held = !is_current || self.catalog.raft().with_state(requires_hold);

        let has_changed = self.limits.hold_version(is_held);
        if has_changed && !is_held {
            self.wake_groups();
        }
    }

    /// Changes the members of the groups that this server leads, if the catalog requires others.
    fn settle_groups(self: &Arc<Self>, catalog: &Catalog) {
        for replica in self.replicas().values() {
            if let Some(running) = replica.running()
                && let Some(group) = catalog.groups.get(&replica.group.0)
            {
                self.begin_settling(replica.group, group, &running.raft);
            }
        }
    }

    /// Plans and proposes changes of the catalog (the replicated list of groups) that replace the
    /// replicas of removed servers, and balance the leaders of the groups.
    ///
    /// `catalog` contains all commands up to the log index `applied`. `last_idle_inputs` are the
    /// inputs of the last plan that found nothing to do.
    fn plan(
        self: &Arc<Self>,
        catalog: &Catalog,
        applied: u64,
        last_idle_inputs: &mut Option<PlanInputs>,
    ) {
        let (is_leader, membership_index) =
            self.catalog.raft().with_state(|node| (node.can_serve, node.membership.index()));
        let servers = self.member_ids();
        let failed = self.failed_servers(&servers);
        let inputs = PlanInputs { revision: catalog.revision, membership_index, failed };

        // Only the leader plans, only after a change, and only one plan at a time.
        let is_unchanged = last_idle_inputs.as_ref() == Some(&inputs);
        if !is_leader || is_unchanged || self.is_executing_plan.load(Ordering::Acquire) {
            return;
        }

        let new_id = &mut || self.new_id();
        let commands = placement::plan(catalog, &servers, &inputs.failed, MAX_PLANNED, new_id);
        if commands.is_empty() {
            // Nothing is left to do, which also ends a series of plans dropped as outdated.
            *last_idle_inputs = Some(inputs);
            self.outdated_plans.store(0, Ordering::Relaxed);
            return;
        }
        self.is_executing_plan.store(true, Ordering::Release);

        // The task normally drops the plan as outdated if the log has grown past `applied`. It
        // clears `is_executing_plan` when it ends.
        let execution = self.choose_execution(catalog, &commands, applied);
        let commands = match execution {
            Execution::IfLogEndsAt(_) => commands,
            Execution::ByGroup => self.as_repairs(commands, catalog),
        };
        let task = Arc::clone(self).execute(commands, execution);
        self.runtime.spawn(Box::pin(task));
    }

    /// Decides whether `commands`, which were planned at the log index `applied`, may still be
    /// proposed after the log has grown.
    ///
    /// A plan could undo a newer placement, so it is normally dropped if the log has grown since
    /// `applied`. `outdated_plans` counts these drops in a row. After too many, a plan that repairs
    /// a group depends only on its groups, so that a busy catalog cannot starve repairs.
    fn choose_execution(
        &self,
        catalog: &Catalog,
        commands: &[CatalogCommand],
        applied: u64,
    ) -> Execution {
        let is_repair_overdue = self.outdated_plans.load(Ordering::Relaxed) >= MAX_OUTDATED_PLANS
            && commands.iter().any(|command| !catalog.only_changes_leader(command));
        if is_repair_overdue { Execution::ByGroup } else { Execution::IfLogEndsAt(applied) }
    }

    fn as_repairs(&self, commands: Vec<CatalogCommand>, catalog: &Catalog) -> Vec<CatalogCommand> {
        let convert = |command| match &command {
            CatalogCommand::Place { group, .. } if let Some(plan) = catalog.groups.get(group) => {
                self.as_repair(command, plan)
            }
            _ => command,
        };
        commands.into_iter().map(convert).collect()
    }

    /// Keeps an automatic `place`, which was derived from `plan`, from undoing a later
    /// `Host::place`. Returns it unchanged while the cluster has an older data version.
    pub(super) fn as_repair(&self, place: CatalogCommand, plan: &GroupPlan) -> CatalogCommand {
        let version = self.catalog.raft().active_version();
        match place {
            CatalogCommand::Place { group, .. } if version.includes(Version::WITH_EXACT_VALUES) => {
                CatalogCommand::Repair { group, placed_at: plan.placed_at, place: Box::new(place) }
            }
            _ => place,
        }
    }

    /// Proposes the commands of a plan. After a failure, it pauses, and leaves the retry to the
    /// next plan.
    async fn execute(self: Arc<Self>, commands: Vec<CatalogCommand>, execution: Execution) {
        match execution {
            Execution::IfLogEndsAt(last) => {
                let is_done = self.append_after(last, &commands).await;
                if is_done {
                    self.outdated_plans.store(0, Ordering::Relaxed);
                } else {
                    self.outdated_plans.fetch_add(1, Ordering::Relaxed);
                    self.runtime.timer(self.runtime.now() + self.config.heartbeat_interval).await;
                }
            }
            Execution::ByGroup => {
                let proposals = commands.iter().map(|command| self.change_catalog(command));
                let results = join_all(proposals).await;
                if results.iter().any(Result::is_err) {
                    self.runtime.timer(self.runtime.now() + self.config.election_timeout).await;
                }
            }
        }

        self.is_executing_plan.store(false, Ordering::Release);
        self.work.set();
    }

    /// Appends commands directly after the position `last`, or not at all. A planned command names
    /// all replicas of its group, so it would undo a `Host::place` that came in between.
    ///
    /// Returns whether the commands were appended, and this server has applied their positions.
    async fn append_after(&self, last: u64, commands: &[CatalogCommand]) -> bool {
        let encodings = commands.iter().map(|command| self.catalog.encode(command));
        let Ok(encoded) = try_join_all(encodings).await else { return false };

        let raft = self.catalog.raft();
        let Some(end) = raft.append_after(last, encoded).await else { return false };
        raft.ensure_fresh(Freshness::AtIndex(end)).await.is_ok()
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
        let high = self.runtime.random() | (1 << 63);
        let low = self.runtime.random();
        NodeId::from_random(high, low)
    }
}

/// The condition under which the commands of a plan are appended to the log of the catalog.
enum Execution {
    /// The log must still end at the position for which the plan was made.
    IfLogEndsAt(u64),
    /// Each command depends only on its own group.
    ByGroup,
}

/// The state that a plan depends on.
#[derive(Debug, PartialEq)]
struct PlanInputs {
    revision: u64,
    /// The position of the last change of the servers.
    membership_index: u64,
    failed: Vec<NodeId>,
}

/// The pause after a comparison, as a multiple of its duration. The comparisons therefore use at
/// most a fifth of a core.
const PAUSE_FACTOR: u32 = 4;
const REPORT_PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of replicas that are opened or deleted at the same time.
const MAX_OPENING_OR_DELETING: usize = 64;
/// The maximum number of nodes that are stopped at the same time.
const MAX_STOPPING: usize = 64;
/// The maximum number of changes that follow from one plan.
const MAX_PLANNED: usize = 16;
/// The number of consecutive outdated plans after which repairs ignore the other groups.
const MAX_OUTDATED_PLANS: u64 = 50;
