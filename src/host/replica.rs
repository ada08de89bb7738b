//! The life of a replica on this server: it is opened, runs until its node stops, and is deleted
//! when it has left its group.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::catalog::{self, Catalog, GroupPlan};
use super::kind::Kind;
use super::shared::{Failure, HostState, OpenReplica, Running, SharedHost};
use super::stores;
use crate::common::error_chain::Chain;
use crate::common::id::{ClusterId, GroupId, LogId, NodeId};
use crate::common::lock::lock;
use crate::common::oneshot;
use crate::config::Config;
use crate::core::DataLoss;
use crate::driver::jobs::caught;
use crate::driver::{FIRST_LOG_ID, cluster_of};
use crate::error::panic_text;
use crate::handle::Raft;
use crate::membership::{Membership, Role};
use crate::parts::Parts;
use crate::recovery::RecoveryError;
use crate::results::operations::{BootstrapError, StartError};
use crate::storage::shared::LogKey;
use crate::storage::{Identity, StorageError};
use crate::transport::Local;

impl SharedHost {
    /// Opens a replica, and waits until its node has stopped. Schedules a retry after a failure.
    /// `attempts` is the number of earlier failures, which determines the backoff.
    pub(super) async fn run_replica(
        self: Arc<Self>,
        group: GroupId,
        plan: Arc<GroupPlan>,
        replica: catalog::PlannedReplica,
        attempts: u32,
    ) {
        // Box the future of `open`. Its memory would otherwise be a part of this task, which lives
        // as long as the replica.
        let opened_or_panic = Box::pin(caught(self.open(group, &plan, &replica))).await;
        let opened = opened_or_panic.unwrap_or_else(|panic| Err(format!("it panicked: {panic}")));
        let running = match opened {
            Ok(running) => running,
            Err(reason) => {
                tracing::warn!(%group, reason, "a replica cannot be opened");
                self.record_failure(replica.id, reason, attempts);
                return;
            }
        };

        // Make the replica available until its node stops.
        let raft = running.raft.clone();
        let opened_at = self.runtime.now();
        self.set_state(replica.id, HostState::Running(running));
        let stop_reason = self.watch_replica(group, &raft).await;

        // It is no failure if the host has stopped the node, to shut down or to delete the replica.
        if self.is_stopping() || !self.is_marked_running(replica.id) {
            return;
        }

        // An idle group sends no heartbeats, so its other members would not notice the failure.
        self.wake_other_members(group, replica.id, &raft);

        // The backoff begins anew if the replica has run for long.
        let has_lasted = self.runtime.now() >= opened_at + MAX_BACKOFF;
        let attempts = if has_lasted { 0 } else { attempts };
        self.record_failure(replica.id, Chain(&stop_reason).to_string(), attempts);
    }

    /// Wakes the other members of `group` after the node `raft` of `replica` has failed. An idle
    /// group sends no heartbeats, so they would not notice the failure.
    fn wake_other_members(&self, group: GroupId, replica: NodeId, raft: &Raft) {
        if let Some(link) = self.link() {
            let node = raft.node_state();
            let local = Local { cluster: node.cluster, group, node: replica };
            link.replica_stopped(local, node.membership.all_members());
        }
    }

    /// Records that a replica does not run, and opens it again later. A failure of the disk or of
    /// the state machine may be temporary, and the group needs a quorum.
    fn record_failure(self: &Arc<Self>, replica: NodeId, reason: String, attempts: u32) {
        let backoff = MIN_BACKOFF * 2_u32.saturating_pow(attempts);
        let pause = backoff.min(MAX_BACKOFF);
        let retry_at = self.runtime.now() + pause;

        let failure = Failure { reason, attempts: attempts.saturating_add(1), retry_at };
        self.set_state(replica, HostState::Failed(failure));
        self.work_after(pause);
    }

    /// Checks after each change of a node whether its group must be settled, until the node stops.
    async fn watch_replica(self: &Arc<Self>, number: GroupId, raft: &Raft) -> crate::StopReason {
        let mut watch = raft.watch();
        loop {
            if let Some(group) = self.find(number) {
                self.begin_settling(number, &group, raft);
            }
            if let Some(reason) = raft.with_state(|node| node.stop_reason.clone()) {
                return reason;
            }
            watch.changed_or_applied(u64::MAX).await;
        }
    }

    fn is_marked_running(&self, replica: NodeId) -> bool {
        self.replicas().get(&replica).and_then(OpenReplica::running).is_some()
    }

    fn set_state(&self, replica: NodeId, state: HostState) {
        if let Some(known) = self.replicas().get_mut(&replica) {
            known.state = state;
        }
        self.work.set();
    }

    /// Starts this server's replica of the Raft group `group`, and bootstraps the group if it is
    /// new. An error is the text for the status of the replica.
    async fn open(
        &self,
        group: GroupId,
        plan: &GroupPlan,
        replica: &catalog::PlannedReplica,
    ) -> Result<Running, String> {
        // The application registers a kind for each type of state machine.
        let Some(kind) = self.kinds.get(&plan.kind) else {
            return Err(format!("this program has no kind {:?}", plan.kind));
        };

        // A full host follows the catalog, but new replicas would use up the reserve of its log.
        if self.is_disk_full() && !self.stores.keys().contains(&LogKey::from(replica.id)) {
            return Err(NO_SPACE.to_owned());
        }

        // Open the stores and the application's state machine. `Chain` prints an error with its
        // causes.
        let stores = self.open_stores(group, plan, replica.id).await;
        let (log, snapshots) = stores.map_err(|error| Chain(&error).to_string())?;
        let application = (kind.open)(group, replica.id);

        // Start the node, with the transport and the limits that all groups share. `wrap` is a hook
        // that by default returns the parts unchanged.
        let leader_priority = priority(plan, replica.id);
        let config = self.replica_config(kind, replica.id, leader_priority);
        let shared_transport = self.link().ok_or("the host has stopped")?;
        let parts = (kind.wrap)(Parts {
            config,
            group,
            runtime: Arc::clone(&self.runtime),
            transport: shared_transport.for_group(),
            log,
            snapshots,
            state_machine: application.state_machine,
        });
        let started = Raft::start_in_host(parts, Arc::clone(&self.limits)).await;
        let raft = started.map_err(|error| Chain(&error).to_string())?;

        let first = self.first_position(group, replica.id);
        if let Err(error) = bootstrap_if_new(&raft, plan, first).await {
            // Release the stores for the next attempt.
            let _ = raft.shutdown().await;
            return Err(Chain(&error).to_string());
        }

        // Run the `on_start` callbacks of the application.
        let handle = (application.into_handle)(raft.clone());
        kind.started(group, &*handle);
        Ok(Running { raft, state: application.state, priority: leader_priority })
    }

