//! Informs the state machine of deadlines and of membership changes, in the order of the log.

use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::driver::apply::applier::Applier;
use crate::driver::apply::disk_failure::{disk_failed, is_disk_failure};
use crate::driver::features::events::UploadEvent;
use crate::driver::features::task_state::Callbacks;
use crate::driver::jobs::call_application;
use crate::error::{StopReason, panic_text};
use crate::membership::Membership;
use crate::state::machine::BoxError;
use crate::state::time::LogTime;

impl Applier {
    /// Calls `expire` on the state machine if its next deadline, such as the end of a TTL, has
    /// passed. The entry at `position` has just advanced the replicated clock.
    pub(crate) async fn expire(&mut self, position: LogId) -> Result<(), StopReason> {
        self.deliver_membership_changes().await?;

        // `expire` may change a database while a backup is being uploaded through the log. A
        // lagging follower then still needs the state from before the upload, so capture it first.
        let old_states = self.capture_pre_upload_state(position).await;

        let mut machine = self.machine.lock().await;
        let now = self.sessions.state_time;
        let mut passed_deadline = None;
        let call = async {
            if let Some(deadline) = machine.next_deadline()
                && deadline <= now
            {
                passed_deadline = Some(deadline);
                machine.expire(position, now).await?;
            }
            Ok(())
        };
        self.node.shared.applying.set_time(Some(now));
        self.call_at(position, "expire", call).await?;
        drop(machine);

        self.features.fingerprints.has_state_changed |= passed_deadline.is_some();
        self.count_expiration(position, passed_deadline);
        self.keep_old_state_if_changed(old_states).await;
        Ok(())
    }

    /// Warns if `expire` is called again and again for one deadline. The only other symptom is a
    /// log that grows without commands.
    fn count_expiration(&mut self, position: LogId, passed_deadline: Option<LogTime>) {
        let Callbacks { expired_deadline, expire_calls, .. } = &mut self.features.callbacks;
        let is_repeated = passed_deadline.is_some() && passed_deadline == *expired_deadline;
        let calls = if is_repeated { expire_calls.saturating_add(1) } else { 1 };
        *expired_deadline = passed_deadline;
        *expire_calls = calls;

        if calls == MAX_CALLS_FOR_A_DEADLINE {
            tracing::warn!(
                parent: &self.node.shared.span,
                at = %position,
                "`expire` was called {calls} times, but `next_deadline` still returns the same \
                 time, so the leader appends an entry at each tick; `expire` must remove what has \
                 expired"
            );
        }
    }

    /// Informs the state machine of a membership change.
    ///
    /// The check of a backup may hold the state machine for minutes. The change is then deferred,
    /// because this task must go on to the later entries, which keep the upload going.
    pub(crate) async fn membership_changed(
        &mut self,
        position: LogId,
        membership: &Membership,
    ) -> Result<(), StopReason> {
        self.features.callbacks.changes.push((position, membership.clone()));
        self.report_or_defer_changes().await
    }

    /// Passes the pending changes to the state machine, unless it checks a backup. The event loop
    /// then lets reads wait.
    pub(crate) async fn report_or_defer_changes(&mut self) -> Result<(), StopReason> {
        let is_checking = self.features.uploads.is_active() && self.machine.try_lock().is_none();
        if !is_checking {
            return self.deliver_membership_changes().await;
        }

        let Callbacks { changes, are_deferred, .. } = &mut self.features.callbacks;
        if !*are_deferred && let Some((first, _)) = changes.first() {
            *are_deferred = true;
            self.node.shared.job_done(UploadEvent::ChangeDeferred(first.index).into());
        }
        Ok(())
    }

    /// Passes the pending changes to the state machine. Call this before each other use of it.
    pub(crate) async fn deliver_membership_changes(&mut self) -> Result<(), StopReason> {
        for (position, membership) in mem::take(&mut self.features.callbacks.changes) {
            let old_states = self.capture_pre_upload_state(position).await;
            let mut machine = self.machine.lock().await;
            // The state machine gets no time. No entry with the time precedes a membership change,
            // so a lease that began here could end early.
            self.node.shared.applying.set_time(None);
            let call = machine.membership_changed(position, &membership);
            self.call_at(position, "membership_changed", call).await?;
            drop(machine);
            self.keep_old_state_if_changed(old_states).await;
        }

        let were_deferred = mem::take(&mut self.features.callbacks.are_deferred);
        if were_deferred {
            self.node.shared.job_done(UploadEvent::ChangesReported.into());
        }
        Ok(())
    }

    /// Asks the state machine for its next deadline, and returns the time until then. During the
    /// check of a backup, the last known deadline is used.
    pub(crate) fn refresh_deadline(&mut self) -> Result<Option<Duration>, StopReason> {
        if let Some(machine) = self.machine.try_lock() {
            let deadline = catch_unwind(AssertUnwindSafe(|| machine.next_deadline()));
            self.features.callbacks.deadline = deadline.map_err(|panic| {
                failed(&format!("`next_deadline` panicked: {}", panic_text(&*panic)))
            })?;
        }

        self.publish_time();
        let now = self.sessions.state_time;
        Ok(self.features.callbacks.deadline.map(|deadline| deadline.saturating_duration_since(now)))
    }

    /// Lets reads see the time of the state.
    pub(crate) fn publish_time(&self) {
        let is_running = self.features.callbacks.deadline.is_some();
        self.node.shared.log_time.set(self.sessions.state_time, is_running, || self.node.now());
    }

    /// Runs the callback `name` for the entry at `position`. An error or a panic stops the node.
    async fn call_at(
        &self,
        position: LogId,
        name: &str,
        call: impl Future<Output = Result<(), BoxError>>,
    ) -> Result<(), StopReason> {
        let result = call_application(self.node.shared.applying.run(position, call)).await;
        self.node.shared.applying.end();

        result.map_err(|error| {
            let problem = format!("`{name}` at {position} failed: {}", Chain(&*error));
            if is_disk_failure(&*error) { disk_failed(&problem) } else { failed(&problem) }
        })
    }
}

/// Returns the reason for the stop after a failed callback. Unlike a command, it cannot be skipped.
fn failed(problem: &str) -> StopReason {
    StopReason::StateMachine(format!("{problem}; start a fixed release").into())
}

/// A state may remove a part of what has expired in each call. This many calls take five seconds.
const MAX_CALLS_FOR_A_DEADLINE: u32 = 100;
