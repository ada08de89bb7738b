//! Errors of the application, which all its servers share until a corrected release starts, and
//! the speed of its state machine.

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures::io::AsyncReadExt as _;
use kontiki::runtime::ByteReader;
use kontiki::{BoxError, Command, Decoder, LogId, NodeId};

/// The current errors. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Application(Arc<Mutex<Errors>>);

#[derive(Debug, Default)]
struct Errors {
    /// Saved states cannot be read back.
    loses_state: bool,
    failure: Option<Failure>,
    /// The servers whose state machine does not return.
    hanging: BTreeSet<NodeId>,
}

/// A command that no server can apply.
#[derive(Clone, Copy, Debug)]
struct Failure {
    /// `None` until a server applies the next command.
    at: Option<LogId>,
    panics: bool,
}

impl Application {
    /// Makes the state unreadable for snapshots that begin from now on.
    pub(crate) fn lose_state(&self) {
        self.lock().loses_state = true;
    }

    /// Makes all servers fail at the next command that one of them applies.
    pub(crate) fn fail_at_next_command(&self, panics: bool) {
        self.lock().failure = Some(Failure { at: None, panics });
    }

    pub(crate) fn set_hanging(&self, id: NodeId, hangs: bool) {
        let hanging = &mut self.lock().hanging;
        if hangs {
            hanging.insert(id);
        } else {
            hanging.remove(&id);
        }
    }

    pub(crate) fn hangs(&self, id: NodeId) -> bool {
        self.lock().hanging.contains(&id)
    }

    /// Corrects all errors. Returns whether there was one for which the servers must restart.
    pub(crate) fn correct(&self) -> bool {
        let errors = std::mem::take(&mut *self.lock());
        errors.loses_state || errors.failure.is_some()
    }

    pub(crate) fn has_errors(&self) -> bool {
        let errors = self.lock();
        errors.loses_state || errors.failure.is_some() || !errors.hanging.is_empty()
    }

    pub(crate) fn can_save_state(&self) -> bool {
        !self.lock().loses_state
    }

    /// Removes the command that cannot be applied, and all later ones.
    pub(crate) fn take_failing(&self, commands: &mut Vec<Command>) -> Option<FailingCommand> {
        let mut errors = self.lock();
        let failure = errors.failure.as_mut()?;
        let at = *failure.at.get_or_insert(commands.first()?.log_id);
        let first = commands.iter().position(|command| command.log_id == at)?;
        let command = commands.drain(first..).next()?;
        Some(FailingCommand { command, panics: failure.panics })
    }

    fn lock(&self) -> MutexGuard<'_, Errors> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The time that each state machine of a group needs for one command. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct ApplyTime(Arc<Mutex<Duration>>);

impl ApplyTime {
    pub(crate) fn set(&self, time: Duration) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = time;
    }

    pub(crate) fn get(&self) -> Duration {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) struct FailingCommand {
    pub(crate) command: Command,
    panics: bool,
}

impl FailingCommand {
    /// Fails as an application would.
    pub(crate) fn apply(&self) -> BoxError {
        self.command.started();
        if self.panics {
            // Unlike `panic!`, this prints nothing.
            resume_unwind(Box::new("the application has an error"));
        }
        "the application has an error".into()
    }
}

/// Finds snapshots that begin with [`UNREADABLE`].
#[derive(Debug)]
pub(crate) struct StateDecoder;

#[async_trait]
impl Decoder for StateDecoder {
    fn check_command(&self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }

    async fn check_snapshot(&self, mut snapshot: ByteReader) -> Result<(), BoxError> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes).await?;
        check_readable(&bytes)
    }
}

/// Returns an error if a snapshot cannot be restored.
pub(crate) fn check_readable(snapshot: &[u8]) -> Result<(), BoxError> {
    if snapshot.starts_with(&UNREADABLE) { Err("the state is unreadable".into()) } else { Ok(()) }
}

/// The beginning of a snapshot that cannot be restored. Others begin with a log index.
pub(crate) const UNREADABLE: [u8; 8] = [0xff; 8];