    /// Returns the position at which the log begins if `replica` founds its group.
    fn first_position(&self, group: GroupId, replica: NodeId) -> LogId {
        match lock(&self.first_positions).get(&group) {
            Some((founder, first)) if *founder == replica => *first,
            _ => FIRST_LOG_ID,
        }
    }

    /// Opens the log and the snapshots of a replica.
    async fn open_stores(
        &self,
        number: GroupId,
        group: &GroupPlan,
        replica: NodeId,
    ) -> Result<stores::Opened, StartError> {
        // A replica that is added later receives the state from the others. It gets the cluster id
        // of the founders now, so that it does not bootstrap the group.
        let is_founder = group.founders.iter().any(|founder| founder.id == replica);
        if !is_founder {
            let founders = Membership::first(Catalog::first_members(group));
            let cluster = cluster_of(&founders, &group.token);
            self.stores.identify(Identity { cluster, node: replica, group: number }).await?;
        }

        Ok(self.stores.open(LogKey::from(replica)).await?)
    }

    /// Returns the settings of a kind, with the fields that the host determines for each replica.
    fn replica_config(&self, kind: &Kind, replica: NodeId, priority: i32) -> Config {
        Config {
            id: Some(replica),
            // The id stands for the address, so a server can move without a change of all its
            // groups.
            address: self.id().to_string(),
            name: String::new(),
            metadata: Default::default(),
            role: Role::Voter,
            cluster: Vec::new(),
            priority,
            ..kind.config(&self.config)
        }
    }

    /// Deletes the data of a replica that has left its group. `raft` is its node, if it runs.
    pub(super) async fn delete(self: Arc<Self>, replica: NodeId, raft: Option<Raft>) {
        if let Some(raft) = raft {
            let _ = raft.shutdown().await;
        }

        match self.erase(replica).await {
            // The host may stop before it reports this. It then repeats the deletion after its next
            // start.
            Ok(()) => self.set_state(replica, HostState::Deleted),
            Err(error) => {
                tracing::warn!(
                    %replica,
                    %error,
                    "cannot delete the data of a removed replica; retrying"
                );
                self.replicas().remove(&replica);
                self.work_after(MIN_BACKOFF);
            }
        }
    }

    /// Deletes the data of the application, and then the snapshots and the log.
    async fn erase(&self, replica: NodeId) -> Result<(), String> {
        let is_kept = self.is_kept(replica).await.map_err(|error| Chain(&error).to_string())?;
        if is_kept {
            return Err(RecoveryError::Kept.to_string());
        }

        self.delete_state(replica).await?;
        self.stores.remove(replica).await.map_err(|error| Chain(&error).to_string())
    }

    /// Returns whether a replica may have the only copy of a command, and the operator has not
    /// released it by deleting the file `keep`.
    async fn is_kept(&self, replica: NodeId) -> Result<bool, StorageError> {
        let loss = DataLoss::stored_in(self.stores.hard_state(replica));
        match (loss, self.limits.data_dir.get()) {
            (Some(DataLoss::Others | DataLoss::SplitBrain), Some(directory)) => {
                directory.is_protected().await
            }
            _ => Ok(false),
        }
    }

    /// Lets the application delete what the state machine of a replica has stored itself.
    pub(super) async fn delete_state(&self, replica: NodeId) -> Result<(), String> {
        let on_deleted = Arc::clone(&self.on_deleted);
        let (sender, result) = oneshot::channel();
        let delete = move || {
            let deleted = catch_unwind(AssertUnwindSafe(|| on_deleted(replica)));
            sender.send(deleted.map_err(|panic| panic_text(&*panic)));
        };
        self.runtime.spawn_blocking(Box::new(delete)).await;

        // The thread may have ended with the runtime.
        result.await.unwrap_or_else(|_| Err("it was interrupted".to_owned()))
    }
}

/// Forms a group of its founders, unless the node already belongs to a cluster.
async fn bootstrap_if_new(
    raft: &Raft,
    group: &GroupPlan,
    first: LogId,
) -> Result<(), BootstrapError> {
    if raft.with_state(|node| node.cluster != ClusterId::NIL) {
        return Ok(());
    }

    match raft.bootstrap_at(Catalog::first_members(group), &group.token, first).await {
        Ok(_) | Err(BootstrapError::AlreadyInitialized) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns the priority of a replica as leader. The first one of a group should lead it.
pub(super) fn priority(group: &GroupPlan, replica: NodeId) -> i32 {
    i32::from(group.replicas.first().is_some_and(|first| first.id == replica))
}

/// The pause before the first attempt to open a replica again. It doubles with each further one.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(300);
/// The reason why a full host opens no new replica. It retries as soon as there is space.
pub(super) const NO_SPACE: &str = "the disk is full";
