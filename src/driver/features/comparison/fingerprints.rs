//! Computes the fingerprint of the state for a comparison, and keeps the record of the findings.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{Either, select};
use sha2::{Digest as _, Sha256};

use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::driver::apply::applier::Applier;
use crate::driver::comparison_record::{ComparisonRecord, Fingerprint, Plan, Report};
use crate::driver::features::events::ComparisonEvent;
use crate::driver::features::task_state::FingerprintSource;
use crate::driver::jobs::call_application;
use crate::driver::shared::SharedNode;
use crate::driver::shared::status_cell::StatusWatch;
use crate::driver::snapshots::checked_write::{Inspect, write_checked};
use crate::error::StopReason;
use crate::state::machine::{Decoder, Snapshot};

/// Bytes to hash, and the decoder that must accept them.
type Captured = (Box<dyn Snapshot>, Option<Arc<dyn Decoder>>);

impl Applier {
    pub(crate) fn has_fingerprints(&self) -> bool {
        self.features.fingerprints.source.is_some()
    }

    pub(crate) fn comparison_record(&self) -> ComparisonRecord {
        self.sessions.comparisons.clone()
    }

    /// Returns the hash of the state before its first command, if it has one.
    pub(crate) async fn first_fingerprint(&mut self) -> Option<u64> {
        let captured = self.capture_for_comparison(LogId::default()).await;
        hash(captured.ok()??, &self.node.shared).await.ok()
    }

    /// Begins the comparison of the entry `index`. This server reports its state, unless it only
    /// replays the entry after a restart.
    pub(crate) async fn begin_comparison(
        &mut self,
        index: EntryIndex,
        position: LogId,
        plan: Plan,
    ) -> Result<(), StopReason> {
        if plan.is_void(&self.sessions.comparisons) {
            return Ok(());
        }

        let server = self.node.shared.id().to_raft();
        let takes_part =
            plan.contains(server) && !self.progress.was_stored_at_start(index, position.term);
        self.change_record(|record| record.begin(position.index, plan));
        self.features.fingerprints.has_state_changed = false;
        if !takes_part {
            return Ok(());
        }

        let is_copy = self.sessions.comparisons.is_copy();
        let report =
            Report { server, at: position.index, fingerprint: None, is_copy, cost: Duration::ZERO };
        // The check of a backup may use the state machine, and this task must not wait for it.
        let is_busy = self.features.uploads.is_active()
            || self.node.shared.is_fingerprinting.load(Ordering::Relaxed);
        if is_busy {
            self.node.shared.job_done(ComparisonEvent::Skipped(report).into());
            return Ok(());
        }

        self.deliver_membership_changes().await?;
        self.start_report(report, position).await;
        Ok(())
    }

    /// Changes the record, and closes or opens the fence before any later command is applied.
    pub(crate) fn change_record(&mut self, change: impl FnOnce(&mut ComparisonRecord)) {
        let record = &mut self.sessions.comparisons;
        change(record);
        self.node.shared.fence.set_closed(record.fenced_since().is_some());
        self.features.fingerprints.has_record_changed = true;
    }

    /// Sends the record to the event loop, if it has changed.
    pub(crate) fn publish_record(&mut self) {
        if std::mem::take(&mut self.features.fingerprints.has_record_changed) {
            let record = Box::new(self.comparison_record());
            self.node.shared.job_done(ComparisonEvent::Recorded(record).into());
        }
    }

    /// Captures the state, and starts the job that completes `report` with its fingerprint.
    async fn start_report(&mut self, mut report: Report, position: LogId) {
        let shared = Arc::clone(&self.node.shared);
        shared.is_fingerprinting.store(true, Ordering::Relaxed);
        shared.job_done(ComparisonEvent::Began(report.at).into());

        let began = shared.now();
        let captured = self.capture_for_comparison(position).await;
        self.node.spawn_job(async move {
            let hashed = match captured {
                Ok(Some(captured)) => hash(captured, &shared).await.map(Some),
                Ok(None) => Ok(None),
                Err(reason) => Err(reason),
            };
            if let Err(reason) = &hashed
                && shared.stop_reason().is_none()
            {
                tracing::warn!(reason, "the state of this server cannot be compared");
            }

            let version = shared.with_config(|config| config.application_version);
            report.fingerprint = hashed.ok().flatten().map(|hash| Fingerprint { version, hash });
            report.cost = shared.now().saturating_duration_since(began);
            shared.is_fingerprinting.store(false, Ordering::Relaxed);
            ComparisonEvent::Computed(report).into()
        });
    }

    /// Returns `None` if the state machine takes no part in comparisons.
    async fn capture_for_comparison(&mut self, at: LogId) -> Result<Option<Captured>, String> {
        // Another release may have a field that this state lacks. The status reports that already.
        if self.node.shared.applying.loss.reason().is_some() {
            return Ok(None);
        }

        match self.features.fingerprints.source.clone() {
            Some(FingerprintSource::Fingerprinter(fingerprinter)) => {
                let captured = call_application(fingerprinter.capture(at)).await;
                Ok(Some((captured.map_err(|error| Chain(&*error).to_string())?, None)))
            }
            // If a snapshot cannot be decoded again, the application has a bug. Such a state gets
            // no fingerprint, because the release with the fix may encode it differently.
            Some(FingerprintSource::Snapshots) => {
                Ok(Some((self.capture_machine().await?, self.node.shared.snapshot_decoder())))
            }
            None => Ok(None),
        }
    }
}

/// Hashes the bytes of a captured state. A shutdown does not wait for that.
async fn hash((state, decoder): Captured, shared: &SharedNode) -> Result<u64, String> {
    let mut hash = Sha256::new();
    let mut bytes_since_pause = 0;

    // The sink stores nothing, and passes each written chunk to this closure.
    let mut sink = Inspect(|cx: &mut Context<'_>, chunk: &[u8]| -> Poll<io::Result<usize>> {
        // Yield now and then, so that a large state does not starve the other tasks.
        if bytes_since_pause >= MAX_BYTES_PER_POLL {
            bytes_since_pause = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        bytes_since_pause += chunk.len();

        hash.update(chunk);
        Poll::Ready(Ok(chunk.len()))
    });
    match select(pin!(write_checked(state, &mut sink, decoder)), pin!(stopping(shared))).await {
        Either::Left((written, _)) => written?,
        Either::Right(_) => return Err("the node is shutting down".to_owned()),
    }

    let digest = hash.finalize();
    Ok(u64::from_le_bytes(*digest.first_chunk().expect("SHA-256 has 32 bytes")))
}

/// Waits until the node begins to stop.
async fn stopping(shared: &SharedNode) {
    let mut watch = StatusWatch::new(Arc::clone(&shared.status));
    while shared.stop_reason().is_none() {
        watch.next_state().await;
    }
}

/// The number of bytes after which the computation lets other tasks run.
const MAX_BYTES_PER_POLL: usize = 1 << 20;
