//! What every command passes before its first attempt: validation, admission and its envelope.
//!
//! Retries do not come here again. So a shutdown waits for them, and never reports a command as
//! not applied after an attempt with an unknown outcome.

use std::pin::Pin;
use std::time::Instant;

use bytes::Bytes;

use super::results::Results;
use crate::common::gate::Pass;
use crate::driver::shared::load::WaitPermit;
use crate::handle::Raft;
use crate::results::operations::ProposeError;
use crate::runtime::{Timer, yield_now};
use crate::storage::EntryKind;

/// The commands of a call, which may be proposed. A shutdown waits until this value is dropped.
pub(super) struct Prepared<'a> {
    /// The kind of entry to propose. `None` if the commands need
    /// [`prepare_after_wait`](Raft::prepare_after_wait) first.
    pub(super) kind: Option<EntryKind>,
    _pass: CallPass<'a>,
}

/// Counts a call as pending until it is dropped.
pub(in crate::handle) struct CallPass<'a> {
    _pass: Pass<'a>,
    _wait: WaitPermit<'a>,
}

/// The reason why no command of a call is proposed.
pub(in crate::handle) struct Refusal {
    /// The invalid command, unless the error concerns all of them.
    index: Option<usize>,
    error: Box<ProposeError>,
    /// Delays the error.
    pause: Option<Pin<Box<dyn Timer>>>,
}

impl Raft {
    /// Validates commands, admits them, and replaces them by their envelopes.
    #[inline]
    pub(super) fn prepare(
        &self,
        kind: EntryKind,
        commands: &mut [Bytes],
    ) -> Result<Prepared<'_>, Refusal> {
        for (index, command) in commands.iter().enumerate() {
            self.check_command(kind, command).map_err(Refusal::at(index))?;
        }
        let pass = self.begin_call()?;

        if self.must_await_envelopes() {
            return Ok(Prepared { kind: None, _pass: pass });
        }
        let kind = self.wrap_all(kind, commands)?;
        Ok(Prepared { kind: Some(kind), _pass: pass })
    }

    /// Like [`prepare`](Self::prepare), but waits for the versions of the cluster if necessary.
    /// Also returns the kind of entry with which the commands must be proposed.
    pub(super) async fn prepare_completely(
        &self,
        kind: EntryKind,
        commands: &mut [Bytes],
        deadline: Instant,
    ) -> Result<(EntryKind, Prepared<'_>), Refusal> {
        let prepared = self.prepare(kind, commands)?;
        let kind = match prepared.kind {
            Some(kind) => kind,
            None => Box::pin(self.prepare_after_wait(kind, commands, deadline)).await?,
        };
        Ok((kind, prepared))
    }

    /// Completes the preparation of the first commands of a state machine with a companion.
    pub(super) async fn prepare_after_wait(
        &self,
        kind: EntryKind,
        commands: &mut [Bytes],
        deadline: Instant,
    ) -> Result<EntryKind, Refusal> {
        self.await_envelopes(deadline).await?;
        self.wrap_all(kind, commands)
    }

    /// Counts a call as pending until the result is dropped. Returns an error if the node
    /// [drains](Self::run_until), if its state is outvoted, or if too many calls wait for a leader.
    #[inline]
    pub(in crate::handle) fn begin_call(&self) -> Result<CallPass<'_>, Refusal> {
        let Some(pass) = self.shared().commands.enter() else {
            return Err(ProposeError::from(self.stop_reason()).into());
        };
        if let Err(error) = self.check_fence() {
            let pause = Some(self.pause_before_refusal());
            return Err(Refusal { pause, ..ProposeError::from(error).into() });
        }

        match self.advise(self.shared().load.permit_wait().map_err(ProposeError::from)) {
            Ok(wait) => Ok(CallPass { _pass: pass, _wait: wait }),
            Err(error) => Err(Refusal { pause: Some(self.pause_before_refusal()), ..error.into() }),
        }
    }

    /// Replaces commands by their envelopes, if the cluster uses envelopes. Returns the kind of
    /// entry to propose.
    #[inline]
    fn wrap_all(&self, kind: EntryKind, commands: &mut [Bytes]) -> Result<EntryKind, Refusal> {
        let kind = self.current_kind(kind);
        if kind.is_envelope() {
            for (index, command) in commands.iter_mut().enumerate() {
                let plain = std::mem::take(command);
                *command = self.wrap(kind, plain).map_err(Refusal::at(index))?;
            }
        }
        Ok(kind)
    }
}

impl Refusal {
    fn at(index: usize) -> impl FnOnce(ProposeError) -> Self {
        move |error| Self { index: Some(index), error: Box::new(error), pause: None }
    }

    /// Returns the results of a call with `count` commands.
    pub(super) async fn into_results(self, count: usize) -> Results {
        if let Some(index) = self.index {
            return self.error.reject_all(index, count);
        }
        vec![Err(self.into_error().await); count]
    }

    pub(in crate::handle) async fn into_error(self) -> ProposeError {
        match self.pause {
            Some(pause) => pause.await,
            // A caller that retries in a loop would keep the node from finishing its shutdown.
            None => yield_now().await,
        }
        *self.error
    }
}

impl From<ProposeError> for Refusal {
    fn from(error: ProposeError) -> Self {
        Self { index: None, error: Box::new(error), pause: None }
    }
}
