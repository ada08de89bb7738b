//! The state machine that the node of a rehearsal uses. It forwards the node's calls to the state
//! machine of the application, one command at a time, and records or compares the results.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::io::Cursor;
use futures::lock::{Mutex, MutexGuard};
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::storage::SnapshotMeta;
use kontiki::{
    BoxError, Chain, Command, Companion, Decoder, Fingerprinter, GroupId, LogId, LogTime,
    Membership, NodeId, Peers, Snapshot, StateMachine,
};
use kontiki_values::{excerpt, of_bytes};

use super::recording::{Kind, Reader, Step, Writer};
use super::release::Release;
use super::{Place, RehearsalError, Rehearsed};
use crate::{panic_text, read_all};

pub(super) enum Mode {
    Compare(Reader),
    Record(Writer),
}

/// Selects the methods that apply commands and restore backups in one replay of the log.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Pass {
    /// Calls `apply` and `restore`, so each command has a response to record or compare.
    Basic,
    /// Calls `apply_without_responses` and `restore_checked` wherever a running follower does.
    /// Compares only the states.
    Optimized,
}

/// The method of the state machine that applies a command.
#[derive(Clone, Copy)]
enum Method {
    Envelopes,
    WithResponses,
    WithoutResponses,
}

impl Method {
    /// Applies one command. Without responses, returns an empty response as a placeholder.
    async fn apply(
        self,
        machine: &mut dyn StateMachine,
        command: Command,
    ) -> Result<Vec<Bytes>, BoxError> {
        match self {
            Self::Envelopes => machine.apply_envelopes(vec![command]).await,
            Self::WithResponses => machine.apply(vec![command]).await,
            Self::WithoutResponses => {
                machine.apply_without_responses(vec![command]).await?;
                Ok(vec![Bytes::new()])
            }
        }
    }
}

/// Observes the groups of a rehearsal, one after another. Clones share their state.
///
/// This is not a [`Wrapper`](kontiki::wrapper::Wrapper), because the last state is captured after
/// the node has stopped and dropped its state machine.
#[derive(Clone)]
pub(super) struct Observer(Arc<Mutex<Progress>>);

struct Progress {
    mode: Mode,
    pass: Pass,
    release: Release,
    runtime: Arc<dyn Runtime>,
    /// The state machine of the current group.
    machine: Option<Box<dyn StateMachine>>,
    /// Whether the state machine has restored the snapshot with which its group begins.
    has_state: bool,
    /// The last position that the state machine has reached.
    at: Place,
    /// The last committed position. A single voter commits later ones when it starts, but the
    /// result must not depend on how far it gets.
    commit_index: u64,
    since_last_state: Unchecked,
    total: Rehearsed,
    /// The reason why the node was stopped.
    error: Option<RehearsalError>,
}

/// The commands since the last state that was recorded or compared.
#[derive(Default)]
struct Unchecked {
    commands: u64,
    last_command: Bytes,
}

impl Observer {
    pub(super) fn new(mode: Mode, pass: Pass, release: Release, runtime: Arc<dyn Runtime>) -> Self {
        Self(Arc::new(Mutex::new(Progress {
            mode,
            pass,
            release,
            runtime,
            machine: None,
            has_state: false,
            at: Place::default(),
            commit_index: 0,
            since_last_state: Unchecked::default(),
            total: Rehearsed::default(),
            error: None,
        })))
    }

    /// Begins a group whose last committed position is `commit_index`.
    pub(super) async fn begin_group(&self, group: Option<GroupId>, commit_index: u64) {
        let mut progress = self.0.lock().await;
        progress.at = Place { group, log_id: LogId::default() };
        progress.commit_index = commit_index;
        progress.machine = Some((progress.release.open)());
        progress.total.groups += 1;
    }

    /// Ends a group with the result of its node, and checks the last state. An error that the
    /// observer has recorded takes precedence, because it is more precise than the node's error.
    pub(super) async fn end_group(
        &self,
        result: Result<(), RehearsalError>,
    ) -> Result<(), RehearsalError> {
        let mut progress = self.0.lock().await;
        if let Some(error) = progress.error.take() {
            return Err(error);
        }
        result?;

        progress.check_last_state().await?;
        progress.machine = None;
        progress.has_state = false;
        Ok(())
    }

    pub(super) async fn finish(self) -> Result<Rehearsed, RehearsalError> {
        let mut progress = self.0.lock().await;
        if progress.total.commands == 0 {
            return Err(RehearsalError::NothingToCompare);
        }
        progress.record_or_compare(Step { kind: Kind::End, ..Step::default() }).await?;
        Ok(progress.total)
    }

