//! Commands that are applied once, although they are retried.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::atomic_batch::BatchAttempt;
use super::own_session::{FirstResult, OwnSession, Registered};
use super::results::{Results, count_applied, only};
use crate::common::id::SessionId;
use crate::driver::{InternalEntry, Presence};
use crate::error::NoLeader;
use crate::handle::Raft;
use crate::results::operations::{Applied, ProposeError};
use crate::state::sessions::{CommandId, NUMBER_ZERO, Outcome, encode_command};
use crate::storage::EntryKind;

impl Raft {
    /// Registers a session, in which each command is applied once. Returns its random id.
    ///
    /// A client registers one session and numbers its commands; see
    /// [`propose_once`](Self::propose_once). [`session`](Self::session) does both. All servers know
    /// the session, also after a restart and in a [backup](Self::backup). An unused session expires
    /// after [`SessionLimits::timeout`](crate::SessionLimits::timeout).
    ///
    /// # Errors
    ///
    /// See [`ProposeError`]. A retry is always safe.
    #[doc(alias("SyncGetSession"))]
    pub async fn register_session(&self) -> Result<SessionId, ProposeError> {
        match self.begin_call() {
            Ok(_pass) => self.register_with_pass().await,
            Err(refusal) => Err(refusal.into_error().await),
        }
    }

    /// Registers a session for a call that has passed [`begin_call`](Self::begin_call).
    pub(super) async fn register_with_pass(&self) -> Result<SessionId, ProposeError> {
        let runtime = self.runtime();
        let session = SessionId::from_random(runtime.random(), runtime.random());
        let entry = InternalEntry::RegisterSession { session, limits: self.handle.session_limits };

        let entries = [entry.encode()];
        let presence = Presence::default();
        let attempts =
            self.retry(EntryKind::System, &entries, self.deadline(), None, &presence).await;
        only(attempts.results).map(|_| session)
    }

    /// Applies the command `id` once, and returns its response.
    ///
    /// The node retries the command until its outcome is known, or until
    /// [`Config::request_timeout`](crate::Config::request_timeout). Afterwards, the client can
    /// propose it again with the same id, also on another server: a command that was applied before
    /// returns the stored response. Only the id is compared: **another command with a used id is
    /// not applied, and returns the response of the first one.**
    ///
    /// The position in the result is that of the last attempt.
    ///
    /// # Errors
    ///
    /// See [`ProposeError`]. After [`ProposeError::Unknown`], retry with the same id. The
    /// [outcome](ProposeError::outcome) of an error says nothing about earlier calls with this id.
    pub async fn propose_once(
        &self,
        id: CommandId,
        command: impl Into<Bytes>,
    ) -> Result<Applied, ProposeError> {
        if id.number == 0 {
            return Err(ProposeError::Encoding { reason: NUMBER_ZERO.to_owned() });
        }

        let mut commands = [command.into()];
        let deadline = self.deadline();
        let preparing = self.prepare_completely(EntryKind::Session, &mut commands, deadline);
        // A graceful shutdown waits until `_prepared` is dropped.
        let (kind, _prepared) = match preparing.await {
            Ok(prepared) => prepared,
            Err(refusal) => return only(refusal.into_results(1).await),
        };

        let entry = encode_command(id, &commands[0]);
        let attempts = self.retry(kind, &[entry], deadline, None, &Presence::default()).await;
        only(attempts.outcomes())
    }

