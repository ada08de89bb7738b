//! The session in which a node with `exactly_once` numbers its commands.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, WeakShared};

use crate::common::id::SessionId;
use crate::common::lock::lock;
use crate::handle::Raft;
use crate::results::operations::{Applied, ProposeError};
use crate::state::sessions::{CommandId, encode_command};

type Registration = Result<Arc<Registered>, ProposeError>;

/// The session of a node, which is registered before its first command.
#[derive(Debug, Default)]
pub(in crate::handle) struct OwnSession(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    session: Option<Arc<Registered>>,
    /// All calls wait for the same registration, and it ends when the last one leaves. With a lock
    /// instead, the many calls of an overload would have to continue one by one.
    registration: Option<WeakShared<BoxFuture<'static, Registration>>>,
}

impl OwnSession {
    /// Numbers the next command, if that is possible without waiting for the session.
    pub(super) fn try_number(&self, deadline: Instant) -> Option<Numbered> {
        let session = lock(&self.0).session.clone()?;
        let unused = lock(&session.unused).pop_first();
        let number = match unused {
            Some(number) => number,
            None => session.next.fetch_add(1, Ordering::Relaxed),
        };
        Some(Numbered { session, number, deadline })
    }

    pub(super) async fn get_or_register(&self, raft: &Raft) -> Registration {
        // An earlier registration has an earlier deadline, so its failure does not end this call.
        let earlier = lock(&self.0).registration.as_ref().and_then(WeakShared::upgrade);
        if let Some(earlier) = earlier
            && let Ok(session) = earlier.await
        {
            return Ok(session);
        }

        let registration = {
            let mut state = lock(&self.0);
            if let Some(session) = &state.session {
                return Ok(Arc::clone(session));
            }

            let running = state.registration.as_ref().and_then(WeakShared::upgrade);
            let registration = running
                .unwrap_or_else(|| register(raft.clone(), Arc::clone(&self.0)).boxed().shared());
            state.registration = registration.downgrade();
            registration
        };
        registration.await
    }

    /// Forgets an expired session, so that the next command registers another one.
    pub(super) fn forget(&self, id: SessionId) {
        lock(&self.0).session.take_if(|session| session.id == id);
    }
}

async fn register(raft: Raft, state: Arc<Mutex<State>>) -> Registration {
    let result = raft
        .register_with_pass()
        .await
        .map(|id| Arc::new(Registered { id, next: AtomicU64::new(1), unused: Mutex::default() }));
    *lock(&state) = State { session: result.clone().ok(), registration: None };
    result
}

#[derive(Debug)]
pub(super) struct Registered {
    pub(super) id: SessionId,
    /// The number of the next command, unless there is an unused one.
    next: AtomicU64,
    /// The numbers of commands without effect. They are used again, because the session ends about
    /// 65,000 commands after a number that is never applied.
    unused: Mutex<BTreeSet<u64>>,
}

impl Registered {
    /// Returns the numbers of the next commands in ascending order. If the session does not accept
    /// a number because it is too high, it accepts no later one either.
    pub(super) fn take_numbers(&self, count: usize) -> Vec<u64> {
        let mut numbers = Vec::with_capacity(count);
        let mut unused = lock(&self.unused);
        while numbers.len() < count
            && let Some(number) = unused.pop_first()
        {
            numbers.push(number);
        }

        let missing = (count - numbers.len()) as u64;
        let first_new = self.next.fetch_add(missing, Ordering::Relaxed);
        numbers.extend(first_new..first_new + missing);
        numbers
    }

    /// Lets later commands use the numbers of commands that had no effect.
    pub(super) fn release_numbers(&self, numbers: &[u64]) {
        lock(&self.unused).extend(numbers);
    }

    /// Encodes each command together with its id in this session.
    pub(super) fn encode(&self, numbers: &[u64], commands: &[Bytes]) -> Vec<Bytes> {
        let ids = numbers.iter().map(|&number| CommandId { session: self.id, number });
        ids.zip(commands).map(|(id, command)| encode_command(id, command)).collect()
    }
}

/// A command that has a number in the session of its node.
pub(super) struct Numbered {
    pub(super) session: Arc<Registered>,
    pub(super) number: u64,
    pub(super) deadline: Instant,
}

impl Numbered {
    pub(super) fn id(&self) -> CommandId {
        CommandId { session: self.session.id, number: self.number }
    }
}

/// The result of the first attempt of a single command; see `first_attempt.rs`.
pub(super) struct FirstResult {
    pub(super) numbered: Numbered,
    pub(super) result: Result<Applied, ProposeError>,
}
