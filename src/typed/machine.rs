//! The state machine that applies typed commands.

use std::any::type_name;
use std::convert::identity;
use std::fmt;
use std::io::{BufReader, BufWriter, Read, Write};
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;
use std::vec::IntoIter;

use async_trait::async_trait;
use bytes::Bytes;
use serde::de::IgnoredAny;

use super::{Format, Input, Shared, State, buffer, json, message_pack};
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::error::panic_text;
use crate::membership::Membership;
use crate::results::operations::ProposeError;
use crate::runtime::{ByteReader, Runtime, yield_now};
use crate::state::blocking::{Captured, WriteSnapshot};
use crate::state::machine::{BoxError, Command, Decoder, Snapshot, StateMachine};
use crate::state::offload::{self, Capturer};
use crate::state::threads::{KeptThread, Threads};
use crate::state::time::LogTime;
use crate::storage::SnapshotMeta;

/// Creates a state machine with the state `initial`, and a handle that reads the state.
///
/// [`Node::builder`] calls this function itself. Use this function with [`Parts`](crate::Parts).
///
/// [`Node::builder`]: super::Node::builder
#[must_use]
pub fn machine<S: State>(initial: S) -> (Box<dyn StateMachine>, Shared<S>) {
    // The default `needs` fails the build if the version was raised, but only if it is compiled.
    let _: fn(&S::Command) -> u32 = S::needs;

    json::warn_about_features();
    let shared = Shared::new(initial);
    let machine = Machine {
        state: shared.clone(),
        format: S::FORMAT,
        checked: None,
        runtime: None,
        capturer: Capturer::default(),
        thread: Arc::default(),
        has_panicked: false,
    };
    (Box::new(machine), shared)
}

struct Machine<S> {
    state: Shared<S>,
    /// The format of responses and snapshots, which all servers can read at this position.
    format: Format,
    /// The state that `check` has accepted last, until the next command.
    checked: Option<S>,
    runtime: Option<Arc<dyn Runtime>>,
    capturer: Capturer,
    thread: Arc<KeptThread>,
    /// A command has panicked, so the state may be incomplete. Only readers use it.
    has_panicked: bool,
}

impl<S: State> Machine<S> {
    fn threads(&self) -> Threads {
        Threads::of(&self.thread)
    }

    /// Applies all commands, and passes their responses to `respond`.
    async fn apply_all(
        &mut self,
        commands: Vec<Command>,
        mut respond: impl FnMut(S::Response) + Send,
    ) -> Result<(), BoxError> {
        if self.has_panicked {
            return Err("an earlier command panicked".into());
        }

        // `check` keeps the state that it has decoded, in case a restore of that state follows
        // directly. A command has come instead, so free that state.
        if let Some(unused) = self.checked.take()
            && let Some(runtime) = &self.runtime
        {
            // Dropping a large state takes long.
            drop(runtime.spawn_blocking(Box::new(move || drop(unused))));
        }

        // Let readers and other tasks run between the portions.
        let mut commands = commands.into_iter();
        loop {
            self.apply_some(&mut commands, &mut respond)?;
            if commands.len() == 0 {
                return Ok(());
            }
            yield_now().await;
        }
    }

    /// Applies commands for about [`MAX_LOCK_TIME`], and leaves the rest in `commands`.
    ///
    /// The time is limited because this call occupies a thread of the executor, and because readers
    /// block their threads while the state is locked.
    fn apply_some(
        &mut self,
        commands: &mut IntoIter<Command>,
        respond: &mut impl FnMut(S::Response),
    ) -> Result<(), BoxError> {
        // At least one command is always applied, so a single command needs no time limit. Without
        // a runtime, there is no clock and therefore no limit either.
        let total = commands.len();
        let time_limit = match self.runtime.as_deref() {
            Some(runtime) if total > 1 => Some((runtime, runtime.now() + MAX_LOCK_TIME)),
            _ => None,
        };

        // Set the flag in advance: a panic of a command skips the line below that clears it.
        self.has_panicked = true;
        let result = self.state.write(|state| {
            while let Some(command) = commands.next() {
                // Let the node name this command if it panics or hangs.
                command.started();
                let decoded = decode_command::<S>(&command.data, Origin::Stored)?;
                let response = state.apply(command.log_id, decoded);
                respond(response);
                self.state.progress().command_applied(command.log_id);

                // Reading the clock costs more than a small command, so do it only now and then.
                let applied = total - commands.len();
                if is_clock_read_due(applied)
                    && let Some((runtime, deadline)) = time_limit
                    && runtime.now() >= deadline
                {
                    break;
                }
            }
            Ok(())
        });
        self.has_panicked = false;
        result
    }

