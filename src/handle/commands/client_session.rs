//! The session of a client, which numbers its commands itself.

use bytes::Bytes;

use crate::error::NoLeader;
use crate::handle::Raft;
use crate::results::operations::{Applied, ProposeError};
use crate::runtime::yield_now;
use crate::state::sessions::CommandId;
use crate::storage::EntryKind;

/// A session of a client, which applies each command once and in the order of the calls. `H` is the
/// handle of the server: [`Raft`] or [`Node`](crate::Node).
///
/// Use it if the client repeats commands at another server, or after its own restart. Otherwise,
/// [`Config::exactly_once`](crate::Config::exactly_once) is enough.
///
/// ```no_run
/// # async fn example(raft: kontiki::Raft, other: kontiki::Raft) -> Result<(), kontiki::Error> {
/// let mut session = raft.session().await?;
/// session.propose("first").await?;
/// let id = session.next_id(); // The client stores it with its next command.
///
/// // After a restart of the client, or if the server has failed:
/// let mut session = other.resume_session(id);
/// session.propose("second").await?;
/// # Ok(())
/// # }
/// ```
///
/// All servers know the session. It expires if it is not used for
/// [`SessionLimits::timeout`](crate::SessionLimits::timeout).
///
/// # Errors
///
/// These errors of `propose` depend on the session:
///
/// - [`Unknown`](ProposeError::Unknown): propose the same command again. It keeps its number, so an
///   equal command is applied only once. If you propose another one instead, the session first
///   repeats the earlier one, which could otherwise be applied later. The same applies after the
///   future of a call was dropped.
/// - [`AlreadyApplied`](ProposeError::AlreadyApplied): an earlier call has applied the command, and
///   its response is not stored any more.
/// - [`SessionExpired`](ProposeError::SessionExpired): begin another session. The command was not
///   applied, unless an earlier call has returned `Unknown` for it.
///
/// If [`is_not_applied`](ProposeError::is_not_applied) is true for an error, the next command gets
/// the same number.
#[derive(Debug)]
pub struct Session<H> {
    pub(crate) handle: H,
    pub(crate) sequence: Sequence,
}

impl Raft {
    /// Begins a session in which a client applies each command once.
    ///
    /// # Errors
    ///
    /// See [`ProposeError`]. A retry is always safe.
    pub async fn session(&self) -> Result<Session<Self>, ProposeError> {
        let session = self.register_session().await?;
        let next = CommandId { session, number: 1 };
        Ok(Session { handle: self.clone(), sequence: Sequence::new(next) })
    }

    /// Continues a session, also one that began at another server. `next` is the last
    /// [`next_id`](Session::next_id) that the client has stored.
    ///
    /// The client may have proposed the command with this id before. The first command must then be
    /// the same one.
    #[must_use]
    pub fn resume_session(&self, next: CommandId) -> Session<Self> {
        Session { handle: self.clone(), sequence: Sequence::resume(next) }
    }
}

impl<H> Session<H> {
    /// Returns the id of the next command, with which a client can
    /// [resume](Raft::resume_session) the session. After an unknown outcome, it is the id of the
    /// command that must be proposed again.
    #[must_use]
    pub fn next_id(&self) -> CommandId {
        self.sequence.next
    }
}

impl Session<Raft> {
    /// Applies a command once, and returns its response.
    ///
    /// The node retries the command until its outcome is known, or until
    /// [`Config::request_timeout`](crate::Config::request_timeout). The position in the result is
    /// that of the last attempt.
    ///
    /// # Errors
    ///
    /// See [`Session`] and [`ProposeError`].
    pub async fn propose(&mut self, command: impl Into<Bytes>) -> Result<Applied, ProposeError> {
        self.sequence.propose(&self.handle, command.into()).await
    }
}

/// Numbers the commands of a session. The next number is used only when the outcome of the last one
/// is known, so that the commands are applied in order.
#[derive(Debug)]
pub(crate) struct Sequence {
    next: CommandId,
    /// The next command may have been applied, because its outcome was unknown.
    may_be_applied: bool,
    /// That command, unless it was proposed before the session was resumed.
    unresolved: Option<Bytes>,
}

impl Sequence {
    fn new(next: CommandId) -> Self {
        Self { next, may_be_applied: false, unresolved: None }
    }

    /// Continues a sequence whose next command the client may have proposed already.
    fn resume(next: CommandId) -> Self {
        Self { next, may_be_applied: true, unresolved: None }
    }

    /// Applies a command exactly once, under the next sequence number of the session. If the
    /// outcome of the previous command is unknown, an equal command counts as its retry.
    pub(crate) async fn propose(
        &mut self,
        raft: &Raft,
        command: Bytes,
    ) -> Result<Applied, ProposeError> {
        if self.may_be_applied {
            // An invalid command must not count as another attempt of the earlier one.
            raft.check_command(EntryKind::Session, &command)?;
        }

        // Resolve the earlier command first, because it still occupies the next number.
        if let Some(earlier) = self.unresolved.clone()
            && earlier != command
        {
            match self.attempt(raft, earlier).await {
                Ok(_) | Err(ProposeError::AlreadyApplied) => {}
                Err(ProposeError::Unknown) => return raft.advise(Err(not_proposed_error(raft))),
                Err(error) => return Err(error),
            }
        }

        self.attempt(raft, command).await
    }

    /// Proposes a command with the next sequence number of the session, by which the servers detect
    /// duplicates. Advances the number if the command was applied. If the outcome is unknown, keeps
    /// the command as `unresolved`, so that it is repeated before any other command.
    async fn attempt(&mut self, raft: &Raft, command: Bytes) -> Result<Applied, ProposeError> {
        // Record the command first, because the future may be dropped while it is pending.
        let had_unknown_attempt = self.may_be_applied;
        let is_new = self.unresolved.is_none();
        self.may_be_applied = true;
        self.unresolved = Some(command.clone());

        let result = raft.propose_once(self.next, command).await;

        match &result {
            Ok(_) | Err(ProposeError::AlreadyApplied) => {
                self.next.number += 1;
                self.may_be_applied = false;
                self.unresolved = None;
            }
            // An invalid command can never succeed. Unless this call repeats an unresolved command,
            // restore the earlier state, or the invalid command would block all later ones.
            Err(ProposeError::Encoding { .. } | ProposeError::TooLarge { .. }) if is_new => {
                self.may_be_applied = had_unknown_attempt;
                self.unresolved = None;
            }
            // This attempt had no effect, but an earlier one may have applied the command.
            Err(error) if error.is_not_applied() && had_unknown_attempt => {
                // A stopped node fails at once. Yield, so that a caller that retries in a loop does
                // not block the executor.
                yield_now().await;
                return Err(ProposeError::Unknown);
            }
            // No attempt had an effect, so the next command gets the same number.
            Err(error) if error.is_not_applied() => {
                self.may_be_applied = false;
                self.unresolved = None;
            }
            // The outcome is unknown, so the command stays unresolved.
            Err(_) => {}
        }
        result
    }
}

/// Returns the error for a new command while the outcome of the previous one stays unknown.
///
/// `Unknown` would be wrong, because the new command was not proposed. `NoLeader` says that and
/// invites a retry, so it must not hide that this server will never accept a command again.
fn not_proposed_error(raft: &Raft) -> ProposeError {
    if let Some(reason) = raft.shared().stop_reason() {
        return reason.into();
    }
    match raft.shared().with_state(|state| state.removed) {
        Some(removed) => ProposeError::Removed(removed),
        None => NoLeader::default().into(),
    }
}
