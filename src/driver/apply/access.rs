//! What the state machine's task shares with other tasks: the state machine, and the node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::lock::{Mutex, MutexGuard, MutexLockFuture, OwnedMutexLockFuture};

use crate::common::id::LogId;
use crate::driver::env::{Env, ServerDirectory};
use crate::driver::job_done::JobDone;
use crate::driver::jobs::{call_application, spawn_job};
use crate::driver::shared::SharedNode;
use crate::runtime::Runtime;
use crate::state::machine::{BoxError, StateMachine};
use crate::storage::{LogReader, SnapshotStore};

/// The state machine behind its lock. The check of an uploaded state holds the lock in another
/// task, while the state machine's task applies internal entries.
pub(crate) struct MachineLock {
    machine: Arc<Mutex<Box<dyn StateMachine>>>,
    keeps_commands: bool,
}

impl MachineLock {
    pub(crate) fn new(machine: Box<dyn StateMachine>) -> Self {
        let keeps_commands = machine.keeps_commands();
        Self { machine: Arc::new(Mutex::new(machine)), keeps_commands }
    }

    /// Puts `stand_in` in the place of the state machine, and returns the original.
    pub(crate) fn substitute(&mut self, stand_in: Box<dyn StateMachine>) -> Self {
        let machine = std::mem::replace(&mut self.machine, Arc::new(Mutex::new(stand_in)));
        Self { machine, keeps_commands: self.keeps_commands }
    }

    pub(crate) fn lock(&self) -> MutexLockFuture<'_, Box<dyn StateMachine>> {
        self.machine.lock()
    }

    /// Locks the state machine for another task.
    pub(crate) fn lock_owned(&self) -> OwnedMutexLockFuture<Box<dyn StateMachine>> {
        Arc::clone(&self.machine).lock_owned()
    }

    /// Locks the state machine, unless it is checking an uploaded state.
    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, Box<dyn StateMachine>>> {
        self.machine.try_lock()
    }

    /// Asks the state machine for the position of its stored state.
    pub(crate) async fn applied(&self) -> Result<LogId, BoxError> {
        let mut machine = self.lock().await;
        call_application(machine.applied()).await
    }

    /// Returns whether the state machine may keep the bytes of commands.
    pub(crate) fn keeps_commands(&self) -> bool {
        self.keeps_commands
    }
}

/// The stores, the runtime and the shared state of the node.
pub(crate) struct NodeAccess {
    pub(crate) log: Arc<dyn LogReader>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) snapshots: Arc<dyn SnapshotStore>,
    pub(crate) shared: Arc<SharedNode>,
    /// The directory for a state that a quorum has outvoted.
    pub(crate) directory: Option<ServerDirectory>,
}

impl NodeAccess {
    pub(crate) fn new(log: Arc<dyn LogReader>, env: &Env, shared: &Arc<SharedNode>) -> Self {
        Self {
            log,
            runtime: Arc::clone(&env.runtime),
            snapshots: Arc::clone(&env.snapshots),
            shared: Arc::clone(shared),
            directory: env.directory.clone(),
        }
    }

    /// Runs a job in another task. The event loop receives its result.
    pub(crate) fn spawn_job(&self, job: impl Future<Output = JobDone> + Send + 'static) {
        spawn_job(&*self.runtime, &self.shared, job);
    }

    pub(crate) fn now(&self) -> Instant {
        self.runtime.now()
    }

    pub(crate) fn elapsed_since(&self, began: Instant) -> Duration {
        self.now().saturating_duration_since(began)
    }
}
