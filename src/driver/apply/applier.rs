//! The task that owns the state machine. It executes one operation at a time, and responds to the
//! callers.

use std::future::poll_fn;
use std::sync::Arc;

use super::access::{MachineLock, NodeAccess};
use super::call_times::CallTimes;
use super::progress::Progress;
use super::recent_responses::RecentResponses;
use super::task::ApplyTask;
use crate::common::id::LogId;
use crate::core::Core;
use crate::driver::env::Env;
use crate::driver::features::task_state::TaskFeatures;
use crate::driver::job_done::JobDone;
use crate::driver::sessions::table::SessionTable;
use crate::driver::shared::SharedNode;
use crate::driver::shared::mailbox::Mailbox;
use crate::driver::snapshots::save::Checkpoint;
use crate::error::StopReason;
use crate::state::machine::StateMachine;
use crate::storage::{LogReader, SnapshotMeta, StorageError};

/// The state machine, and everything that its task remembers between two operations.
pub(crate) struct Applier {
    pub(crate) machine: MachineLock,
    pub(crate) node: NodeAccess,
    tasks: Arc<Mailbox<ApplyTask>>,
    pub(crate) features: TaskFeatures,
    pub(crate) progress: Progress,
    pub(crate) sessions: SessionTable,
    pub(crate) database: Database,
    pub(crate) call_times: CallTimes,
}

/// What the task knows about a state in a database.
#[derive(Debug, Default)]
pub(crate) struct Database {
    /// The last command that the state machine has received since the start.
    pub(crate) last_command: LogId,
    pub(crate) has_owner: bool,
    /// A checkpoint that waits for a sync in the background. A newer one does not replace it,
    /// because the sync might never catch up with the commands.
    pub(crate) pending_checkpoint: Option<(SnapshotMeta, Checkpoint)>,
}

impl Applier {
    /// Creates the task for a state machine that is at the applied position of `core`.
    pub(crate) fn new(
        machine: Box<dyn StateMachine>,
        log: Arc<dyn LogReader>,
        tasks: Arc<Mailbox<ApplyTask>>,
        mut sessions: SessionTable,
        core: &Core,
        env: &Env,
        shared: &Arc<SharedNode>,
    ) -> Self {
        let features = TaskFeatures::new(&*machine, &mut sessions, core, shared);
        Self {
            machine: MachineLock::new(machine),
            node: NodeAccess::new(log, env, shared),
            tasks,
            features,
            progress: Progress::new(core),
            sessions,
            database: Database::default(),
            call_times: CallTimes::new(env),
        }
    }

    /// Runs the task that owns the state machine. It executes the work that the event loop sends,
    /// and reports each result, until the node stops.
    ///
    /// The result `ApplierIdle` only says that this task is free again. Work that continues in the
    /// background reports its own result later.
    pub(crate) async fn run(mut self) -> JobDone {
        self.start_features().await;

        let mut received = Vec::new();
        loop {
            poll_fn(|cx| self.tasks.poll_take(cx, &mut received)).await;
            self.before_tasks();
            for task in received.drain(..) {
                let result = match task {
                    ApplyTask::Apply { job, keep_responses } => {
                        // Responses are kept for forwarded commands whose log positions the leader
                        // has not reported yet.
                        let kept_responses = keep_responses.then(RecentResponses::default);
                        match self.apply(job, kept_responses).await {
                            Ok(entries) => Ok(JobDone::Applied(entries)),
                            Err(reason) => self.handle_apply_failure(reason),
                        }
                    }
                    ApplyTask::Capture(meta) => self.save(meta).await,
                    ApplyTask::Export(meta, copies, unknown_size) => {
                        self.export(meta, copies, unknown_size).await
                    }
                    ApplyTask::Feature(task) => self.run_feature_task(task).await,
                    ApplyTask::Restore(meta) => self.restore(meta).await,
                    ApplyTask::Stop => return JobDone::Ended,
                };
                self.node.shared.job_done(result.unwrap_or_else(JobDone::Failed));
            }
            self.after_tasks().await;
        }
    }

    /// Handles a failure to apply entries. It stops the node, unless the entries were compacted: a
    /// snapshot from the leader may replace them, which only the event loop knows.
    fn handle_apply_failure(&self, reason: StopReason) -> Result<JobDone, StopReason> {
        match reason {
            StopReason::Storage(error @ StorageError::Compacted { .. }) => {
                self.node.shared.applying_callers.fail_all();
                Ok(JobDone::Compacted(error))
            }
            reason => Err(reason),
        }
    }
}
