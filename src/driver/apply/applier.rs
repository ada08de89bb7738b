//! The task that owns the state machine. It executes one operation at a time, and responds to the
//! callers.

use std::future::poll_fn;
use std::sync::Arc;

use super::access::{MachineLock, NodeAccess};
use super::call_times::CallTimes;
use super::progress::{Callbacks, Database, Fingerprints, Progress};
use super::recent_responses::RecentResponses;
use super::task::ApplyTask;
use crate::common::position::EntryIndex;
use crate::core::Core;
use crate::driver::env::Env;
use crate::driver::features::restore::uploads::Uploads;
use crate::driver::features::save_check::StateTests;
use crate::driver::job_done::JobDone;
use crate::driver::sessions::table::SessionTable;
use crate::driver::shared::SharedNode;
use crate::driver::shared::mailbox::Mailbox;
use crate::error::StopReason;
use crate::state::machine::StateMachine;
use crate::storage::{LogReader, StorageError};

/// The state machine, and everything that its task remembers between two operations.
pub(crate) struct Applier {
    pub(crate) machine: MachineLock,
    pub(crate) node: NodeAccess,
    tasks: Arc<Mailbox<ApplyTask>>,
    pub(crate) uploads: Uploads,
    pub(crate) progress: Progress,
    pub(crate) sessions: SessionTable,
    pub(crate) callbacks: Callbacks,
    pub(crate) database: Database,
    pub(crate) fingerprints: Fingerprints,
    pub(crate) call_times: CallTimes,
    pub(crate) state_tests: StateTests,
    pub(crate) has_reported_loss: bool,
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
        let fingerprints = Fingerprints::new(&*machine);
        let snapshot_bytes = core.snapshot().map_or(0, |meta| meta.size_bytes);
        let snapshot_position = core.snapshot().map_or(0, |meta| meta.log_id.index);
        shared.skipped_positions.set_start(snapshot_position);

        sessions.comparisons.started(env.id.to_raft(), snapshot_position);
        shared.fence.set_closed(sessions.comparisons.fenced_since().is_some());

        Self {
            machine: MachineLock::new(machine),
            node: NodeAccess::new(log, env, shared),
            tasks,
            uploads: Uploads::default(),
            progress: Progress::new(core),
            sessions,
            callbacks: Callbacks::default(),
            database: Database::default(),
            fingerprints,
            call_times: CallTimes::new(env),
            state_tests: StateTests::new(snapshot_bytes),
            has_reported_loss: false,
        }
    }

    /// Runs the task that owns the state machine. It executes the work that the event loop sends,
    /// and reports each result, until the node stops.
    ///
    /// The result `ApplierIdle` only says that this task is free again. Work that continues in the
    /// background reports its own result later.
    pub(crate) async fn run(mut self) -> JobDone {
        self.publish_time();
        self.test_snapshot_if_due().await;

        let mut received = Vec::new();
        loop {
            poll_fn(|cx| self.tasks.poll_take(cx, &mut received)).await;
            self.note_serving();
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
                    // Validate a backup that has arrived through the log, before it is restored.
                    ApplyTask::CheckUpload(responder) => {
                        self.start_check(self.progress.next_entry(), responder).await;
                        Ok(JobDone::ApplierIdle)
                    }
                    ApplyTask::Export(meta, copies, unknown_size) => {
                        self.export(meta, copies, unknown_size).await
                    }
                    ApplyTask::KeepState(since) => Ok(self.keep_outvoted_state(since).await),
                    // Deliver the membership changes that were deferred to validate a backup.
                    ApplyTask::ReportChanges => {
                        self.report_or_defer_changes().await.map(|()| JobDone::ApplierIdle)
                    }
                    ApplyTask::Restore(meta) => self.restore(meta).await,
                    ApplyTask::Stop => return JobDone::Ended,
                };
                self.node.shared.job_done(result.unwrap_or_else(JobDone::Failed));
            }

            self.publish_record();
            self.report_loss();
            self.test_snapshot_if_due().await;
        }
    }

    /// Returns the number and the first entry of the upload whose parts have been applied.
    pub(crate) fn current_upload(&self) -> Option<(u64, EntryIndex)> {
        self.uploads.current().map(|upload| (upload.id, upload.first))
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