    /// Applies commands exactly once and in order, and returns one result per command.
    ///
    /// Each command gets a sequence number in the session of this node, by which the servers detect
    /// retries. If the session has expired, the remaining commands continue in a new one.
    ///
    /// `first_attempt` is set if the caller has already numbered and proposed a single command,
    /// which then keeps its deadline. Other calls end at `deadline`, or after the request timeout.
    pub(super) async fn propose_in_session(
        &self,
        own_session: &OwnSession,
        kind: EntryKind,
        commands: &[Bytes],
        mut first_attempt: Option<FirstResult>,
        deadline: Option<Instant>,
        presence: &Presence,
    ) -> Results {
        let deadline = match &first_attempt {
            Some(first_attempt) => first_attempt.numbered.deadline,
            None => deadline.unwrap_or_else(|| self.deadline()),
        };

        let mut results = Results::new();
        loop {
            // Number the remaining commands, unless the first attempt has done so.
            let remaining = &commands[results.len()..];
            let (session, numbers, first_results) = match first_attempt.take() {
                Some(FirstResult { numbered, result }) => {
                    (numbered.session, vec![numbered.number], Some(vec![result]))
                }
                None => match self.registered_session(own_session, deadline).await {
                    Ok(session) => {
                        let numbers = session.take_numbers(remaining.len());
                        (session, numbers, None)
                    }
                    Err(error) => {
                        results.resize(commands.len(), Err(error));
                        return results;
                    }
                },
            };

            // Propose the commands, unless the first attempt has done so, and retry those that
            // fail.
            let entries = session.encode(&numbers, remaining);
            let attempts = self.retry(kind, &entries, deadline, first_results, presence).await;

            // Let later calls reuse the numbers of the commands that had no effect, because a
            // number that is never applied would eventually end the session.
            let unused_numbers = &numbers[attempts.count_proposed()..];
            session.release_numbers(unused_numbers);
            results.extend(attempts.outcomes());

            // The results are final unless the first command that failed found its session expired.
            let applied_count = count_applied(&results);
            let has_expired =
                results.get(applied_count) == Some(&Err(ProposeError::SessionExpired));
            if !has_expired {
                return results;
            }

            own_session.forget(session.id);
            results.truncate(applied_count);

            // No command was applied after the expiry, so a new session can repeat the rest. But
            // the numbers that an overload refuses also end a session, and then a command that has
            // used up much of its time would only risk an unknown outcome.
            let load = &self.shared().load;
            let is_late = deadline < self.runtime().now() + self.handle.request_timeout / 2;
            if is_late && load.refuses_commands() {
                let limit = load.max_batch_commands();
                results.resize(commands.len(), Err(ProposeError::Overloaded { limit }));
                return results;
            }
        }
    }

    /// Returns the session of this node, which it may have to register first.
    async fn registered_session(
        &self,
        own_session: &OwnSession,
        deadline: Instant,
    ) -> Result<Arc<Registered>, ProposeError> {
        match self.until(deadline, own_session.get_or_register(self)).await {
            // Only the outcome of the registration is unknown. The commands were not proposed.
            None | Some(Err(ProposeError::Unknown)) => {
                let is_full =
                    self.node_state().is_disk_full || self.shared().load.has_full_followers();
                if is_full {
                    return Err(ProposeError::StorageFull);
                }
                self.advise(Err(NoLeader::default().into()))
            }
            Some(session) => session,
        }
    }

    /// Proposes entries together, and retries those that fail, until all are applied, an error is
    /// final, or `deadline` has passed. Returns the last result of each entry.
    ///
    /// The entries must be idempotent. If the caller has made the first attempt itself, it passes
    /// the results as `first_results`.
    async fn retry(
        &self,
        kind: EntryKind,
        entries: &[Bytes],
        deadline: Instant,
        mut first_results: Option<Results>,
        presence: &Presence,
    ) -> AtomicBatchAttempts {
        let mut attempts = AtomicBatchAttempts { results: Results::new(), may_be_applied: false };
        let mut backoff = RetryBackoff::new(self.handle.tick);
        loop {
            // The node enforces the deadline instead of a timer here, because only the node knows
            // whether entries that time out may still be applied.
            let remaining = &entries[attempts.results.len()..];
            let follows_unknown = attempts.may_be_applied;
            let attempt = BatchAttempt { deadline: Some(deadline), follows_unknown, presence };
            let results = match first_results.take() {
                Some(results) => results,
                None => self.propose_atomic_batch(kind, remaining.to_vec(), attempt).await,
            };
            attempts.results.extend(results.into_iter().map(|result| outcome_of(kind, result)));

            // The first error, if there is one, decides how to continue.
            let applied_count = count_applied(&attempts.results);
            let Some(Err(error)) = attempts.results.get(applied_count) else {
                return attempts;
            };
            if attempts.results.contains(&Err(ProposeError::Unknown)) {
                attempts.may_be_applied = true;
            }

            // Back off before a retry. Once per term, there is no pause if the error suggests that
            // a new leader was elected.
            let term = self.with_state(|node| node.term);
            let pause = backoff.take_pause(error, term);
            let retry_at = self.runtime().now() + pause.unwrap_or_default();
            let is_refused = kind.is_command() && self.shared().load.refuses_commands();
            let may_retry = attempts.may_retry_after(error, is_refused) && retry_at < deadline;
            if !may_retry || self.node_state().stop_reason.is_some() {
                return attempts;
            }

            // Each attempt contains all entries after those that were applied. Otherwise, a late
            // attempt could apply a later entry before an earlier one.
            attempts.results.truncate(applied_count);
            if pause.is_some() {
                self.runtime().timer(retry_at).await;
            }
        }
    }
}

