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
use kontiki::runtime::Runtime;
use kontiki::typed::{self, Input, Shared};
use kontiki::wrapper::{self, Apply, Restore, Wrapper};
use kontiki::{
    BoxError, BoxResult, Chain, Command, Decoder, LogId, LogTime, Membership, Snapshot, State,
    StateMachine,
};
use kontiki_values::{excerpt, of_values, readable, shorten};

use super::Simulation;
use super::jumps::{Jumps, NEVER, at_time, without_offset};
use crate::kit::Workload;

/// Creates and compares the state machines of one run. Clones share their results.
#[derive(Clone)]
pub(super) struct Replicas<S: State> {
    simulation: Simulation<S>,
    /// Whether snapshots are written from a clone. Only a large state gets there by itself.
    captures_by_clone: bool,
    results: Arc<Mutex<Results<S>>>,
}

struct Results<S> {
    /// The state after each command, by index.
    applied: BTreeMap<u64, S>,
    /// The first response to each command, by index. Servers without a caller may return none.
    responses: BTreeMap<u64, Bytes>,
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
    pub(super) fn new(mut simulation: Simulation<S>, seed: u64) -> Self {
        simulation.initial.restored();
        let results = Results {
            applied: BTreeMap::new(),
            responses: BTreeMap::new(),
            notified: BTreeMap::new(),
            jumps: Jumps::default(),
            now: LogTime::default(),
            term: 0,
            record: Record::default(),
        };
        let results = Arc::new(Mutex::new(results));
        let replicas = Self { simulation, captures_by_clone: seed % 2 == 1, results };

        let initial = replicas.check_invariants(&replicas.simulation.initial, "at the start");
        replicas.lock().record.problem = initial.err();
        replicas
    }

    pub(super) fn take_record(&self) -> Record {
        std::mem::take(&mut self.lock().record)
    }

    /// Lets the deadlines expire that are left at the end of a run. During the run, short ones may
    /// have hidden them.
    pub(super) fn expire_remaining_deadlines(&self) {
        let problem = match catch_unwind(AssertUnwindSafe(|| self.expire_all())) {
            Ok(Ok(())) => return,
            Ok(Err(problem)) => problem,
            Err(panic) => format!("`expire` panicked: {}", panic_text(&*panic)),
        };
        self.lock().record.problem.get_or_insert(problem);
    }

    /// Calls `expire` on a copy of the last state until it has no deadline left. Fails if an
    /// invariant is violated, or if a deadline never moves.
    fn expire_all(&self) -> Result<(), String> {
        let results = self.lock();
        let mut now = results.now;
        let term = results.term;
        let (last_index, state) = results.state_at(u64::MAX);
        let mut state = state.unwrap_or(&self.simulation.initial).clone();
        drop(results);

        let mut calls_without_progress = 0;
        for index in (last_index + 1..).take(MAX_LAST_CALLS) {
            let Some(deadline) = state.next_deadline().filter(|time| *time < NEVER) else { break };
            // Go one tick further, because a state may only expire what is strictly in the past.
            now = now.max(deadline) + TICK;
            now.scope(|| state.expire(LogId { term, index }, now));
            self.lock().record.expirations += 1;
            self.check_invariants(&state, "after `expire` at the end of the run")?;

            let has_moved = state.next_deadline() != Some(deadline);
            calls_without_progress = if has_moved { 0 } else { calls_without_progress + 1 };
        }

        // A periodic deadline also uses up all calls, but it moves. Fail only if one deadline has
        // stayed for at least half of them.
        if calls_without_progress < MAX_LAST_CALLS / 2 {
            return Ok(());
        }
        Err(format!("`expire` was called {calls_without_progress} times, but {NOT_MOVED}"))
    }

    /// Lists a command, unless another server has begun to apply it.
    fn record_command(&self, command: &Command) {
        let mut results = self.lock();
        if results.record.problem.is_none() && !results.applied.contains_key(&command.log_id.index)
        {
            results.record.commands.push(format!("{} {}", command.log_id, readable(&command.data)));
        }
    }

    /// Checks the state after a command, which was applied at the time `now`.
    fn check_applied(&self, at: LogId, now: LogTime, state: &S) -> Result<(), String> {
        let mut results = self.lock();
        let Some(first) = results.applied.get(&at.index) else {
            // This server is the first, so its state is the one that the others must reach.
            results.applied.insert(at.index, state.clone());
            results.jumps.after_command(at.index, now, state.next_deadline());
            results.now = now;
            results.term = at.term;
            return self.check_invariants(state, &format!("after command {at}"));
        };
        let Some(difference) = of_values(state, first) else { return Ok(()) };

        results.end_commands_at(at);
        Err(format!(
            "two servers have different states after command {at}: {difference}; \
             {NOT_DETERMINISTIC}"
        ))
    }

