//! The state machines of a simulation. The first one that applies a command stores its result, and
//! all others must have the same one.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::io::{AsyncWrite, AsyncWriteExt as _};
use kontiki::runtime::ByteReader;
use kontiki::storage::SnapshotMeta;
use kontiki::typed::{self, Input, Shared};
use kontiki::{
    BoxError, Chain, Command, LogId, LogTime, Membership, Snapshot, State, StateMachine,
};
use kontiki_values::{excerpt, of_values, readable, shorten};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Simulation;
use super::jumps::{Jumps, NEVER, at_time, without_offset};
use crate::kit::Workload;

/// Creates and compares the state machines of one run. Clones share their results.
#[derive(Clone)]
pub(super) struct Replicas<S: State> {
    simulation: Simulation<S>,
    results: Arc<Mutex<Results<S>>>,
}

struct Results<S> {
    /// The state after each command and its response, by index.
    applied: BTreeMap<u64, (S, Bytes)>,
    /// The state after each deadline and membership change, by index.
    notified: BTreeMap<u64, S>,
    jumps: Jumps,
    /// The latest time that a state has seen.
    now: LogTime,
    /// The latest term that a state has seen.
    term: u64,
    record: Record,
}

/// What has happened in a run.
#[derive(Default)]
pub(super) struct Record {
    /// The first defect.
    pub(super) problem: Option<String>,
    /// The commands up to this defect.
    pub(super) commands: Vec<String>,
    pub(super) restored_snapshots: u64,
    pub(super) expirations: u64,
}