    /// Locks the progress for a synchronous call of the node.
    fn lock_now(&self) -> MutexGuard<'_, Progress> {
        self.0.try_lock().expect("only the node locks the progress while it runs")
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods, reason = "a default would hide the application's method")]
impl StateMachine for Observer {
    fn attach(&mut self, runtime: Arc<dyn Runtime>) {
        self.lock_now().machine().attach(runtime);
    }

    async fn applied(&mut self) -> Result<LogId, BoxError> {
        let mut progress = self.0.lock().await;
        if progress.has_state {
            return progress.machine().applied().await;
        }

        let at = progress.at;
        let result = check_empty(progress.machine(), at).await;
        progress.stop_at_error(result)?;
        Ok(LogId::default())
    }

    async fn sync(&mut self) -> Result<LogId, BoxError> {
        self.0.lock().await.machine().sync().await
    }

    async fn claim(&mut self, owner: NodeId) -> Result<NodeId, BoxError> {
        self.0.lock().await.machine().claim(owner).await
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        self.0.lock().await.machine().has_existing_data().await
    }

    fn has_comparable_snapshots(&self) -> bool {
        self.lock_now().machine().has_comparable_snapshots()
    }

    fn fingerprinter(&self) -> Option<Arc<dyn Fingerprinter>> {
        self.lock_now().machine().fingerprinter()
    }

    fn decoder(&self) -> Option<Arc<dyn Decoder>> {
        self.lock_now().machine().decoder()
    }

    fn companion(&self) -> Option<Arc<dyn Companion>> {
        self.lock_now().machine().companion()?;
        Some(Arc::new(IdleCompanion))
    }

    fn keeps_commands(&self) -> bool {
        self.lock_now().machine().keeps_commands()
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.0.lock().await.apply_all(commands, Method::WithResponses).await
    }

    async fn apply_without_responses(&mut self, commands: Vec<Command>) -> Result<(), BoxError> {
        let mut progress = self.0.lock().await;
        let method = match progress.pass {
            Pass::Basic => Method::WithResponses,
            Pass::Optimized => Method::WithoutResponses,
        };
        progress.apply_all(commands, method).await?;
        Ok(())
    }

    async fn apply_envelopes(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.0.lock().await.apply_all(commands, Method::Envelopes).await
    }

    fn next_deadline(&self) -> Option<LogTime> {
        // The rehearsal locks the progress only before the node starts, and after it has stopped.
        self.0.try_lock()?.machine.as_ref()?.next_deadline()
    }

    async fn expire(&mut self, at: LogId, now: LogTime) -> Result<(), BoxError> {
        self.0.lock().await.notify(at, "expire", |machine| machine.expire(at, now)).await
    }

    async fn membership_changed(&mut self, at: LogId, new: &Membership) -> Result<(), BoxError> {
        let mut progress = self.0.lock().await;
        let new = new.clone();
        let name = "membership_changed";
        progress
            .notify(at, name, |machine| {
                Box::pin(async move { machine.membership_changed(at, &new).await })
            })
            .await
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        self.0.lock().await.machine().snapshot().await
    }

    async fn check(&mut self, snapshot: ByteReader) -> Result<(), BoxError> {
        self.0.lock().await.machine().check(snapshot).await
    }

    async fn restore_checked(&mut self, _: &SnapshotMeta) -> Result<bool, BoxError> {
        // A node does not check the backups that are in its log at the start, so it passes them all
        // to `restore`. From there, `check_and_restore` calls the method of the application.
        Ok(false)
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> Result<(), BoxError> {
        let mut progress = self.0.lock().await;
        let result = progress.restore(meta, from).await;
        progress.stop_at_error(result)
    }
}

/// Lets the node read a log with envelopes. The real companion would propose its own commands.
#[derive(Debug)]
struct IdleCompanion;

impl Companion for IdleCompanion {
    fn start(&self, _: Peers) {}

    fn wrap(&self, _: &[u8]) -> Result<Bytes, BoxError> {
        Err("a rehearsal proposes no commands".into())
    }

    fn respond(&self, _: &[u8]) -> Option<Bytes> {
        None
    }

    fn has_imported_state(&self) -> bool {
        false
    }
}

impl Progress {
    fn machine(&mut self) -> &mut dyn StateMachine {
        self.machine.as_deref_mut().expect("a group has begun")
    }

    async fn apply_all(
        &mut self,
        commands: Vec<Command>,
        method: Method,
    ) -> Result<Vec<Bytes>, BoxError> {
        let mut responses = Vec::with_capacity(commands.len());
        for command in commands {
            let result = self.apply(command, method).await;
            responses.push(self.stop_at_error(result)?);
        }
        Ok(responses)
    }