/// The pauses between attempts. They grow, because the leader may be overloaded.
struct RetryBackoff {
    next_pause: Duration,
    last_immediate_retry_term: Option<u64>,
}

impl RetryBackoff {
    fn new(first_pause: Duration) -> Self {
        Self { next_pause: first_pause, last_immediate_retry_term: None }
    }

    /// Returns the pause after an attempt that has failed with `error`, or `None` to retry at once.
    /// That happens once in each term, for errors that usually mean that there is a new leader.
    fn take_pause(&mut self, error: &ProposeError, term: u64) -> Option<Duration> {
        let suggests_new_leader = matches!(error, ProposeError::Superseded | ProposeError::Unknown);
        if suggests_new_leader && self.last_immediate_retry_term != Some(term) {
            self.last_immediate_retry_term = Some(term);
            return None;
        }

        let pause = self.next_pause;
        self.next_pause = pause.saturating_mul(2).min(MAX_PAUSE);
        Some(pause)
    }
}

/// The maximum pause between two attempts.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The results of the attempts to propose an atomic batch.
struct AtomicBatchAttempts {
    /// The last result of each entry.
    results: Results,
    /// The outcome of an attempt is unknown.
    may_be_applied: bool,
}

impl AtomicBatchAttempts {
    /// Returns whether another attempt should follow one that has failed with `error`.
    /// `is_refused` says whether an overload makes the node refuse such entries.
    fn may_retry_after(&self, error: &ProposeError, is_refused: bool) -> bool {
        match error {
            // A retry would add to the overload, and would only displace another command.
            ProposeError::Overloaded { .. } if is_refused => self.may_be_applied,
            // The node has waited for space already. Continue only to resolve an unknown outcome.
            ProposeError::StorageFull => self.may_be_applied,
            ProposeError::Unknown => true,
            _ => error.is_retriable(),
        }
    }

    /// Returns how many of the first entries are or may be in the log. The others never will be.
    fn count_proposed(&self) -> usize {
        if self.may_be_applied {
            return self.results.len();
        }

        let applied = count_applied(&self.results);
        let rest_has_no_effect = self.results[applied..]
            .iter()
            .all(|result| result.as_ref().is_err_and(ProposeError::is_not_applied));
        if rest_has_no_effect { applied } else { self.results.len() }
    }

    /// Returns the results of the commands of a session.
    fn outcomes(self) -> Results {
        let Self { mut results, may_be_applied } = self;
        if !may_be_applied {
            return results;
        }

        // An error describes only the last attempt. An earlier one may have applied the command.
        for result in &mut results {
            if let Err(error) = result
                && (error.is_not_applied() || *error == ProposeError::SessionExpired)
            {
                *error = ProposeError::Unknown;
            }
        }
        results
    }
}

/// Returns the result of an entry. The response to a command of a session also states whether the
/// session has accepted the command.
fn outcome_of(
    kind: EntryKind,
    result: Result<Applied, ProposeError>,
) -> Result<Applied, ProposeError> {
    match result {
        Ok(Applied { log_id, response }) if kind.has_command_id() => {
            Ok(Applied { log_id, response: Outcome::decode(&response).result()? })
        }
        result => result,
    }
}

impl Outcome {
    /// Returns the response, or the error for the caller.
    pub(crate) fn result(self) -> Result<Bytes, ProposeError> {
        match self {
            Self::AlreadyApplied => Err(ProposeError::AlreadyApplied),
            Self::Expired => Err(ProposeError::SessionExpired),
            Self::Response(response) => Ok(response),
        }
    }
}
