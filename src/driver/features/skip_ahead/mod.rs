//! Lets a server skip positions after a disaster recovery, so that none is used a second time.
//!
//! A recovery has no state machine, and the stored commands must keep their positions. It therefore
//! only marks the hard state, and the node does the rest before it campaigns:
//!
//! 1. It applies its whole log.
//! 2. It takes a snapshot, and gives it a position far beyond the end of the log.
//! 3. One write replaces the log by one that begins after this snapshot, and removes the mark.
//!
//! Until that write, the old log and its snapshots stay, so a start after a crash begins again.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::common::id::LogId;
use crate::common::skip_ahead::POSITIONS;
use crate::core::{Core, HeadStart, Start};
use crate::driver::context::NodeContext;
use crate::driver::job_done::JobDone;
use crate::driver::jobs::spawn_job;
use crate::driver::snapshots::results::TakenSnapshot;
use crate::driver::snapshots::save::prune;
use crate::error::StopReason;
use crate::storage::{Base, Entry, HardState, Recovered, WriteBatch};

/// Exists from the start of a recovered server until it has skipped ahead.
pub(crate) struct SkipAhead {
    /// The position of the snapshot, and of the beginning of the new log.
    target: LogId,
    /// `None` until the snapshot is durable.
    snapshot: Option<TakenSnapshot>,
}

impl SkipAhead {
    /// Returns `None` unless a recovery has marked the log.
    pub(crate) fn new(node: &NodeContext) -> Option<Box<Self>> {
        let core = &node.core;
        if !core.must_skip_ahead() {
            return None;
        }

        node.shared.keeps_all_snapshots.store(true, Ordering::Relaxed);
        // A snapshot must end with the last position of an entry.
        let positions = core.positions();
        let entry = positions.entry(core.last().index + POSITIONS);
        let target = LogId { term: core.term(), index: positions.of(entry) };
        Some(Box::new(Self { target, snapshot: None }))
    }

    /// Returns the position for the snapshot if it is due.
    pub(crate) fn due_snapshot(&self, core: &Core) -> Option<LogId> {
        let has_applied_all = core.applied() == core.last();
        (has_applied_all && self.snapshot.is_none()).then_some(self.target)
    }

    /// Returns whether this is the snapshot that skips the positions.
    pub(crate) fn awaits(&self, snapshot: &TakenSnapshot) -> bool {
        snapshot.meta.log_id == self.target
    }

    pub(crate) fn handle_snapshot(&mut self, snapshot: TakenSnapshot) {
        self.snapshot = Some(snapshot);
    }

    /// Returns the write that replaces the log, as soon as the snapshot is durable.
    pub(crate) fn due_write(&self, node: &NodeContext) -> Option<WriteBatch> {
        self.snapshot.as_ref()?;
        let Recovered { base, changes, hard_state, .. } = self.new_log(node);
        Some(WriteBatch {
            reset_to: Some(base),
            entries: changes,
            hard_state: Some(hard_state),
            sync: true,
            ..WriteBatch::default()
        })
    }

    /// Starts a new core after that write is durable, and returns the snapshot.
    pub(crate) fn finish(self, node: &mut NodeContext) -> Result<TakenSnapshot, StopReason> {
        let recovered = self.new_log(node);
        let snapshot = self.snapshot.expect("the log is replaced after the snapshot");
        let start = Start {
            id: node.env.id,
            config: &node.env.config,
            ticks: node.env.ticks,
            seed: node.env.seed,
            recovered,
            snapshot: Some(snapshot.meta.clone()),
            applied: self.target,
        };
        node.core = Core::start(start).map_err(StopReason::Engine)?;
        node.core.give_head_start(HeadStart::Restart);

        node.shared.skipped_positions.record(self.target.index);
        node.shared.keeps_all_snapshots.store(false, Ordering::Relaxed);
        tracing::info!(at = %self.target, "the recovered cluster has skipped ahead");
        Ok(snapshot)
    }

    /// Describes the new log. Its only entry tells the state machine the membership that the
    /// recovery has produced.
    fn new_log(&self, node: &NodeContext) -> Recovered {
        let membership = node.core.membership();
        let base = membership.positions().entry_id(self.target);
        let last = LogId { index: base.index + 1, ..base };
        Recovered {
            identity: Some(node.env.identity(node.shared.local().cluster)),
            base: Base { log_id: base, system: membership.encode() },
            hard_state: HardState::new(node.core.term(), None, last.index),
            last,
            terms: vec![last],
            changes: vec![Entry::change(last, &membership.plan_repetition().encode())],
            ..Recovered::default()
        }
    }
}

/// Removes all snapshots before `newest` in the background.
pub(crate) fn remove_snapshots_before(node: &NodeContext, newest: LogId) {
    let store = Arc::clone(&node.env.snapshots);
    let shared = Arc::clone(&node.shared);
    spawn_job(&*node.env.runtime, &node.shared, async move {
        prune(&*store, &shared, newest, 1).await;
        JobDone::Ended
    });
}
