//! Clients that drop a call before it ends, and continue with the next one. In runs with sessions,
//! half of them use a [`Session`], and the others those of the servers.

use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use kontiki::runtime::Runtime as _;
use kontiki::{ProposeError, Raft, Session};

use crate::client::Client;
use crate::releases::needs;

/// A session that numbers the commands of a client.
pub(crate) struct OrderedSession {
    session: Session<Raft>,
    raft: Raft,
    /// A time before its last use.
    used_at: Duration,
}

impl Client {
    /// Tests cancellation: proposes a command, and drops the future if it is not ready after a
    /// random time. Returns whether the command is known to be applied.
    pub(crate) async fn write_or_drop(&mut self, raft: &Raft) -> bool {
        // Some clients number their commands in a session, and must then use the server that has
        // opened it. The session is taken out of `kept_session` for this call.
        let mut open_session = self.take_session(raft).await;
        let raft = open_session.as_ref().map_or(raft, |open| &open.raft).clone();

        // Draw a command. Its number encodes the release that all servers need for it.
        let prepared = self.prepare();
        let began = self.cluster.sim.elapsed();
        let (pending, command) = self.begin(&raft, prepared);
        let required_release = needs(pending.number);
        if let Err(error) = self.ensure_version(&raft, required_release).await {
            self.kept_session = open_session;
            return self.finish(&raft, &pending, Some(Err(error)));
        }

        let max_wait = self.draw_wait();
        let result = match &mut open_session {
            Some(open) => self.unless_dropped(max_wait, open.session.propose(command)).await,
            None => self.unless_dropped(max_wait, raft.propose(command)).await,
        };

        self.keep_session_unless_expired(open_session, result.as_ref(), began);

        if result.is_none() {
            // The call was dropped. Without a report, the outcome of its command stays unknown.
            return false;
        }
        // If the session has retried, this corrects the log position to the first application.
        let result = self.check_result(pending.number, result);
        self.finish(&raft, &pending, result)
    }

    /// Puts the session back for the next command, or checks that it has not expired too early.
    /// Only a successful call proves that the session was used after `began`.
    fn keep_session_unless_expired<T>(
        &mut self,
        ordered: Option<OrderedSession>,
        result: Option<&Result<T, ProposeError>>,
        began: Duration,
    ) {
        match (result, ordered) {
            (Some(Err(ProposeError::SessionExpired)), Some(ordered)) => {
                self.cluster.check_expiry(ordered.used_at);
            }
            (Some(Ok(_)), Some(ordered)) => {
                self.kept_session = Some(OrderedSession { used_at: began, ..ordered });
            }
            (_, ordered) => self.kept_session = ordered,
        }
    }

    /// Returns the time for which the client waits: often that of a few messages, or none.
    pub(crate) fn draw_wait(&mut self) -> Duration {
        match self.rng.u8(..6) {
            0 => Duration::ZERO,
            1..=2 => Duration::from_micros(self.rng.u64(..4 * self.cluster.options.delay_us)),
            _ => 8 * self.cluster.options.election_timeout(),
        }
    }

    /// Waits for a call. Drops it and returns `None` if it takes longer than `max_wait`.
    pub(crate) async fn unless_dropped<T>(
        &self,
        max_wait: Duration,
        call: impl Future<Output = T>,
    ) -> Option<T> {
        let process = self.cluster.sim.process(self.process());
        match select(pin!(call), process.timer(process.now() + max_wait)).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => {
                self.cluster.checker.sometimes("a call was dropped");
                None
            }
        }
    }

    /// Takes the session of this client if it uses one. Begins another one if the node has stopped.
    async fn take_session(&mut self, raft: &Raft) -> Option<OrderedSession> {
        if self.cluster.options.sessions.is_none() || !self.number.is_multiple_of(2) {
            return None;
        }

        let is_usable = |known: &OrderedSession| {
            let status = known.raft.status();
            status.stop_reason.is_none() && status.removed.is_none()
        };
        if let Some(known) = self.kept_session.take().filter(is_usable) {
            return Some(known);
        }

        let used_at = self.cluster.sim.elapsed();
        // The result of a call is hashed, so it must not contain a handle.
        let mut session = None;
        let beginning = async { raft.session().await.map(|begun| session = Some(begun)) };
        self.cluster.call(raft.id(), "session", beginning).await?.ok()?;
        Some(OrderedSession { session: session?, raft: raft.clone(), used_at })
    }
}