    /// Changes the state at a position without a command.
    fn change(&mut self, at: LogId, change: impl FnOnce(&mut S)) -> Result<(), BoxError> {
        if self.has_panicked {
            return Err("an earlier command panicked".into());
        }

        // The flag stays set if `change` panics.
        self.has_panicked = true;
        self.state.write(|state| {
            change(state);
            self.state.progress().command_applied(at);
        });
        self.has_panicked = false;
        Ok(())
    }
}

/// Returns whether to check the time limit after `applied` commands.
///
/// Reading the clock after each command would cost more than a small command itself. It is read
/// often at first, to notice slow commands, and then at a fixed interval.
#[inline]
fn is_clock_read_due(applied: usize) -> bool {
    applied.is_power_of_two() || applied.is_multiple_of(COMMANDS_PER_CLOCK_READ)
}

#[async_trait]
impl<S: State> StateMachine for Machine<S> {
    fn attach(&mut self, runtime: Arc<dyn Runtime>) {
        self.capturer = Capturer::new(&*runtime);
        self.runtime = Some(runtime);
        // A cluster begins with the first version.
        self.format = Format::Json;
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }

    fn decoder(&self) -> Option<Arc<dyn Decoder>> {
        let runtime = self.runtime.clone();
        let threads = self.threads();
        Some(Arc::new(TypedDecoder::<S> { runtime, threads, state: PhantomData }))
    }

    fn keeps_commands(&self) -> bool {
        // The state receives decoded commands, never their bytes.
        false
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let mut responses = Vec::with_capacity(commands.len());
        let format = self.format;
        let respond = |response| responses.push(encode_response::<S>(format, &response));
        self.apply_all(commands, respond).await?;
        Ok(responses)
    }

    async fn apply_without_responses(&mut self, commands: Vec<Command>) -> Result<(), BoxError> {
        // Most servers have no caller, and encoding can take longer than the command itself.
        self.apply_all(commands, drop).await
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.state.read(S::next_deadline)
    }

    async fn expire(&mut self, at: LogId, now: LogTime) -> Result<(), BoxError> {
        self.change(at, |state| state.expire(at, now))
    }

    async fn membership_changed(&mut self, at: LogId, new: &Membership) -> Result<(), BoxError> {
        self.format = Format::of::<S>(new.version());
        self.change(at, |state| state.membership_changed(at, new))
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        let shared = self.state.clone();
        let format = self.format;
        let threads = self.threads();

        // Other readers can continue, because only this state machine changes the state.
        let capture = move || -> WriteSnapshot {
            let state = shared.read(S::clone);
            // The thread also drops the state, because that may take long.
            Box::new(move |to: &mut dyn Write| {
                let mut to = BufWriter::new(to);
                format
                    .encode::<S>(&state, &mut to)
                    .map_err(|error| format!("the state cannot be encoded: {error}"))?;
                Ok(to.flush()?)
            })
        };

        let write = self.capturer.run(threads.clone(), Box::new(capture)).await?;
        Ok(Box::new(Captured { write, size: None, runtime: self.runtime.clone(), threads }))
    }

    async fn check(&mut self, from: ByteReader) -> Result<(), BoxError> {
        self.checked = None;

        let runtime = self.runtime.as_deref();
        let threads = self.threads();
        let state = decode_state::<S, S>(runtime, &threads, from, Origin::Stored, identity).await?;
        self.checked = Some(state);
        Ok(())
    }

    async fn restore_checked(&mut self, meta: &SnapshotMeta) -> Result<bool, BoxError> {
        let Some(checked) = self.checked.take() else { return Ok(false) };
        let state = self.state.clone();
        let at = meta.log_id;

        // Replace the state on another thread, because dropping the old one may take long.
        let install = move |_: &mut dyn Read| {
            replace(&state, checked, at);
            Ok(())
        };
        let no_input = Box::pin(futures::io::empty());
        offload::read(self.runtime.as_deref(), &self.threads(), no_input, install).await?;
        Ok(true)
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> Result<(), BoxError> {
        let state = self.state.clone();
        let at = meta.log_id;

        let decode = move |from: &mut dyn Read| {
            let restored = read_state(from, Origin::Stored)
                .map_err(|error| format!("snapshot {at}: {}", Chain(&*error)))?;
            replace(&state, restored, at);
            Ok(())
        };
        offload::read(self.runtime.as_deref(), &self.threads(), from, decode).await?;

        // The version in a snapshot determines the format. A backup does not change the version.
        if !meta.system.is_empty() {
            let membership = Membership::decode(meta.system.clone()).unwrap_or_default();
            self.format = Format::of::<S>(membership.version());
        }
        self.has_panicked = false;
        Ok(())
    }
}

struct TypedDecoder<S> {
    runtime: Option<Arc<dyn Runtime>>,
    threads: Threads,
    state: PhantomData<fn() -> S>,
}

#[async_trait]
impl<S: State> Decoder for TypedDecoder<S> {
    fn check_command(&self, command: &[u8]) -> Result<(), BoxError> {
        if S::FORMAT == Format::MessagePack && message_pack::may_be_too_deep(command) {
            // The decoder of the command does not count nested enums for the limit on the depth,
            // but `IgnoredAny` does.
            S::decode::<IgnoredAny>(Input::Bytes(command))?;
        }
        decode_command::<S>(command, Origin::ThisProgram).map(drop)
    }