impl<S> Replicas<S>
where
    S: State + Debug + PartialEq,
    S::Response: Debug + PartialEq,
{
    pub(super) fn new(simulation: Simulation<S>) -> Self {
        let (applied, notified, jumps, now, term, record) = Default::default();
        let results = Results { applied, notified, jumps, now, term, record };
        let replicas = Self { simulation, results: Arc::new(Mutex::new(results)) };
        let initial = replicas.check_invariants(&replicas.simulation.initial, "at the start");
        replicas.lock().record.problem = initial.err();
        replicas
    }

    pub(super) fn take_record(&self) -> Record {
        std::mem::take(&mut self.lock().record)
    }

    /// Lets the deadlines expire that are left at the end of a run. During the run, short ones may
    /// have hidden them.
    pub(super) fn expire_the_rest(&self) {
        let result = catch_unwind(AssertUnwindSafe(|| self.expire_all()));
        let panicked = |panic: Box<_>| Err(format!("`expire` panicked: {}", panic_text(&*panic)));
        if let Err(problem) = result.unwrap_or_else(panicked) {
            self.lock().record.problem.get_or_insert(problem);
        }
    }

    fn expire_all(&self) -> Result<(), String> {
        let results = self.lock();
        let (mut now, term, (last, state)) =
            (results.now, results.term, results.state_at(u64::MAX));
        let mut state = state.unwrap_or(&self.simulation.initial).clone();
        drop(results);
        let mut calls_for_deadline = 0;
        for index in (last + 1..).take(MAX_LAST_CALLS) {
            let Some(deadline) = state.next_deadline().filter(|time| *time < NEVER) else { break };
            // A state may wait until the deadline is in the past.
            now = now.max(deadline) + TICK;
            now.scope(|| state.expire(LogId { term, index }, now));
            self.lock().record.expirations += 1;
            self.check_invariants(&state, "after `expire` at the end of the run")?;
            let has_moved = state.next_deadline() != Some(deadline);
            calls_for_deadline = if has_moved { 0 } else { calls_for_deadline + 1 };
        }
        if calls_for_deadline < MAX_LAST_CALLS / 2 {
            return Ok(());
        }
        Err(format!("`expire` was called {calls_for_deadline} times, but {NOT_MOVED}"))
    }

    /// Lists a command, unless another server has begun to apply it.
    fn begin(&self, command: &Command) {
        let mut results = self.lock();
        if results.record.problem.is_none() && !results.applied.contains_key(&command.log_id.index)
        {
            results.record.commands.push(format!("{} {}", command.log_id, readable(&command.data)));
        }
    }

    fn check_applied(
        &self,
        at: LogId,
        now: LogTime,
        state: &S,
        response: &Bytes,
    ) -> Result<(), String> {
        let mut results = self.lock();
        let Some((first, first_response)) = results.applied.get(&at.index) else {
            results.applied.insert(at.index, (state.clone(), response.clone()));
            results.jumps.after_command(at.index, now, state.next_deadline());
            (results.now, results.term) = (now, at.term);
            self.check_invariants(state, &format!("after command {at}"))?;
            return decode::<S>(at, response).map(drop);
        };
        let difference = if state != first {
            format!("states after command {at}: {}", difference(state, first))
        } else if response == first_response {
            return Ok(());
        } else {
            let (own, first) = (decode::<S>(at, response)?, decode::<S>(at, first_response)?);
            if own == first {
                return Ok(());
            }
            format!("responses to command {at}: {}", difference(&own, &first))
        };
        results.end_commands_at(at);
        Err(format!("two servers have different {difference}; {NOT_DETERMINISTIC}"))
    }

    /// Checks the state after a call of `expire` at the time `now`.
    fn check_expired(&self, at: LogId, now: LogTime, state: &S) -> Result<(), String> {
        let mut results = self.lock();
        if !results.notified.contains_key(&at.index) {
            results.record.expirations += 1;
            results.now = now;
            let before = results.state_at(at.index).1.unwrap_or(&self.simulation.initial);
            let is_overdue = state.next_deadline().is_some_and(|end| end + MAX_OVERDUE < now);
            if is_overdue && state == before && state.next_deadline() == before.next_deadline() {
                return Err(format!("`expire` at {at} has changed nothing, and {NOT_MOVED}"));
            }
        }
        drop(results);
        self.check_notified(at, "expire", state)
    }

    /// Checks the state after a call of the method `name`, which has no command.
    fn check_notified(&self, at: LogId, name: &str, state: &S) -> Result<(), String> {
        let mut results = self.lock();
        results.term = results.term.max(at.term);
        let first = results.notified.entry(at.index).or_insert_with(|| state.clone());
        if state == first {
            return self.check_invariants(state, &format!("after `{name}` at {at}"));
        }
        let difference = difference(state, first);
        results.end_commands_at(at);
        Err(format!(
            "two servers have different states after `{name}` at {at}: {difference}; \
             {NOT_DETERMINISTIC}"
        ))
    }

    fn check_restored(&self, at: LogId, state: &S) -> Result<(), String> {
        let mut results = self.lock();
        let saved = results.state_at(at.index).1.unwrap_or(&self.simulation.initial);
        let has_commands = results.applied.range(..=at.index).next().is_some();
        if state != saved {
            let difference = difference(state, saved);
            results.end_commands_at(at);
            return Err(format!(
                "the state changes when it is restored from snapshot {at}: {difference}; \
                 {NOT_SAVED}"
            ));
        }
        results.record.restored_snapshots += u64::from(has_commands);
        Ok(())
    }

    fn check_invariants(&self, state: &S, when: &str) -> Result<(), String> {
        let violated = self.simulation.invariants.iter().find(|(_, holds)| !holds(state));
        let Some((name, _)) = violated else { return Ok(()) };
        let state = shorten(&format!("{state:?}"));
        Err(format!("the invariant \"{name}\" is violated {when}: {state}"))
    }

    /// Runs code of the application. If it fails or panics, records the reason, and returns an
    /// error that stops the node, and with it the run.
    async fn watch<T>(
        &self,
        what: impl FnOnce() -> String,
        code: impl Future<Output = Result<T, String>>,
    ) -> Result<T, BoxError> {
        let result = AssertUnwindSafe(code)
            .catch_unwind()
            .await
            .unwrap_or_else(|panic| Err(format!("{} panicked: {}", what(), panic_text(&*panic))));
        result.map_err(|problem| self.lock().record.problem.get_or_insert(problem).clone().into())
    }

    fn lock(&self) -> MutexGuard<'_, Results<S>> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S> Results<S> {
    /// Returns the last state up to `index`, and its position. `None` is the initial state.
    fn state_at(&self, index: u64) -> (u64, Option<&S>) {
        let command = self.applied.range(..=index).next_back().map(|(at, one)| (at, &one.0));
        let both = command.into_iter().chain(self.notified.range(..=index).next_back());
        both.max_by_key(|(at, _)| **at).map_or((0, None), |(at, state)| (*at, Some(state)))
    }

    /// Drops the commands after the first defect, which other servers may have applied already.
    fn end_commands_at(&mut self, at: LogId) {
        if self.record.problem.is_none() {
            self.record.commands.truncate(self.applied.range(..=at.index).count());
        }
    }
}

impl<S> Workload for Replicas<S>
where
    S: State + Debug + PartialEq,
    S::Response: Debug + PartialEq,
{
    fn machine(&self) -> Box<dyn StateMachine> {
        let (inner, state) = typed::machine(self.simulation.initial.clone());
        Box::new(Replica { inner, state, all: self.clone(), offset: Duration::ZERO })
    }

    fn command(&self, rng: &mut fastrand::Rng) -> Bytes {
        let mut bytes = Vec::new();
        if let Err(error) = S::FORMAT.encode::<S>(&(self.simulation.command)(rng), &mut bytes) {
            let problem = format!("a command cannot be encoded: {}", Chain(&*error));
            self.lock().record.problem.get_or_insert(problem);
        }
        bytes.into()
    }
}

