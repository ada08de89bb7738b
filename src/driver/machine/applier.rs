//! The task that owns the state machine. It executes one operation at a time, and responds to the
//! callers.

use std::future::poll_fn;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::lock;

use super::call_times::CallTimes;
use super::state_test::StateTests;
use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::driver::messages::{ApplyTask, Cost, JobDone};
use crate::driver::sessions::table::SessionTable;
use crate::driver::shared::SharedNode;
use crate::driver::shared::mailbox::Mailbox;
use crate::driver::snapshots::save::Checkpoint;
use crate::error::StopReason;
use crate::membership::Membership;
use crate::runtime::Runtime;
use crate::state::machine::{Snapshot, StateMachine};
use crate::state::time::LogTime;
use crate::storage::{LogReader, SnapshotMeta, SnapshotStore, StorageError};

pub(crate) struct Applier {
    /// A check of an uploaded state locks it, while this task applies internal entries.
    pub(crate) machine: Arc<lock::Mutex<Box<dyn StateMachine>>>,
    /// Whether the state machine may keep the bytes of commands.
    pub(crate) keeps_commands: bool,
    pub(crate) reader: Arc<dyn LogReader>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) snapshots: Arc<dyn SnapshotStore>,
    pub(crate) shared: Arc<SharedNode>,
    pub(crate) tasks: Arc<Mailbox<ApplyTask>>,
    /// The state that is being uploaded through the log.
    pub(crate) upload: Option<Upload>,
    /// The number of the last upload that the state machine has accepted, or 0.
    pub(crate) accepted_upload: Arc<AtomicU64>,
    /// The current job has applied the end of an upload.
    pub(crate) upload_ended: bool,
    /// The last entry that this task has applied.
    pub(crate) applied: EntryIndex,
    /// The positions whose commands this task applies. A state on disk can contain the beginning of
    /// an entry, which must not be repeated.
    pub(crate) range: Range<u64>,
    /// The number of commands and other entries that the current job has applied.
    pub(crate) count: u64,
    /// What they have cost, and would cost again after a restart.
    pub(in crate::driver) cost: Cost,
    pub(crate) sessions: SessionTable,
    pub(crate) callbacks: Callbacks,
    pub(crate) database: Database,
    /// Whether equal states have equal snapshots.
    pub(crate) is_comparable: bool,
    /// A digest of the state is being computed.
    pub(crate) is_digesting: Arc<AtomicBool>,
    /// The last entry of the log when the node started. This server may already have compared its
    /// state at these entries.
    pub(crate) last_at_start: EntryIndex,
    pub(crate) call_times: CallTimes,
    pub(crate) state_tests: StateTests,
}

/// The upload whose parts the state machine's task has seen.
pub(crate) struct Upload {
    pub(crate) id: u64,
    /// The entry that has started it.
    pub(super) first: EntryIndex,
    /// The position of that entry.
    pub(super) begun_at: LogId,
    /// Captures of a database from before that entry, if the database has changed since, and no
    /// file has that state yet.
    pub(super) old_states: Arc<Mutex<Vec<Box<dyn Snapshot>>>>,
    /// The encoded sessions before this entry.
    pub(super) sessions: Bytes,
    /// Whether the state machine has begun to check the state.
    pub(super) is_checked: bool,
    /// Readers of the parts fail when this value is dropped.
    pub(super) current: Arc<()>,
}

impl Upload {
    pub(super) fn new(id: u64, first: EntryIndex, begun_at: LogId, sessions: Bytes) -> Self {
        let (current, old_states) = (Arc::default(), Arc::default());
        Self { id, first, begun_at, old_states, sessions, is_checked: false, current }
    }
}

/// What the task remembers while a check of a backup uses the state machine.
#[derive(Debug, Default)]
pub(crate) struct Callbacks {
    /// The changes of which the state machine is not informed yet.
    pub(super) changes: Vec<(LogId, Membership)>,
    /// Whether the event loop knows of such changes.
    pub(super) are_deferred: bool,
    pub(super) deadline: Option<LogTime>,
    /// The deadline of the last calls of `expire`, and their number.
    pub(super) expired: (Option<LogTime>, u32),
}

/// What the task knows about a state in a database.
#[derive(Debug, Default)]
pub(crate) struct Database {
    /// The last command that the state machine has received since the start.
    pub(super) last_command: LogId,
    pub(super) has_owner: bool,
    /// Whether the state may be from before kontiki, although the state machine does not say so.
    pub(super) may_be_unreplicated: bool,
    /// A checkpoint that waits for a sync in the background. A newer one does not replace it,
    /// because the sync might never catch up with the commands.
    pub(super) pending_checkpoint: Option<(SnapshotMeta, Checkpoint)>,
}

impl Applier {
    pub(crate) async fn run(mut self) -> JobDone {
        let mut taken = Vec::new();
        self.publish_time();
        self.test_state().await;
        loop {
            poll_fn(|cx| self.tasks.poll_take(cx, &mut taken)).await;
            for task in taken.drain(..) {
                let done = match task {
                    ApplyTask::Apply { job, keep_responses } => {
                        match self.apply(job, keep_responses).await {
                            Err(StopReason::Storage(error @ StorageError::Compacted { .. })) => {
                                self.shared.applying_callers.fail_all();
                                Ok(JobDone::Compacted(error))
                            }
                            done => done.map(JobDone::Applied),
                        }
                    }
                    ApplyTask::Capture(meta) => self.save(meta).await,
                    ApplyTask::CheckUpload(responder) => {
                        self.start_check(self.applied.next(), responder).await;
                        Ok(JobDone::ApplierIdle)
                    }
                    ApplyTask::Export(meta, copies) => self.export(meta, copies).await,
                    ApplyTask::ReportChanges => {
                        self.report_or_defer_changes().await.map(|()| JobDone::ApplierIdle)
                    }
                    ApplyTask::Restore(meta) => self.restore(meta).await,
                    ApplyTask::Stop => return JobDone::Ended,
                };
                self.shared.job_done(done.unwrap_or_else(JobDone::Failed));
            }
            self.test_state().await;
        }
    }

    /// Returns the number and the first entry of the upload whose parts have been applied.
    pub(crate) fn current_upload(&self) -> Option<(u64, EntryIndex)> {
        self.upload.as_ref().map(|upload| (upload.id, upload.first))
    }
}
