//! Clients that repeat their commands in sessions. Each command must be applied once nevertheless.

use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use futures::future::join;
use futures::lock::Mutex;
use kontiki::{Applied, CommandId, LogId, ProposeError, Raft, SessionId, SessionLimits};
use serde::{Deserialize, Serialize};

use crate::checker::{Checker, Invariant};
use crate::client::Client;
use crate::cluster::{Cluster, State};

/// The limits of the sessions in a run.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
#[expect(clippy::exhaustive_structs, reason = "saved cases are edited by hand")]
pub struct SessionOptions {
    /// The time after which an unused session expires, in milliseconds.
    pub timeout_ms: u64,
    /// The maximum number of sessions.
    pub max_sessions: u32,
    /// The maximum size of stored responses in bytes.
    pub max_response_bytes: u64,
}

impl SessionOptions {
    pub(crate) fn draw_limits(rng: &mut Rng) -> Self {
        Self {
            timeout_ms: if rng.bool() { 60_000 } else { 5_000 },
            // With fewer sessions than servers and clients, they would replace each other's.
            max_sessions: if rng.bool() { MANY_SESSIONS } else { 20 },
            max_response_bytes: if rng.bool() { 20_000 } else { 500 },
        }
    }
}

impl From<SessionOptions> for SessionLimits {
    fn from(options: SessionOptions) -> Self {
        Self {
            timeout: Duration::from_millis(options.timeout_ms),
            max_sessions: options.max_sessions,
            max_response_bytes: options.max_response_bytes,
        }
    }
}

/// The session of a client, which is registered before its first command.
#[derive(Default)]
pub(crate) struct ClientSession(Mutex<Option<(CommandId, Duration)>>);

impl ClientSession {
    /// Returns the id of the next command, and a time before the last use of the session.
    async fn next(
        &self,
        cluster: &Cluster,
        raft: &Raft,
    ) -> Result<(CommandId, Duration), ProposeError> {
        let mut last = self.0.lock().await;
        let (session, number, used_at) = match *last {
            Some((last, used_at)) => (last.session, last.number + 1, used_at),
            None => {
                let began = cluster.sim.elapsed();
                (cluster.register(raft).await?, 1, began)
            }
        };
        let next = (CommandId { session, number }, used_at);
        *last = Some(next);
        Ok(next)
    }

    /// Records that a command which was proposed at this time was applied.
    async fn used(&self, session: SessionId, at: Duration) {
        if let Some((last, used_at)) = &mut *self.0.lock().await
            && last.session == session
        {
            *used_at = at.max(*used_at);
        }
    }

    async fn forget(&self, session: SessionId) {
        self.0.lock().await.take_if(|(last, _)| last.session == session);
    }
}

impl Cluster {
    /// Registers a session, in some runs at the same moment as another one. An error also applies
    /// to the command that needs the session.
    async fn register(&self, raft: &Raft) -> Result<SessionId, ProposeError> {
        let register = || self.call(raft.id(), "register", raft.register_session());
        let result = if self.options.drops_calls {
            let (_, second) = join(register(), register()).await;
            second
        } else {
            register().await
        };

        match result {
            Some(Ok(session)) => Ok(session),
            Some(Err(error)) if error.is_not_applied() => Err(error),
            // Only the outcome of the registration is unknown. The command was not proposed.
            Some(Err(_)) | None => Err(kontiki::NoLeader::default().into()),
        }
    }

    /// Checks a session that has expired, although it was used after `used_at`.
    pub(crate) fn check_expiry(&self, used_at: Duration) {
        let Some(limits) = self.options.sessions else { return };
        let unused = self.sim.elapsed() - used_at;
        // The clocks of leaders may be fast, and the log time advances in steps.
        let may_expire = unused >= Duration::from_millis(limits.timeout_ms) / 2
            || limits.max_sessions < MANY_SESSIONS
            || self.checker.has_replaced_state();
        self.checker.lock().check(Invariant::SessionsLast, may_expire, || {
            format!("a session has expired {unused:?} after its last use")
        });
    }
}

impl Client {
    /// Proposes a command. In runs with sessions, half of the clients have a session of their own,
    /// and the others use those of the servers. Returns `None` if a call does not end.
    pub(crate) async fn propose_once(
        &self,
        raft: &Raft,
        number: u64,
        command: Bytes,
    ) -> Option<Result<Applied, ProposeError>> {
        let cluster = &self.cluster;
        let has_sessions = cluster.options.sessions.is_some();
        let result = if has_sessions && self.number.is_multiple_of(2) {
            match self.session.next(cluster, raft).await {
                Ok((id, used_at)) => self.propose_until_known(raft, id, used_at, command).await,
                Err(error) => Some(Err(error)),
            }
        } else {
            let proposed = cluster.unless_outvoted(raft, raft.propose(command));
            cluster.call(raft.id(), "propose", proposed).await
        };
        self.check_result(number, result)
    }