/// The state machine of one server. It has no decoder, because the commands in the log begin with a
/// number of the simulator.
struct Replica<S: State> {
    inner: Box<dyn StateMachine>,
    state: Shared<S>,
    all: Replicas<S>,
    /// The time by which the clock of the state is ahead of that of the log.
    offset: Duration,
}

#[async_trait]
impl<S> StateMachine for Replica<S>
where
    S: State + Debug + PartialEq,
    S::Response: Debug + PartialEq,
{
    /// Returns the response of the first server, because the simulator compares their bytes, and
    /// equal responses may have different encodings.
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let Self { inner, state, all, offset } = self;
        let mut responses = Vec::with_capacity(commands.len());
        for command in commands {
            let (at, now) = (command.log_id, LogTime::now() + *offset);
            all.begin(&command);
            let apply = async {
                let applied = at_time(now, inner.apply(vec![command])).await;
                let applied =
                    applied.map_err(|error| format!("command {at} failed: {}", Chain(&*error)))?;
                state.read(|state| all.check_applied(at, now, state, &applied[0]))
            };
            all.watch(|| format!("command {at}"), apply).await?;
            let results = all.lock();
            responses.push(results.applied[&at.index].1.clone());
            *offset = results.jumps.offset_at(at.index);
        }
        Ok(responses)
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.inner.next_deadline().map(|deadline| without_offset(deadline, self.offset))
    }

    async fn expire(&mut self, at: LogId, now: LogTime) -> Result<(), BoxError> {
        let Self { inner, state, all, offset } = self;
        let now = now + *offset;
        let call = async {
            let expired = at_time(now, inner.expire(at, now)).await;
            expired.map_err(|error| Chain(&*error).to_string())?;
            state.read(|state| all.check_expired(at, now, state))
        };
        all.watch(|| format!("`expire` at {at}"), call).await
    }

    async fn membership_changed(&mut self, at: LogId, new: &Membership) -> Result<(), BoxError> {
        let Self { inner, state, all, .. } = self;
        let call = async {
            inner.membership_changed(at, new).await.map_err(|error| Chain(&*error).to_string())?;
            state.read(|state| all.check_notified(at, "membership_changed", state))
        };
        all.watch(|| format!("`membership_changed` at {at}"), call).await
    }

    /// Encodes the state at once, because a node only logs a snapshot that fails.
    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        let (Self { inner, all, .. }, mut bytes) = (self, Vec::new());
        let write = async { inner.snapshot().await?.write_to(&mut bytes).await };
        let write = write.map(|result| result.map_err(|error| Chain(&*error).to_string()));
        all.watch(|| "encoding the state".to_owned(), write).await?;
        Ok(Box::new(Encoded(bytes)))
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> Result<(), BoxError> {
        let Self { inner, state, all, offset } = self;
        *offset = all.lock().jumps.offset_at(meta.log_id.index);
        let restore = async {
            inner.restore(meta, from).await.map_err(|error| Chain(&*error).to_string())?;
            state.read(|state| all.check_restored(meta.log_id, state))
        };
        all.watch(|| "decoding the state".to_owned(), restore).await
    }
}

struct Encoded(Vec<u8>);

#[async_trait]
impl Snapshot for Encoded {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        Ok(sink.write_all(&self.0).await?)
    }
}

/// Names the field in which two different values differ.
fn difference<T: Debug + DeserializeOwned + PartialEq + Serialize>(own: &T, first: &T) -> String {
    of_values(own, first).unwrap_or_else(|| "a NaN is not equal to itself".to_owned())
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

fn decode<S: State>(at: LogId, response: &[u8]) -> Result<S::Response, String> {
    S::decode(Input::Bytes(response)).map_err(|error| {
        let response = excerpt(response.strip_prefix(b"\0").unwrap_or(response));
        format!("the response to command {at}, `{response}`, cannot be decoded: {}", Chain(&*error))
    })
}

/// The number of calls of `expire` after the end of a run. A periodic deadline would never end.
const MAX_LAST_CALLS: usize = 10_000;
/// The time after which a node calls `expire` again, by default.
const TICK: Duration = Duration::from_millis(50);
/// The time after its deadline within which `expire` must have an effect. A node then warns, too.
const MAX_OVERDUE: Duration = Duration::from_secs(5);
const NOT_MOVED: &str = "`next_deadline` still returns the same time, so a leader would append an \
    entry at each tick; `expire` must remove what has expired";
const NOT_DETERMINISTIC: &str = "`apply` must not depend on the clock, on random numbers, on the \
    order of a `HashMap` or `HashSet`, or on fields that a snapshot omits";
const NOT_SAVED: &str =
    "usual reasons are `#[serde(skip)]`, and values that change in JSON, such as `Some(None)`";
