//! The first attempt of a single command with `exactly_once`.
//!
//! Nearly every command succeeds at once, so this attempt costs little more than a command without
//! a session. The retries in `sessions.rs`, which allocate a future and several lists, take over
//! after any other result, or when the caller drops the future.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;

use super::detached::Detached;
use super::own_session::{FirstResult, Numbered, OwnSession};
use super::results::only;
use super::send::TimeLimit;
use crate::common::oneshot::Receiver;
use crate::handle::Raft;
use crate::results::operations::{Applied, ProposeError};
use crate::state::sessions::{Outcome, encode_command};
use crate::storage::EntryKind;

type ProposeResult = Result<Applied, ProposeError>;

/// A command in the session of its node. It is no `async fn`, whose future would be several times
/// as large, also for callers without `exactly_once`.
pub(in crate::handle) struct ExactlyOnce<'a> {
    raft: &'a Raft,
    kind: EntryKind,
    stage: Stage,
}

enum Stage {
    Done,
    FirstAttempt(Attempt),
    Retries(Detached<ProposeResult>),
}

/// A command that the node has received.
struct Attempt {
    command: Bytes,
    numbered: Numbered,
    response: Receiver<ProposeResult>,
}

impl Raft {
    /// Applies a valid command once, in the session of this node.
    pub(in crate::handle) fn propose_exactly_once(
        &self,
        session: &OwnSession,
        kind: EntryKind,
        command: Bytes,
    ) -> ExactlyOnce<'_> {
        let Some(numbered) = session.try_number(self.deadline()) else {
            // The session is not registered yet. Only the retries can wait for it.
            let stage = Stage::Retries(self.retries(kind, command, None));
            return ExactlyOnce { raft: self, kind, stage };
        };

        let entry = encode_command(numbered.id(), &command);
        let deadline = Some(numbered.deadline);
        let stage = match self.send_entry(kind, entry, TimeLimit::UntilApplied, deadline) {
            Ok(response) => Stage::FirstAttempt(Attempt { command, numbered, response }),
            Err(error) => {
                let first = FirstResult { numbered, result: Err(error) };
                Stage::Retries(self.retries(kind, command, Some(first)))
            }
        };
        ExactlyOnce { raft: self, kind, stage }
    }

    /// Returns a future that retries a command, after the `first` attempt if there was one.
    fn retries(
        &self,
        kind: EntryKind,
        command: Bytes,
        first: Option<FirstResult>,
    ) -> Detached<ProposeResult> {
        let raft = self.clone();
        Detached::new(&self.handle.runtime, |presence| async move {
            let session = raft.handle.own_session.as_ref().expect("the node has `exactly_once`");
            only(raft.propose_in_session(session, kind, &[command], first, None, &presence).await)
        })
    }
}

impl Future for ExactlyOnce<'_> {
    type Output = ProposeResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<ProposeResult> {
        let response = match &mut self.stage {
            Stage::Done => return Poll::Pending,
            Stage::FirstAttempt(attempt) => ready!(Pin::new(&mut attempt.response).poll(cx)),
            Stage::Retries(retries) => return Pin::new(retries).poll(cx),
        };

        // A runtime that shuts down drops the node's task, so the outcome is unknown.
        let result = self.raft.advise(response.unwrap_or(Err(ProposeError::Unknown)));
        let attempt = self.take_attempt().expect("the first attempt has just ended");
        if let Ok(Applied { log_id, response }) = &result
            && let Outcome::Response(response) = Outcome::decode(response)
        {
            return Poll::Ready(Ok(Applied { log_id: *log_id, response }));
        }

        // After any other result, the retries decide how to continue.
        let first = Some(FirstResult { numbered: attempt.numbered, result });
        self.stage = Stage::Retries(self.raft.retries(self.kind, attempt.command, first));
        self.poll(cx)
    }
}

impl ExactlyOnce<'_> {
    fn take_attempt(&mut self) -> Option<Attempt> {
        match std::mem::replace(&mut self.stage, Stage::Done) {
            Stage::FirstAttempt(attempt) => Some(attempt),
            Stage::Done | Stage::Retries(_) => None,
        }
    }
}

/// Continues in the background, as the retries do. The number of a command that fails would
/// otherwise stay unapplied, which ends the session.
impl Drop for ExactlyOnce<'_> {
    fn drop(&mut self) {
        let Some(Attempt { command, numbered, response }) = self.take_attempt() else { return };
        response.abandon();

        let raft = self.raft.clone();
        let kind = self.kind;
        self.raft.runtime().spawn(Box::pin(async move {
            let result = response.await.unwrap_or(Err(ProposeError::Unknown));
            // The dropped retries continue in the background, and know that nobody waits for them.
            drop(raft.retries(kind, command, Some(FirstResult { numbered, result })));
        }));
    }
}
