//! Informs the state machine of deadlines and of membership changes, in the order of the log.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::applier::Applier;
use super::disk_failure::{disk_failed, is_disk_failure};
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::driver::jobs::call_application;
use crate::driver::messages::{JobDone, UploadEvent};
use crate::error::{StopReason, panic_text};
use crate::membership::Membership;
use crate::state::machine::BoxError;
use crate::state::time::LogTime;

impl Applier {
    /// Calls the state machine if its deadline has passed.
    pub(super) async fn expire(&mut self, at: LogId) -> Result<(), StopReason> {
        self.report_changes().await?;
        let before = self.capture_pre_upload_state(at).await;
        let (mut machine, now) = (self.machine.lock().await, self.sessions.state_time);
        let mut passed = None;
        let call = async {
            passed = machine.next_deadline().filter(|deadline| *deadline <= now);
            if passed.is_some() { machine.expire(at, now).await } else { Ok(()) }
        };
        self.shared.applying.set_time(Some(now));
        self.call_at(at, "expire", call).await?;
        drop(machine);
        self.count_expiration(at, passed);
        self.keep_old_state_if_changed(before).await;
        Ok(())
    }

    /// Warns if `expire` is called again and again for one deadline. The only other symptom is a
    /// log that grows without commands.
    fn count_expiration(&mut self, at: LogId, passed: Option<LogTime>) {
        let (last, calls) = self.callbacks.expired;
        let calls = if passed.is_some() && passed == last { calls.saturating_add(1) } else { 1 };
        self.callbacks.expired = (passed, calls);
        if calls == MAX_CALLS_FOR_A_DEADLINE {
            tracing::warn!(
                parent: &self.shared.span,
                %at,
                "`expire` was called {calls} times, but `next_deadline` still returns the same \
                 time, so the leader appends an entry at each tick; `expire` must remove what has \
                 expired"
            );
        }
    }

    /// Informs the state machine of a change. A check of a backup may use it for minutes. The
    /// change then waits in a list, because later entries keep the upload going.
    pub(super) async fn membership_changed(
        &mut self,
        at: LogId,
        membership: &Membership,
    ) -> Result<(), StopReason> {
        self.callbacks.changes.push((at, membership.clone()));
        self.report_or_defer_changes().await
    }

    /// Passes the pending changes to the state machine, unless it checks a backup. The event loop
    /// then lets reads wait.
    pub(super) async fn report_or_defer_changes(&mut self) -> Result<(), StopReason> {
        if self.upload.is_none() || self.machine.try_lock().is_some() {
            return self.report_changes().await;
        }
        if let Some((first, _)) = self.callbacks.changes.first()
            && !std::mem::replace(&mut self.callbacks.are_deferred, true)
        {
            self.shared.job_done(JobDone::Upload(UploadEvent::ChangeDeferred(first.index)));
        }
        Ok(())
    }

    /// Passes the pending changes to the state machine. Call this before each other use of it.
    pub(super) async fn report_changes(&mut self) -> Result<(), StopReason> {
        for (at, membership) in std::mem::take(&mut self.callbacks.changes) {
            let before = self.capture_pre_upload_state(at).await;
            let mut machine = self.machine.lock().await;
            // No entry with the time precedes a change, so a lease from here could end early.
            self.shared.applying.set_time(None);
            let call = machine.membership_changed(at, &membership);
            self.call_at(at, "membership_changed", call).await?;
            drop(machine);
            self.keep_old_state_if_changed(before).await;
        }
        if std::mem::take(&mut self.callbacks.are_deferred) {
            self.shared.job_done(JobDone::Upload(UploadEvent::ChangesReported));
        }
        Ok(())
    }

    /// Returns the time until the deadline of the state. During a check of a backup, the deadline
    /// is that of the last call.
    pub(super) fn time_to_deadline(&mut self) -> Result<Option<Duration>, StopReason> {
        if let Some(machine) = self.machine.try_lock() {
            let deadline = catch_unwind(AssertUnwindSafe(|| machine.next_deadline()));
            self.callbacks.deadline = deadline.map_err(|panic| {
                failed(&format!("`next_deadline` panicked: {}", panic_text(&*panic)))
            })?;
        }
        self.publish_time();
        let now = self.sessions.state_time;
        Ok(self.callbacks.deadline.map(|deadline| deadline.saturating_duration_since(now)))
    }

    /// Lets reads see the time of the state.
    pub(super) fn publish_time(&self) {
        let is_running = self.callbacks.deadline.is_some();
        self.shared.log_time.set(self.sessions.state_time, is_running, || self.runtime.now());
    }

    async fn call_at(
        &self,
        at: LogId,
        name: &str,
        call: impl Future<Output = Result<(), BoxError>>,
    ) -> Result<(), StopReason> {
        let result = call_application(self.shared.applying.run(at, call)).await;
        self.shared.applying.end();
        result.map_err(|error| {
            let problem = format!("`{name}` at {at} failed: {}", Chain(&*error));
            if is_disk_failure(&*error) { disk_failed(&problem) } else { failed(&problem) }
        })
    }
}

/// These calls cannot be skipped like a command.
fn failed(problem: &str) -> StopReason {
    StopReason::StateMachine(format!("{problem}; start a fixed release").into())
}

/// A state may remove a part of what has expired in each call. This many calls take five seconds.
const MAX_CALLS_FOR_A_DEADLINE: u32 = 100;
