//! The first attempt of a single command with `exactly_once`.
//!
//! Nearly every command succeeds at once, so this attempt costs little more than a command without
//! a session. The retries in `sessions.rs`, which allocate a future and several lists, take over
//! after any other result, or when the caller drops the future.

use bytes::Bytes;

use super::Raft;
use super::sessions::{Detached, Numbered, OwnSession};
use super::units::only;
use crate::common::oneshot::Receiver;
use crate::results::operations::{Applied, ProposeError};
use crate::state::sessions::{Outcome, encode_command};
use crate::storage::EntryKind;

type ProposeResult = Result<Applied, ProposeError>;

impl Raft {
    /// Applies a valid command once, in the session of this node.
    pub(super) async fn propose_exactly_once(
        &self,
        own: &OwnSession,
        command: Bytes,
    ) -> ProposeResult {
        let Some(numbered) = own.try_number(self.deadline()) else {
            return self.with_retries(command, None).await;
        };
        let (entry, deadline) = (encode_command(numbered.id(), &command), numbered.deadline);
        let response = match self.send_entry_until(EntryKind::Session, entry, false, Some(deadline))
        {
            Ok(response) => response,
            Err(error) => return self.with_retries(command, Some((numbered, Err(error)))).await,
        };
        let mut pending = Pending { raft: self, attempt: None };
        let attempt = pending.attempt.insert(Attempt { command, numbered, response });
        let result = self.response_to(attempt).await;
        let Attempt { command, numbered, .. } = pending.attempt.take().expect("it was inserted");
        if let Ok(Applied { log_id, response }) = &result
            && let Outcome::Response(response) = Outcome::decode(response)
        {
            return Ok(Applied { log_id: *log_id, response });
        }
        self.with_retries(command, Some((numbered, result))).await
    }

    async fn response_to(&self, attempt: &mut Attempt) -> ProposeResult {
        // A runtime that shuts down drops the node's task, so the outcome is unknown.
        self.advise((&mut attempt.response).await.unwrap_or(Err(ProposeError::Unknown)))
    }

    fn with_retries(
        &self,
        command: Bytes,
        first: Option<(Numbered, ProposeResult)>,
    ) -> Detached<ProposeResult> {
        let raft = self.clone();
        Detached::new(&self.handle.runtime, async move {
            let own = raft.handle.own_session.as_ref().expect("the node has `exactly_once`");
            only(raft.propose_in(own, &[command], first).await)
        })
    }
}

/// A command that the node has received.
struct Attempt {
    command: Bytes,
    numbered: Numbered,
    response: Receiver<ProposeResult>,
}

/// Continues an attempt in the background if its caller is dropped. The number of a command that
/// fails would otherwise stay unapplied, which ends the session.
struct Pending<'a> {
    raft: &'a Raft,
    attempt: Option<Attempt>,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        let Some(mut attempt) = self.attempt.take() else { return };
        let raft = self.raft.clone();
        self.raft.runtime().spawn(Box::pin(async move {
            let result = raft.response_to(&mut attempt).await;
            // Nobody waits for the result.
            let _ = raft.with_retries(attempt.command, Some((attempt.numbered, result))).await;
        }));
    }
}
