//! The life of a replica on this server: it is opened, runs until its node stops, and is deleted
//! when it has left its group.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::catalog::{self, Catalog, GroupPlan};
use super::shared::{Failure, HostState, OpenReplica, Running, SharedHost};
use crate::common::error_chain::Chain;
use crate::common::id::{ClusterId, GroupId, NodeId};
use crate::common::oneshot;
use crate::config::Config;
use crate::core::DataLoss;
use crate::driver::cluster_of;
use crate::driver::jobs::caught;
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
    /// Opens a replica, and waits until its node has stopped.
    pub(super) async fn run_replica(
        self: Arc<Self>,
        number: GroupId,
        group: Arc<GroupPlan>,
        replica: catalog::PlannedReplica,
        attempts: u32,
    ) {
        // The box is freed when the replica is open. This task exists as long as the replica.
        let opened = Box::pin(caught(self.open(number, &group, &replica))).await;
        let running = match opened.unwrap_or_else(|panic| Err(format!("it panicked: {panic}"))) {
            Ok(running) => running,
            Err(reason) => {
                tracing::warn!(group = %number, %reason, "a replica cannot be opened");
                return self.failed(replica.id, reason, attempts);
            }
        };
        let (raft, opened_at) = (running.raft.clone(), self.runtime.now());
        self.set_state(replica.id, HostState::Running(running));
        let reason = self.watch_replica(number, &raft).await;
        let is_running = |found: &OpenReplica| matches!(found.state, HostState::Running(_));
        if self.is_stopping() || !self.replicas().get(&replica.id).is_some_and(is_running) {
            // It was stopped to end the host, or to be deleted.
            return;
        }
        // The other servers do not notice this while the group sleeps.
        if let Some(link) = self.link() {
            let node = raft.node_state();
            let local = Local { cluster: node.cluster, group: number, node: replica.id };
            link.replica_stopped(local, node.membership.all_members());
        }
        let has_lasted = self.runtime.now() >= opened_at + MAX_PAUSE;
        let attempts = if has_lasted { 0 } else { attempts };
        self.failed(replica.id, Chain(&reason).to_string(), attempts);
    }

    /// Records that a replica does not run, and opens it again later. A failure of the disk or of
    /// the state machine may be temporary, and the group needs a majority.
    fn failed(self: &Arc<Self>, replica: NodeId, reason: String, attempts: u32) {
        let pause = MIN_PAUSE * 2_u32.saturating_pow(attempts);
        let pause = pause.min(MAX_PAUSE);
        let (attempts, retry_at) = (attempts.saturating_add(1), self.runtime.now() + pause);
        self.set_state(replica, HostState::Failed(Failure { reason, attempts, retry_at }));
        self.work_after(pause);
    }

    /// Looks at each change of a node's status, until the node has stopped.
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

    fn set_state(&self, replica: NodeId, state: HostState) {
        if let Some(found) = self.replicas().get_mut(&replica) {
            found.state = state;
        }
        self.work.set();
    }

    async fn open(
        &self,
        number: GroupId,
        group: &GroupPlan,
        replica: &catalog::PlannedReplica,
    ) -> Result<Running, String> {
        let kind = self.kinds.get(&group.kind);
        let kind = kind.ok_or_else(|| format!("this program has no kind {:?}", group.kind))?;
        let text = |error: &StartError| Chain(error).to_string();
        let members = Catalog::first_members(group);
        let is_founder = group.founders.iter().any(|founder| founder.id == replica.id);
        if !is_founder {
            let cluster = cluster_of(&Membership::first(members.clone()), &group.token);
            let identity = Identity { cluster, node: replica.id, group: number };
            self.stores.identify(identity).await.map_err(|error| text(&error.into()))?;
        }
        let stores = self.stores.open(LogKey::from(replica.id)).await;
        let (log, snapshots) = stores.map_err(|error| text(&error.into()))?;
        let opened = (kind.open)(number, replica.id);
        let priority = priority(group, replica.id);
        let config = Config {
            id: Some(replica.id),
            // A server can change its address without a change of all its groups.
            address: self.id().to_string(),
            name: String::new(),
            metadata: Default::default(),
            role: Role::Voter,
            cluster: Vec::new(),
            priority,
            ..kind.config(&self.config)
        };
        let link = self.link().ok_or("the host has stopped")?;
        let parts = Parts {
            config,
            group: number,
            runtime: Arc::clone(&self.runtime),
            transport: link.for_group(),
            log,
            snapshots,
            state_machine: opened.state_machine,
        };
        let started = Raft::start_in_host((kind.wrap)(parts), Arc::clone(&self.limits)).await;
        let raft = started.map_err(|error| text(&error))?;
        if raft.with_state(|node| node.cluster == ClusterId::NIL) {
            match raft.bootstrap(members, &group.token).await {
                Ok(_) | Err(BootstrapError::AlreadyInitialized) => {}
                Err(error) => {
                    // The next attempt needs the stores.
                    let _ = raft.shutdown().await;
                    return Err(Chain(&error).to_string());
                }
            }
        }
        kind.started(number, &*(opened.into_handle)(raft.clone()));
        Ok(Running { raft, state: opened.state, priority })
    }

    /// Deletes the data of a replica that has left its group. `raft` is its node, if it runs.
    pub(super) async fn delete(self: Arc<Self>, replica: NodeId, raft: Option<Raft>) {
        if let Some(raft) = raft {
            let _ = raft.shutdown().await;
        }
        match self.erase(replica).await {
            // The host can stop from now on. After its next start, it does this again.
            Ok(()) => self.set_state(replica, HostState::Deleted),
            Err(error) => {
                tracing::warn!(%replica, %error, "old data cannot be deleted yet");
                self.replicas().remove(&replica);
                self.work_after(MIN_PAUSE);
            }
        }
    }

    /// Deletes the data of the program and then that of the library.
    async fn erase(&self, replica: NodeId) -> Result<(), String> {
        if self.is_kept(replica).await.map_err(|error| Chain(&error).to_string())? {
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
        let (on_deleted, (sender, result)) = (Arc::clone(&self.on_deleted), oneshot::channel());
        let delete = move || {
            let deleted = catch_unwind(AssertUnwindSafe(|| on_deleted(replica)));
            sender.send(deleted.map_err(|panic| panic_text(&*panic)));
        };
        self.runtime.spawn_blocking(Box::new(delete)).await;
        // The thread may have ended with the runtime.
        result.await.unwrap_or_else(|_| Err("it was interrupted".to_owned()))
    }
}

/// Returns the priority of a replica as leader. The first one of a group should lead it.
pub(super) fn priority(group: &GroupPlan, replica: NodeId) -> i32 {
    i32::from(group.replicas.first().is_some_and(|first| first.id == replica))
}

/// The pause before the first attempt to open a replica again. It doubles with each further one.
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(300);