    /// Checks that the response to the command `at` equals that of the first server that responded.
    ///
    /// Returns the bytes of that first response. Equal values may have different encodings, which
    /// the simulator's own comparison of bytes would report as a divergence.
    fn check_response(&self, at: LogId, response: &Bytes) -> Result<Bytes, String> {
        let mut results = self.lock();
        let Some(first) = results.responses.get(&at.index).cloned() else {
            // This server is the first, so its response only has to be decodable.
            results.responses.insert(at.index, response.clone());
            decode::<S>(at, response)?;
            return Ok(response.clone());
        };
        if *response == first {
            return Ok(first);
        }

        let value = decode::<S>(at, response)?;
        let first_value = decode::<S>(at, &first)?;
        let Some(difference) = of_values(&value, &first_value) else { return Ok(first) };

        results.end_commands_at(at);
        Err(format!(
            "two servers have different responses to command {at}: {difference}; \
             {NOT_DETERMINISTIC}"
        ))
    }

    /// Checks the state after a call of `expire` at the time `now`.
    fn check_expired(&self, at: LogId, now: LogTime, state: &S) -> Result<(), String> {
        let mut results = self.lock();
        if !results.notified.contains_key(&at.index) {
            results.record.expirations += 1;
            results.now = now;

            let (_, before) = results.state_at(at.index);
            let before = before.unwrap_or(&self.simulation.initial);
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
        let Some(difference) = of_values(state, first) else {
            return self.check_invariants(state, &format!("after `{name}` at {at}"));
        };
        results.end_commands_at(at);
        Err(format!(
            "two servers have different states after `{name}` at {at}: {difference}; \
             {NOT_DETERMINISTIC}"
        ))
    }

    /// Checks that a restored state is equal to the one that was saved at this position.
    fn check_restored(&self, at: LogId, state: &S) -> Result<(), String> {
        let mut results = self.lock();
        let (_, saved) = results.state_at(at.index);
        let saved = saved.unwrap_or(&self.simulation.initial);
        let has_commands = results.applied.range(..=at.index).next().is_some();
        if let Some(difference) = of_values(state, saved) {
            results.end_commands_at(at);
            return Err(format!(
                "the state changes when it is restored from snapshot {at}: {difference}; \
                 {NOT_SAVED}"
            ));
        }

        if has_commands {
            results.record.restored_snapshots += 1;
        }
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
    async fn catch_failure<T>(
        &self,
        what: impl FnOnce() -> String,
        code: impl Future<Output = Result<T, String>>,
    ) -> Result<T, BoxError> {
        let problem = match AssertUnwindSafe(code).catch_unwind().await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(problem)) => problem,
            Err(panic) => format!("{} panicked: {}", what(), panic_text(&*panic)),
        };
        let first_problem = self.lock().record.problem.get_or_insert(problem).clone();
        Err(first_problem.into())
    }

    fn lock(&self) -> MutexGuard<'_, Results<S>> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S> Results<S> {
    /// Returns the last state up to `index`, and its position. `None` is the initial state.
    fn state_at(&self, index: u64) -> (u64, Option<&S>) {
        let command = self.applied.range(..=index).next_back();
        let notification = self.notified.range(..=index).next_back();
        let latest = [command, notification].into_iter().flatten().max_by_key(|(index, _)| **index);
        match latest {
            Some((&index, state)) => (index, Some(state)),
            None => (0, None),
        }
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
        let initial = self.simulation.initial.clone();
        let (inner, state) = if self.captures_by_clone {
            typed::tools::machine_that_clones(initial)
        } else {
            typed::machine(initial)
        };
        wrapper::machine(Replica { state, replicas: self.clone(), offset: Duration::ZERO }, inner)
    }

    fn command(&self, rng: &mut fastrand::Rng) -> Bytes {
        let mut bytes = Vec::new();
        let command = (self.simulation.command)(rng);
        if let Err(error) = S::encode(&command, &mut bytes) {
            let problem = format!("a command cannot be encoded: {}", Chain(&*error));
            self.lock().record.problem.get_or_insert(problem);
        }
        bytes.into()
    }
}

/// Wraps the state machine of one server, and compares its state with those of the others.
struct Replica<S: State> {
    state: Shared<S>,
    replicas: Replicas<S>,
    /// The time by which the clock of the state is ahead of the clock of the log.
    offset: Duration,
}