    /// Applies one command in an upgrade test, in which two releases of an application replay the
    /// same log: the old release records each result, and the new one compares its own with it.
    ///
    /// Skips commands after the stored commit index. The node may commit those during the replay,
    /// but the result must not depend on how far it gets.
    async fn apply(&mut self, command: Command, method: Method) -> Result<Bytes, RehearsalError> {
        if command.log_id.index > self.commit_index {
            return Ok(Bytes::new());
        }

        self.at.log_id = command.log_id;
        let at = self.at;
        let data = command.data.clone();
        let failed = |reason| RehearsalError::Command { at, command: excerpt(&data), reason };
        let applying = method.apply(self.machine(), command);
        let responses = catch_failure(applying).await.map_err(failed)?;
        let [response] = <[Bytes; 1]>::try_from(responses).map_err(|responses| {
            failed(format!("`apply` returned {} responses", responses.len()))
        })?;

        self.total.commands += 1;
        self.since_last_state.commands += 1;
        self.since_last_state.last_command = data.clone();
        let step = Step {
            kind: Kind::Command,
            at,
            command: data,
            response: response.clone(),
            state: None,
        };
        self.record_or_compare(step).await?;
        Ok(response)
    }

    /// Calls `expire` or `membership_changed`. The old release may lack the method, so the call is
    /// not a step of the recording. The next comparison of the states shows its effect.
    async fn notify(
        &mut self,
        log_id: LogId,
        name: &str,
        method: impl FnOnce(&mut dyn StateMachine) -> BoxFuture<'_, Result<(), BoxError>>,
    ) -> Result<(), BoxError> {
        if !self.has_state || log_id.index > self.commit_index {
            return Ok(());
        }

        let at = Place { log_id, ..self.at };
        let command = name.to_owned();
        let result = catch_failure(method(self.machine())).await;
        self.stop_at_error(result.map_err(|reason| RehearsalError::Command { at, command, reason }))
    }

    /// Restores a snapshot during the replay of a log. The old release of the application records
    /// the resulting state, and the new one compares its own with it.
    ///
    /// The first call restores the snapshot from which the replay starts. Any later call is for a
    /// backup that was restored through the log, and is skipped if that entry was not committed.
    async fn restore(
        &mut self,
        meta: &SnapshotMeta,
        from: ByteReader,
    ) -> Result<(), RehearsalError> {
        let is_backup = self.has_state;
        if is_backup && meta.log_id.index > self.commit_index {
            return Ok(());
        }

        // A backup overwrites the state and any difference in it, so check that state first.
        self.check_last_state().await?;

        self.at.log_id = meta.log_id;

        // The optimized pass restores a backup with the methods that a running follower uses.
        let restored = if is_backup && self.pass == Pass::Optimized {
            catch_failure(check_and_restore(self.machine(), meta, from)).await
        } else {
            catch_failure(self.machine().restore(meta, from)).await
        };
        restored.map_err(failed("restore", self.at))?;
        self.has_state = true;

        self.record_or_compare(Step { kind: Kind::Restored, at: self.at, ..Step::default() }).await
    }

    async fn check_last_state(&mut self) -> Result<(), RehearsalError> {
        if !self.has_state {
            return Ok(());
        }
        self.record_or_compare(Step { kind: Kind::LastState, at: self.at, ..Step::default() }).await
    }

    /// Writes a step to the file, or compares it with the next one in the file.
    async fn record_or_compare(&mut self, mut step: Step) -> Result<(), RehearsalError> {
        let writer = match &mut self.mode {
            Mode::Compare(reader) => {
                let recorded = reader.read()?;
                return self.compare_step(step, recorded).await;
            }
            Mode::Record(writer) => writer,
        };

        let is_state_due = match step.kind {
            Kind::Command => writer.is_state_due(self.since_last_state.commands),
            Kind::End => false,
            Kind::LastState => self.since_last_state.commands > 0,
            Kind::Restored => true,
        };
        if is_state_due && let Some(machine) = self.machine.as_deref_mut() {
            step.state = Some(capture(machine, step.at).await?);
            self.since_last_state = Unchecked::default();
            self.total.states += 1;
        }
        writer.write(&step)
    }

    /// Compares a step of the replay, such as an applied command, with the same step as the old
    /// release of the application has recorded it. Only some recorded steps include the state.
    async fn compare_step(&mut self, step: Step, recorded: Step) -> Result<(), RehearsalError> {
        // Both releases must have replayed the same log.
        if !step.matches(&recorded) {
            return Err(RehearsalError::OtherData {
                recorded: recorded.to_string(),
                found: step.to_string(),
            });
        }

        // A different state is more important, and may be the reason for a different response.
        if let Some(state) = recorded.state {
            self.compare_state(state).await?;
        }

        // Only the basic pass has a response for every command.
        let compares_responses = self.release.compares_responses && self.pass == Pass::Basic;
        if !compares_responses || step.response == recorded.response {
            return Ok(());
        }

        // Different bytes may still decode to equal responses.
        let difference = match (self.release.diff_responses)(&step.response, &recorded.response) {
            Ok(None) => return Ok(()),
            Ok(Some(difference)) => difference,
            Err(error) => format!("it cannot be decoded: {}", Chain(&*error)),
        };
        let command = excerpt(&step.command);
        Err(RehearsalError::DifferentResponse { at: step.at, command, difference })
    }