    async fn check_snapshot(&self, from: ByteReader) -> Result<(), BoxError> {
        let runtime = self.runtime.as_deref();
        decode_state::<S, ()>(runtime, &self.threads, from, Origin::ThisProgram, drop).await
    }
}

impl<S> fmt::Debug for TypedDecoder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TypedDecoder<{}>", type_name::<S>())
    }
}

/// Decodes a state on another thread, which also calls `then` with it.
async fn decode_state<S: State, T: Send + 'static>(
    runtime: Option<&dyn Runtime>,
    threads: &Threads,
    from: ByteReader,
    origin: Origin,
    then: impl FnOnce(S) -> T + Send + 'static,
) -> Result<T, BoxError> {
    let decode = move |from: &mut dyn Read| json::with_paths(|| read_state(from, origin)).map(then);
    offload::read(runtime, threads, from, decode).await
}

fn read_state<S: State>(from: &mut dyn Read, origin: Origin) -> Result<S, BoxError> {
    let decoded = S::decode(Input::Stream(BufReader::new(from)));
    decoded.map_err(|error| undecodable::<S>("the state", &error, origin))
}

/// Replaces the state by one that contains all commands up to `at`.
fn replace<S: State>(shared: &Shared<S>, new: S, at: LogId) {
    let old = shared.write(|state| {
        shared.progress().restored(at);
        state.replace_by_decoded(new)
    });
    // Readers need not wait until the old state is dropped.
    drop(old);
}

fn decode_command<S: State>(data: &[u8], origin: Origin) -> Result<S::Command, BoxError> {
    S::decode(Input::Bytes(data)).map_err(|error| undecodable::<S::Command>("it", &error, origin))
}

/// The program that has encoded a value.
#[derive(Clone, Copy)]
pub(super) enum Origin {
    /// Any release, on any server.
    Stored,
    ThisProgram,
}

/// Returns the error for a value that cannot be decoded as `T`, with the probable cause.
fn undecodable<T>(what: &str, error: &BoxError, origin: Origin) -> BoxError {
    let name = type_name::<T>();
    let error = Chain(&**error);
    let causes = causes(origin, json::has_arbitrary_precision());
    format!("{what} cannot be decoded as {name}: {error}{causes}").into()
}

/// Returns the probable causes of a decoding error, each after a semicolon.
pub(super) fn causes(origin: Origin, has_arbitrary_precision: bool) -> String {
    let mut causes = String::new();
    if has_arbitrary_precision {
        causes.push_str("; ");
        causes.push_str(json::ARBITRARY_PRECISION);
    }
    if matches!(origin, Origin::Stored) {
        causes.push_str("; ");
        causes.push_str(CHANGED_TYPE);
    }
    causes
}

/// Encodes a response. If that fails, returns the reason in a form that [`split_response`] detects:
/// the command is applied, so its response must not stop the server.
fn encode_response<S: State>(format: Format, response: &S::Response) -> Bytes {
    let encode = || buffer::encode::<S>(format, response, usize::MAX);
    let encoded = catch_unwind(AssertUnwindSafe(encode));
    let reason = match encoded {
        Ok(Ok(bytes)) => return bytes,
        Ok(Err(ProposeError::Encoding { reason })) => reason,
        Ok(Err(error)) => error.to_string(),
        Err(panic) => panic_text(&*panic),
    };
    [NOT_ENCODED, reason.as_bytes()].concat().into()
}

/// Returns an encoded response, or the reason why it could not be encoded.
pub(super) fn split_response(response: &[u8]) -> Result<&[u8], String> {
    match response.strip_prefix(NOT_ENCODED) {
        None => Ok(response),
        Some(reason) => Err(String::from_utf8_lossy(reason).into_owned()),
    }
}

/// The beginning of a response that could not be encoded. No JSON text begins like this, and other
/// formats do so only if the application wants it.
const NOT_ENCODED: &[u8] = b"\0kontiki: the response cannot be encoded: ";

const CHANGED_TYPE: &str = "if this type has changed since the value was stored, add \
    `#[serde(default)]` to new fields, and keep the old names and variants";

/// The time for which commands are applied without a pause.
const MAX_LOCK_TIME: Duration = Duration::from_millis(1);
/// The maximum number of commands between two checks of [`MAX_LOCK_TIME`].
const COMMANDS_PER_CLOCK_READ: usize = 64;