    /// Checks the result of a command that may have been proposed in a session.
    pub(crate) fn check_result(
        &self,
        number: u64,
        mut result: Option<Result<Applied, ProposeError>>,
    ) -> Option<Result<Applied, ProposeError>> {
        let cluster = &self.cluster;
        match &mut result {
            // The result has the position of the last attempt, but an earlier one may have applied
            // the command.
            Some(Ok(applied)) if cluster.options.sessions.is_some() => {
                applied.log_id = cluster.checker.first_position(number, applied.log_id);
            }
            Some(Err(ProposeError::AlreadyApplied)) => {
                cluster.checker.sometimes("a response was not stored any more");
                cluster.checker.check_applied(number);
            }
            Some(Err(ProposeError::SessionExpired)) => {
                cluster.checker.sometimes("a session had expired");
            }
            _ => {}
        }
        result
    }

    /// Proposes a command at `first`, and retries with the same `id` at the running servers, up to
    /// `MAX_ATTEMPTS` attempts in total. The session must apply the command at most once.
    ///
    /// `used_at` is a lower bound for the last use of the session, to check that it does not expire
    /// too early. If no attempt is conclusive and one has timed out, the error is `Unknown`.
    async fn propose_until_known(
        &self,
        first: &Raft,
        id: CommandId,
        used_at: Duration,
        command: Bytes,
    ) -> Option<Result<Applied, ProposeError>> {
        let cluster = &self.cluster;
        let began = self.cluster.sim.elapsed();
        let up = cluster.numbers(|state| state == State::Up);
        let running_nodes = up.into_iter().filter_map(|n| cluster.raft(n));

        let mut may_be_applied = false;
        let mut result = None;
        for raft in std::iter::once(first.clone()).chain(running_nodes).take(MAX_ATTEMPTS) {
            let proposed = cluster.unless_outvoted(&raft, raft.propose_once(id, command.clone()));
            result = cluster.call(raft.id(), "propose once", proposed).await;
            match &result {
                Some(Ok(applied)) => {
                    self.session.used(id.session, began).await;
                    // Every fourth command also tests the deduplication.
                    if id.number.is_multiple_of(4) {
                        self.repeat(first, id, command, &applied.response).await;
                    }
                    return result;
                }
                Some(Err(ProposeError::SessionExpired)) => {
                    cluster.check_expiry(used_at);
                    self.session.forget(id.session).await;
                    return result;
                }
                // This attempt certainly had no effect. Try the next server.
                Some(Err(error)) if error.is_not_applied() => {}
                // `None` means that the call has not returned in time.
                Some(Err(ProposeError::Unknown)) | None => may_be_applied = true,
                // All other errors are final.
                Some(Err(_)) => return result,
            }
        }

        // A rejection of the last attempt says nothing about the earlier ones.
        if may_be_applied { Some(Err(ProposeError::Unknown)) } else { result }
    }

    /// Proposes an applied command again. It must return the same response.
    async fn repeat(&self, raft: &Raft, id: CommandId, command: Bytes, response: &Bytes) {
        let checker = &self.cluster.checker;
        let proposed = raft.propose_once(id, command);
        let repeated = self.cluster.call(raft.id(), "repeat", proposed).await;
        let Some(Ok(repeated)) = repeated else { return };

        checker.sometimes("a repeated command returned its stored response");
        let is_same = repeated.response == *response || checker.has_replaced_state();
        checker.lock().check(Invariant::AtMostOnce, is_same, || {
            format!("the response to the repeated command {id:?} is not the first one")
        });
    }
}

impl Checker {
    /// Returns the position at which a command was applied, if this was before `last`, the position
    /// of its last attempt.
    fn first_position(&self, command: u64, last: LogId) -> LogId {
        self.position(command).filter(|position| *position < last).unwrap_or(last)
    }

    /// Checks a command that a server has reported as already applied.
    fn check_applied(&self, command: u64) {
        let is_applied = self.position(command).is_some();
        self.lock().check(Invariant::NothingLost, is_applied, || {
            format!("command {command} was reported as already applied, but was not applied")
        });
    }
}

/// The maximum number of servers at which a client proposes a command.
const MAX_ATTEMPTS: usize = 4;
/// A limit on sessions that no run reaches.
const MANY_SESSIONS: u32 = 10_000;
