//! The state machine that applies typed commands.

use std::any::type_name;
use std::fmt;
use std::io::{Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::vec::IntoIter;

use async_trait::async_trait;
use bytes::Bytes;
use futures::lock::Mutex;

use super::capture::Captures;
use super::comparison::TypedFingerprinter;
use super::compatible::{self, LastSnapshot};
use super::reader::{Loaded, Reader, check_command};
use super::{Shared, State, buffer};
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::version::Version;
use crate::error::panic_text;
use crate::membership::Membership;
use crate::results::operations::ProposeError;
use crate::runtime::{ByteReader, Runtime, yield_now};
use crate::state::applying::{self, Applying};
use crate::state::blocking::{self, WriteSnapshot};
use crate::state::machine::{
    BoxError, Command, Decoder, Fingerprinter, LocalFailure, Snapshot, StateMachine,
};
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
    Machine::create(initial, S::IS_CAPTURED_BY_CLONE)
}

/// Like [`machine`], but each snapshot is written from a clone, as that of a large state may be.
#[must_use]
pub fn machine_that_clones<S: State>(initial: S) -> (Box<dyn StateMachine>, Shared<S>) {
    Machine::create(initial, true)
}

struct Machine<S> {
    state: Shared<S>,
    reader: Arc<Reader<S>>,
    captures: Arc<Captures<S>>,
    always_clones: bool,
    last_snapshot: Option<LastSnapshot>,
    /// The state that `check` has accepted last, until the next command.
    checked: Option<(S, LastSnapshot)>,
    runtime: Option<Arc<dyn Runtime>>,
    capturer: Arc<Mutex<Capturer>>,
    thread: Arc<KeptThread>,
    /// A command has panicked, so the state may be incomplete. Only readers use it.
    has_panicked: bool,
}

impl<S: State> Machine<S> {
    fn create(mut initial: S, always_clones: bool) -> (Box<dyn StateMachine>, Shared<S>) {
        // The default `needs` rejects a raised version at build time, but only if it is compiled.
        let _: fn(&S::Command) -> u32 = S::needs;

        // A server that joins the cluster decodes this state, and must end up with the same one.
        initial.restored();
        let shared = Shared::new(initial);
        let machine = Self {
            state: shared.clone(),
            reader: Arc::new(Reader::new()),
            captures: Arc::new(Captures::new(None, always_clones)),
            always_clones,
            last_snapshot: None,
            checked: None,
            runtime: None,
            capturer: Arc::default(),
            thread: Arc::default(),
            has_panicked: false,
        };
        (Box::new(machine), shared)
    }

    fn threads(&self) -> Threads {
        Threads::of(&self.thread)
    }

    /// Selects the format of commands, responses and snapshots for the active version.
    fn set_version(&self, active: Version) {
        let needs_old_formats =
            !self.reader.has_own_format && !active.includes(Version::WITH_EXACT_VALUES);
        self.state.progress().needs_old_formats.store(needs_old_formats, Ordering::Relaxed);
    }

    fn needs_old_formats(&self) -> bool {
        self.state.progress().needs_old_formats.load(Ordering::Relaxed)
    }

