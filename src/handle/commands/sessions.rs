//! Commands that are applied once, although they are retried.

use std::collections::BTreeSet;
use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::lock::Mutex;

use super::prepare::Refusal;
use super::results::{Results, count_applied, only};
use crate::common::id::SessionId;
use crate::common::lock::lock;
use crate::driver::InternalEntry;
use crate::error::NoLeader;
use crate::handle::Raft;
use crate::results::operations::{Applied, ProposeError};
use crate::runtime::yield_now;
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
        match self.admit() {
            Ok(_pass) => self.register_admitted().await,
            Err(error) => {
                yield_now().await;
                Err(error)
            }
        }
    }

    async fn register_admitted(&self) -> Result<SessionId, ProposeError> {
        let runtime = self.runtime();
        let session = SessionId::from_random(runtime.random(), runtime.random());
        let entry = InternalEntry::RegisterSession { session, limits: self.handle.session_limits };
        let attempts =
            self.retry(EntryKind::System, &[entry.encode()], self.deadline(), None).await;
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
        let (mut commands, deadline) = ([command.into()], self.deadline());
        let prepare = async {
            let prepared = self.prepare(EntryKind::Session, &mut commands)?;
            let later = self.prepare_after_versions(EntryKind::Session, &mut commands, deadline);
            let kind = if let Some(kind) = prepared.kind { kind } else { Box::pin(later).await? };
            Ok::<_, Refusal>((kind, prepared))
        };
        let (kind, _prepared) = match prepare.await {
            Ok(prepared) => prepared,
            Err(refusal) => return only(refusal.into_results(1).await),
        };
        let entry = encode_command(id, &commands[0]);
        only(self.retry(kind, &[entry], deadline, None).await.outcomes())
    }

    /// Applies the commands of an atomic batch once, in the session of this node.
    ///
    /// A single command may have had its `first` attempt already. Otherwise, the call ends at
    /// `deadline`, or by default after the request timeout.
    pub(super) async fn propose_in(
        &self,
        own: &OwnSession,
        kind: EntryKind,
        commands: &[Bytes],
        mut first: Option<(Numbered, Result<Applied, ProposeError>)>,
        deadline: Option<Instant>,
    ) -> Results {
        let deadline = first.as_ref().map(|(it, _)| it.deadline).or(deadline);
        let deadline = deadline.unwrap_or_else(|| self.deadline());
        let mut results = Results::new();
        loop {
            let rest = &commands[results.len()..];
            let (session, numbers, attempt) = match first.take() {
                Some((it, result)) => (it.session, vec![it.number], Some(vec![result])),
                None => match self.registered(own, deadline).await {
                    Ok(session) => {
                        let numbers = session.take_numbers(rest.len());
                        (session, numbers, None)
                    }
                    Err(error) => {
                        results.resize(commands.len(), Err(error));
                        return results;
                    }
                },
            };
            let ids = numbers.iter().map(|&number| CommandId { session: session.id, number });
            let entries = ids.zip(rest).map(|(id, command)| encode_command(id, command));
            let entries: Vec<Bytes> = entries.collect();
            let attempts = self.retry(kind, &entries, deadline, attempt).await;
            lock(&session.unused).extend(&numbers[attempts.count_proposed()..]);
            results.extend(attempts.outcomes());
            let applied = count_applied(&results);
            if results.get(applied) != Some(&Err(ProposeError::SessionExpired)) {
                return results;
            }
            // No later command was applied either. Another call may register the next session
            // already.
            results.truncate(applied);
            self.until(deadline, own.forget(session.id)).await;
        }
    }

    /// Returns the session of this node, which it may have to register first.
    async fn registered(
        &self,
        own: &OwnSession,
        deadline: Instant,
    ) -> Result<Arc<Registered>, ProposeError> {
        match self.until(deadline, own.get(self)).await {
            None if self.node_state().is_disk_full => Err(ProposeError::StorageFull),
            // Only the outcome of the registration is unknown. The commands were not proposed.
            None | Some(Err(ProposeError::Unknown)) => self.advise(Err(NoLeader::default().into())),
            Some(session) => session,
        }
    }

    /// Proposes entries as one atomic batch until their outcome is known or `deadline` has passed.
    /// They must have no further effect if they are repeated. `first` has the results of an attempt
    /// that the caller has made.
    async fn retry(
        &self,
        kind: EntryKind,
        entries: &[Bytes],
        deadline: Instant,
        mut first: Option<Results>,
    ) -> AtomicBatchAttempts {
        let (mut results, mut may_be_applied) = (Results::new(), false);
        let (mut pause, mut last_term) = (self.handle.tick, None);
        loop {
            // The node ends the attempt at the deadline, because it knows whether the entries were
            // sent or appended.
            let rest = &entries[results.len()..];
            let attempt = match first.take() {
                Some(attempt) => attempt,
                None => self.propose_atomic_batch(kind, rest.to_vec(), Some(deadline)).await,
            };
            results.extend(attempt.into_iter().map(|result| outcome_of(kind, result)));
            let applied = count_applied(&results);
            let Some(Err(error)) = results.get(applied) else {
                return AtomicBatchAttempts { results, may_be_applied };
            };
            may_be_applied |= results.contains(&Err(ProposeError::Unknown));
            // The node has waited for space already.
            let is_final = *error == ProposeError::StorageFull && !may_be_applied;
            let may_retry = error.is_retriable() && !is_final || *error == ProposeError::Unknown;
            // These errors usually mean that there is a new leader, which needs no pause.
            let term = self.with_state(|node| node.term);
            let has_new_leader = matches!(error, ProposeError::Superseded | ProposeError::Unknown)
                && last_term.replace(term) != Some(term);
            let next = self.runtime().now() + if has_new_leader { Duration::ZERO } else { pause };
            if !may_retry || next >= deadline || self.node_state().stop_reason.is_some() {
                return AtomicBatchAttempts { results, may_be_applied };
            }
            // Each attempt contains all entries after those that were applied. Otherwise, a late
            // attempt could apply a later entry before an earlier one.
            results.truncate(applied);
            if !has_new_leader {
                // The leader may be overloaded.
                self.runtime().timer(next).await;
                pause = (2 * pause).min(MAX_PAUSE);
            }
        }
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
    /// Returns how many of the first entries are or may be in the log. The others never will be.
    fn count_proposed(&self) -> usize {
        let applied = count_applied(&self.results);
        let mut others = self.results[applied..].iter();
        let has_no_effect = !self.may_be_applied
            && others.all(|result| result.as_ref().is_err_and(ProposeError::is_not_applied));
        if has_no_effect { applied } else { self.results.len() }
    }

    /// Returns the results of the commands of a session.
    fn outcomes(self) -> Results {
        let Self { results, may_be_applied } = self;
        let outcomes = results.into_iter().map(|result| match result {
            // This is true for the last attempt only.
            Err(error)
                if may_be_applied
                    && (error.is_not_applied() || error == ProposeError::SessionExpired) =>
            {
                Err(ProposeError::Unknown)
            }
            result => result,
        });
        outcomes.collect()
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

/// The session of a node, which is registered before its first command.
#[derive(Debug, Default)]
pub(in crate::handle) struct OwnSession(Mutex<Option<Arc<Registered>>>);

#[derive(Debug)]
struct Registered {
    id: SessionId,
    /// The number of the next command, unless there is an unused one.
    next: AtomicU64,
    /// The numbers of commands without effect. They are used again, because the session ends about
    /// 65,000 commands after a number that is never applied.
    unused: std::sync::Mutex<BTreeSet<u64>>,
}

impl Registered {
    /// Returns the numbers of the next commands in ascending order. If the session does not accept
    /// a number because it is too high, it accepts no later one either.
    fn take_numbers(&self, count: usize) -> Vec<u64> {
        let mut unused = lock(&self.unused);
        let mut numbers: Vec<u64> = iter::from_fn(|| unused.pop_first()).take(count).collect();
        let new = (count - numbers.len()) as u64;
        let first = self.next.fetch_add(new, Ordering::Relaxed);
        numbers.extend(first..first + new);
        numbers
    }
}

/// A command that has a number in the session of its node.
pub(super) struct Numbered {
    session: Arc<Registered>,
    number: u64,
    pub(super) deadline: Instant,
}

impl Numbered {
    pub(super) fn id(&self) -> CommandId {
        CommandId { session: self.session.id, number: self.number }
    }
}

impl OwnSession {
    /// Numbers the next command, if that is possible without waiting for the session.
    pub(super) fn try_number(&self, deadline: Instant) -> Option<Numbered> {
        let session = self.0.try_lock()?.clone()?;
        let unused = lock(&session.unused).pop_first();
        let number = unused.unwrap_or_else(|| session.next.fetch_add(1, Ordering::Relaxed));
        Some(Numbered { session, number, deadline })
    }

    async fn get(&self, raft: &Raft) -> Result<Arc<Registered>, ProposeError> {
        let mut session = self.0.lock().await;
        if let Some(session) = &*session {
            return Ok(Arc::clone(session));
        }
        let id = raft.register_admitted().await?;
        let (next, unused) = (AtomicU64::new(1), std::sync::Mutex::default());
        let registered = Registered { id, next, unused };
        Ok(Arc::clone(session.insert(Arc::new(registered))))
    }

    /// Forgets an expired session, so that the next command registers another one.
    async fn forget(&self, id: SessionId) {
        self.0.lock().await.take_if(|session| session.id == id);
    }
}