    /// Compares the current state with a snapshot that the old release has recorded.
    async fn compare_state(&mut self, old_snapshot: Bytes) -> Result<(), RehearsalError> {
        // Errors name this place: the group, and the position that its state machine has reached.
        let at = self.at;

        // Any command since the last comparison may have caused a difference, so the error reports
        // their number and the last one.
        let Unchecked { commands, last_command } = std::mem::take(&mut self.since_last_state);
        // A state machine exists only while a group is replayed.
        let Some(machine) = self.machine.as_deref_mut() else { return Ok(()) };

        let new_snapshot = capture(machine, at).await?;
        self.total.states += 1;
        if new_snapshot == old_snapshot {
            return Ok(());
        }

        // Different bytes may still encode equal states. Compare the decoded values if their type
        // is known, or else the bytes after converting the old snapshot. Both comparisons describe
        // the difference, or return `None` if there is none.
        let difference = match self.release.diff_states {
            Some(decode_and_diff) => {
                // Decoding is a part of restoring a snapshot, so report a failure under that name.
                catch_failure(async { decode_and_diff(&new_snapshot, &old_snapshot) })
                    .await
                    .map_err(failed("restore", at))?
            }
            None => of_bytes(&new_snapshot, &self.convert_to_new_encoding(old_snapshot).await?),
        };
        let Some(difference) = difference else { return Ok(()) };
        Err(RehearsalError::DifferentState {
            at,
            commands,
            command: excerpt(&last_command),
            difference,
        })
    }

    /// Converts a snapshot of the old release to the encoding of this one.
    async fn convert_to_new_encoding(&mut self, old: Bytes) -> Result<Bytes, RehearsalError> {
        let mut machine = (self.release.open)();
        machine.attach(Arc::clone(&self.runtime));
        check_empty(&mut *machine, self.at).await?;

        let meta = SnapshotMeta { log_id: self.at.log_id, ..SnapshotMeta::default() };
        let restored = catch_failure(machine.restore(&meta, Box::pin(Cursor::new(old)))).await;
        restored.map_err(failed("restore", self.at))?;
        capture(&mut *machine, self.at).await
    }

    /// Keeps the first error for the caller of the rehearsal, and returns its text to stop the
    /// node.
    fn stop_at_error<T>(&mut self, result: Result<T, RehearsalError>) -> Result<T, BoxError> {
        result.map_err(|error| {
            let first_error = self.error.get_or_insert(error);
            first_error.to_string().into()
        })
    }
}

/// Returns an error if a newly opened state machine has a state, which a restore would destroy.
async fn check_empty(machine: &mut dyn StateMachine, at: Place) -> Result<(), RehearsalError> {
    let applied = catch_failure(machine.applied()).await.map_err(failed("restore", at))?;
    if applied != LogId::default() {
        return Err(RehearsalError::NotEmpty { applied });
    }
    Ok(())
}

/// Restores a backup as a running server does: with `restore_checked` if the state machine has
/// accepted and kept the state in `check`, and otherwise with `restore`.
async fn check_and_restore(
    machine: &mut dyn StateMachine,
    meta: &SnapshotMeta,
    mut from: ByteReader,
) -> Result<(), BoxError> {
    let mut state = Vec::new();
    read_all(&mut from, &mut state).await?;
    let state = Bytes::from(state);

    let checked = catch_failure(machine.check(Box::pin(Cursor::new(state.clone())))).await;
    if checked.is_ok() {
        let is_restored = machine.restore_checked(meta).await?;
        if is_restored {
            return Ok(());
        }
    }
    machine.restore(meta, Box::pin(Cursor::new(state))).await
}

async fn capture(machine: &mut dyn StateMachine, at: Place) -> Result<Bytes, RehearsalError> {
    let mut bytes = Vec::new();
    let write = async { machine.snapshot().await?.write_to(&mut bytes).await };
    catch_failure(write).await.map_err(failed("write", at))?;
    Ok(bytes.into())
}

/// Runs code of the application. Returns its error or its panic as text.
async fn catch_failure<T>(code: impl Future<Output = Result<T, BoxError>>) -> Result<T, String> {
    match AssertUnwindSafe(code).catch_unwind().await {
        Ok(result) => result.map_err(|error| Chain(&*error).to_string()),
        Err(panic) => Err(format!("it panicked: {}", panic_text(&*panic))),
    }
}

fn failed(action: &'static str, at: Place) -> impl FnOnce(String) -> RehearsalError {
    move |reason| RehearsalError::State { action, at, reason }
}