    /// Returns a function that replaces the state by one with all commands up to `at`. Call it on
    /// another thread, because dropping the old state may take long.
    fn installer(&self, at: LogId) -> impl FnOnce(S, LastSnapshot) + Send + use<S> {
        let shared = self.state.clone();
        let captures = Arc::clone(&self.captures);
        move |new, snapshot| {
            let old = shared.write_blocking(|state| {
                shared.progress().restored(at);
                state.replace_by_decoded(new)
            });
            // Readers need not wait until the old state is dropped.
            drop(old);

            // A panic of `Clone` or `Serialize` must not stop the node. A snapshot will report it.
            let try_clone = || shared.read(|state| captures.restored(state, snapshot.bytes));
            let _ = catch_unwind(AssertUnwindSafe(try_clone));
        }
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

        self.captures.will_change(commands.len());

        // Let readers and other tasks run between the portions.
        let mut commands = commands.into_iter();
        loop {
            self.apply_some(&mut commands, &mut respond).await?;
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
    async fn apply_some(
        &mut self,
        commands: &mut IntoIter<Command>,
        respond: &mut (impl FnMut(S::Response) + Send),
    ) -> Result<(), BoxError> {
        let total = commands.len();
        let runtime = self.runtime.as_deref();
        let has_panicked = &mut self.has_panicked;
        let apply = |state: &mut S| {
            // At least one command is always applied, so a single command needs no time limit.
            // Without a runtime, there is no clock and therefore no limit either.
            let clock = runtime.filter(|_| total > 1);
            let time_limit = clock.map(|runtime| (runtime, runtime.now() + MAX_LOCK_TIME));

            // Set the flag in advance: a panic of a command skips the line below that clears it.
            *has_panicked = true;
            while let Some(command) = commands.next() {
                // Let the node name this command if it panics or hangs.
                command.started();
                let Loaded { value, loss } = self.reader.load_command(&command.data)?;
                if let Some(loss) = loss {
                    accept_loss(applying::on_this_thread().as_deref(), loss)?;
                }

                let response = state.apply(command.log_id, value);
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
        };

        let result = self.state.write(runtime, apply).await;
        self.has_panicked = false;
        result
    }

    /// Changes the state at a position without a command.
    async fn change(
        &mut self,
        at: LogId,
        change: impl FnOnce(&mut S) + Send,
    ) -> Result<(), BoxError> {
        if self.has_panicked {
            return Err("an earlier command panicked".into());
        }

        self.captures.will_change(1);

        // The flag stays set if `change` panics.
        let write = |state: &mut S| {
            self.has_panicked = true;
            change(state);
            self.state.progress().command_applied(at);
        };
        self.state.write(self.runtime.as_deref(), write).await;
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
        self.capturer = Arc::new(Mutex::new(Capturer::new(&*runtime)));
        self.captures = Arc::new(Captures::new(Some(Arc::clone(&runtime)), self.always_clones));
        self.runtime = Some(runtime);
        self.set_version(Version::FIRST);
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }

    fn decoder(&self) -> Option<Arc<dyn Decoder>> {
        let runtime = self.runtime.clone();
        let threads = self.threads();
        Some(Arc::new(TypedDecoder { runtime, threads, reader: Arc::clone(&self.reader) }))
    }

    fn fingerprinter(&self) -> Option<Arc<dyn Fingerprinter>> {
        Some(Arc::new(TypedFingerprinter {
            state: self.state.clone(),
            captures: Arc::clone(&self.captures),
            capturer: Arc::clone(&self.capturer),
            runtime: self.runtime.clone(),
            threads: self.threads(),
        }))
    }

    fn keeps_commands(&self) -> bool {
        // The state receives decoded commands, never their bytes.
        false
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let mut responses = Vec::with_capacity(commands.len());
        let needs_old_formats = self.needs_old_formats();
        let respond = |response| responses.push(encode_response::<S>(&response, needs_old_formats));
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
        self.change(at, |state| state.expire(at, now)).await
    }

    async fn membership_changed(&mut self, at: LogId, new: &Membership) -> Result<(), BoxError> {
        self.set_version(new.version());
        self.reader.set_members(new);
        self.change(at, |state| state.membership_changed(at, new)).await
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        let shared = self.state.clone();
        let captures = Arc::clone(&self.captures);
        let needs_old_formats = self.needs_old_formats();
        let last_snapshot = self.last_snapshot;
        let threads = self.threads();

        // Other readers can continue, because only this state machine changes the state.
        let capture = move || -> WriteSnapshot {
            let captured = shared.read(|state| captures.capture(state));
            let is_initial = shared.progress().position() == 0;

            // The thread that writes a clone also drops it, because that may take long.
            Box::new(move |to: &mut dyn Write| {
                let written = captured.and_then(|captured| {
                    if S::OMITS_DEFAULT_FORMATS || !needs_old_formats {
                        return captures.write(captured, to);
                    }
                    let write =
                        |state: &S| compatible::encode_state(state, last_snapshot, is_initial, to);
                    captures.write_with(captured, write)
                });
                Ok(written.map_err(|error| format!("the state cannot be encoded: {error}"))?)
            })
        };

        let write = self.capturer.lock().await.run(threads.clone(), Box::new(capture)).await?;
        let runtime = self.runtime.clone();
        Ok(Box::new(blocking::Captured { write, size: None, runtime, threads }))
    }

    async fn check(&mut self, from: ByteReader) -> Result<(), BoxError> {
        self.checked = None;

        let reader = Arc::clone(&self.reader);
        let decode = move |from: &mut dyn Read| match reader.load_state(from)? {
            (Loaded { loss: Some(loss), .. }, _) => Err(loss.into()),
            (Loaded { value, loss: None }, snapshot) => Ok((value, snapshot)),
        };
        let checked = offload::read(self.runtime.as_deref(), &self.threads(), from, decode).await?;
        self.checked = Some(checked);
        Ok(())
    }

    async fn restore_checked(&mut self, meta: &SnapshotMeta) -> Result<bool, BoxError> {
        let Some((state, snapshot)) = self.checked.take() else { return Ok(false) };

        let install = self.installer(meta.log_id);
        let install = move |_: &mut dyn Read| {
            install(state, snapshot);
            Ok(())
        };
        let no_input = Box::pin(futures::io::empty());
        offload::read(self.runtime.as_deref(), &self.threads(), no_input, install).await?;
        Ok(true)
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> Result<(), BoxError> {
        // A backup has no membership, and does not change the version.
        let is_backup = meta.system.is_empty();
        let membership = Membership::decode(meta.system.clone()).unwrap_or_default();
        if !is_backup {
            self.reader.set_members(&membership);
        }

        let at = meta.log_id;
        let reader = Arc::clone(&self.reader);
        let node = applying::on_this_thread();
        let install = self.installer(at);
        let decode = move |from: &mut dyn Read| {
            let (loaded, snapshot) = reader
                .load_state(from)
                .map_err(|error| format!("snapshot {at}: {}", Chain(&*error)))?;
            if let Some(loss) = loaded.loss {
                accept_loss(node.as_deref(), format!("snapshot {at}: {loss}"))?;
            }

            install(loaded.value, snapshot);
            Ok(snapshot)
        };
        let snapshot =
            offload::read(self.runtime.as_deref(), &self.threads(), from, decode).await?;

        if !is_backup {
            self.last_snapshot = Some(snapshot);
            self.set_version(membership.version());
        }
        self.has_panicked = false;
        Ok(())
    }
}

struct TypedDecoder<S> {
    runtime: Option<Arc<dyn Runtime>>,
    threads: Threads,
    reader: Arc<Reader<S>>,
}

#[async_trait]
impl<S: State> Decoder for TypedDecoder<S> {
    fn check_command(&self, command: &[u8]) -> Result<(), BoxError> {
        check_command::<S>(command)
    }

    async fn check_snapshot(&self, from: ByteReader) -> Result<(), BoxError> {
        let reader = Arc::clone(&self.reader);
        let check = move |from: &mut dyn Read| reader.check_state(from);
        offload::read(self.runtime.as_deref(), &self.threads, from, check).await
    }
}

impl<S> fmt::Debug for TypedDecoder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TypedDecoder<{}>", type_name::<S>())
    }
}

/// Returns an error unless `node` may continue without some stored data, which `loss` describes.
fn accept_loss(node: Option<&Applying>, loss: String) -> Result<(), BoxError> {
    let is_accepted = node.is_some_and(|node| node.loss.accept(&loss));
    if is_accepted { Ok(()) } else { Err(LocalFailure::new(loss).into()) }
}

/// Encodes a response. If that fails, returns the reason in a form that [`split_response`] detects:
/// the command is applied, so its response must not stop the server.
fn encode_response<S: State>(response: &S::Response, needs_old_formats: bool) -> Bytes {
    let encode = || {
        // Sessions take a response to other servers, for retries. If no old format keeps it, an
        // older release reports an error there, which is better than another value.
        if !S::OMITS_DEFAULT_FORMATS
            && needs_old_formats
            && let Some(bytes) = compatible::encode(response, S::VERSION, usize::MAX)
        {
            return Ok(bytes.into());
        }
        buffer::encode::<S>(response, usize::MAX)
    };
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

/// The beginning of a response that could not be encoded. No built-in format begins like this, and
/// others do so only if the application wants it.
const NOT_ENCODED: &[u8] = b"\0kontiki: the response cannot be encoded: ";

/// The time for which commands are applied without a pause.
const MAX_LOCK_TIME: Duration = Duration::from_millis(1);
/// The maximum number of commands between two checks of [`MAX_LOCK_TIME`].
const COMMANDS_PER_CLOCK_READ: usize = 64;