impl<S> Replica<S>
where
    S: State + Debug + PartialEq,
    S::Response: Debug + PartialEq,
{
    /// Applies a single command, and compares the state and the response with those of the other
    /// servers. Returns the response, if the call needs one.
    ///
    /// The simulation lets the clock of the state jump ahead to reach distant deadlines. `offset`
    /// is the sum of these jumps.
    async fn apply_one(
        &mut self,
        inner: &mut dyn StateMachine,
        call: Apply,
    ) -> BoxResult<Option<Bytes>> {
        let Self { state, replicas, offset } = self;
        let at = call.commands[0].log_id;
        let now = LogTime::now() + *offset;
        replicas.record_command(&call.commands[0]);

        let apply = async {
            let responses = at_time(now, call.forward(inner))
                .await
                .map_err(|error| format!("command {at} failed: {}", Chain(&*error)))?;
            state.read(|state| replicas.check_applied(at, now, state))?;
            match responses {
                Some(responses) => replicas.check_response(at, &responses[0]).map(Some),
                None => Ok(None),
            }
        };
        let response = replicas.catch_failure(|| format!("command {at}"), apply).await?;

        *offset = replicas.lock().jumps.offset_at(at.index);
        Ok(response)
    }
}

#[async_trait]
impl<S> Wrapper for Replica<S>
where
    S: State + Debug + PartialEq,
    S::Response: Debug + PartialEq,
{
    /// Withholds the runtime, which the user's state never sees. An attached state machine begins
    /// with JSON, but the clients of a simulation use [`State::encode`] from their first command.
    fn attach(&mut self, _: &mut dyn StateMachine, _: Arc<dyn Runtime>) {}

    /// Hides the decoder, with which a node would only reject what cannot be decoded. The same
    /// code runs in `apply` and `restore`, where an error fails the simulation.
    fn decoder(&self, _: &dyn StateMachine) -> Option<Arc<dyn Decoder>> {
        None
    }

    /// Applies the commands one by one, so that the state is checked after each.
    async fn apply(
        &mut self,
        inner: &mut dyn StateMachine,
        mut call: Apply,
    ) -> BoxResult<Option<Vec<Bytes>>> {
        let mut responses = Vec::new();
        while !call.commands.is_empty() {
            let rest = call.split_off(1);
            if let Some(response) = self.apply_one(inner, call).await? {
                responses.push(response);
            }
            call = rest;
        }
        Ok(call.needs_responses().then_some(responses))
    }

    fn next_deadline(&self, inner: &dyn StateMachine) -> Option<LogTime> {
        inner.next_deadline().map(|deadline| without_offset(deadline, self.offset))
    }

    async fn expire(
        &mut self,
        inner: &mut dyn StateMachine,
        at: LogId,
        now: LogTime,
    ) -> BoxResult<()> {
        let Self { state, replicas, offset } = self;
        let now = now + *offset;
        let call = async {
            at_time(now, inner.expire(at, now)).await.map_err(error_text)?;
            state.read(|state| replicas.check_expired(at, now, state))
        };
        replicas.catch_failure(|| format!("`expire` at {at}"), call).await
    }

    async fn membership_changed(
        &mut self,
        inner: &mut dyn StateMachine,
        at: LogId,
        membership: &Membership,
    ) -> BoxResult<()> {
        let Self { state, replicas, .. } = self;
        let call = async {
            inner.membership_changed(at, membership).await.map_err(error_text)?;
            state.read(|state| replicas.check_notified(at, "membership_changed", state))
        };
        replicas.catch_failure(|| format!("`membership_changed` at {at}"), call).await
    }

    /// Encodes the state at once, because a node only logs a snapshot that fails.
    async fn snapshot(&mut self, inner: &mut dyn StateMachine) -> BoxResult<Box<dyn Snapshot>> {
        let mut bytes = Vec::new();
        let write = async {
            let snapshot = inner.snapshot().await.map_err(error_text)?;
            snapshot.write_to(&mut bytes).await.map_err(error_text)
        };
        self.replicas.catch_failure(|| "encoding the state".to_owned(), write).await?;
        Ok(Box::new(Encoded(bytes)))
    }

    async fn restore(
        &mut self,
        inner: &mut dyn StateMachine,
        call: Restore<'_>,
    ) -> BoxResult<bool> {
        let Self { state, replicas, offset } = self;
        let at = call.meta.log_id;
        *offset = replicas.lock().jumps.offset_at(at.index);

        let restore = async {
            let is_restored = call.forward(inner).await.map_err(error_text)?;
            if is_restored {
                state.read(|state| replicas.check_restored(at, state))?;
            }
            Ok(is_restored)
        };
        replicas.catch_failure(|| "decoding the state".to_owned(), restore).await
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

fn error_text(error: BoxError) -> String {
    Chain(&*error).to_string()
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
    "usual reasons are `#[serde(skip)]` without `State::restored`, and ambiguous untagged variants";
