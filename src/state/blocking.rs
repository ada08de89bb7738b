//! State machines with blocking I/O, such as databases.
//!
//! [`machine`] runs the methods of a [`BlockingStateMachine`] on threads that may block. With
//! [`block_on`], ordinary threads call a node.

use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;
use futures::io::{AllowStdIo, AsyncWrite};

use crate::common::id::{LogId, NodeId};
use crate::error::panic_text;
use crate::membership::Membership;
use crate::runtime::{ByteReader, Runtime};
use crate::state::applying;
use crate::state::machine::{BoxError, Command, Decoder, Snapshot, StateMachine};
use crate::state::offload;
pub use crate::state::offload::block_on;
pub use crate::state::pairs::{WriteSnapshot, read_pairs, write_pairs};
use crate::state::stragglers::Tracked;
use crate::state::threads::Threads;
use crate::state::time::LogTime;
use crate::storage::SnapshotMeta;

/// A [`StateMachine`] whose methods may block, for example because they use a database.
///
/// # Implementing
///
/// `apply` runs on every server, and runs again when a server replays its log after a restart. It
/// must therefore have no side effects, such as sending mail.
///
/// [`StateMachine`] describes the requirements, including those for a state on disk.
/// [The guide](crate::guide::own_database) implements this trait with a key-value store.
///
/// To add metrics or logging, [wrap](crate::wrapper) the result of [`machine`]. An implementation
/// that wraps another one directly must forward all methods, also those with a default.
#[doc(alias("IOnDiskStateMachine"))]
pub trait BlockingStateMachine: Send + 'static {
    /// Returns the position of the last command in the stored state.
    ///
    /// The default, [`LogId::default`], is for state in memory.
    ///
    /// # Errors
    ///
    /// An error stops the node.
    fn applied(&mut self) -> Result<LogId, BoxError> {
        Ok(LogId::default())
    }

    /// Makes the stored state durable, so that the node writes no copies of it; see
    /// [`StateMachine::sync`].
    ///
    /// # Errors
    ///
    /// An error stops the node.
    #[doc(alias("checkpoint", "fsync"))]
    fn sync(&mut self) -> Result<LogId, BoxError> {
        Ok(LogId::default())
    }

    /// Stores `owner` unless the state has one, and returns the stored one; see
    /// [`StateMachine::claim`].
    ///
    /// # Errors
    ///
    /// An error stops the node.
    fn claim(&mut self, owner: NodeId) -> Result<NodeId, BoxError> {
        Ok(owner)
    }

    /// Returns whether the store contains data of the application. The node then protects data from
    /// before kontiki; see [`StateMachine::has_existing_data`]. There is no default:
    ///
    /// ```compile_fail,E0046
    /// # use std::io::Read;
    /// # use kontiki::blocking::{BlockingStateMachine, WriteSnapshot};
    /// # use kontiki::{BoxResult, Bytes, Command, storage::SnapshotMeta};
    /// struct Store;
    ///
    /// impl BlockingStateMachine for Store {
    ///     fn apply(&mut self, _: Vec<Command>) -> BoxResult<Vec<Bytes>> { Ok(Vec::new()) }
    ///     fn snapshot(&mut self) -> BoxResult<WriteSnapshot> { Err("none".into()) }
    ///     fn restore(&mut self, _: &SnapshotMeta, _: &mut dyn Read) -> BoxResult<()> { Ok(()) }
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// After an error, the node does not start.
    fn has_existing_data(&mut self) -> Result<bool, BoxError>;

    /// Returns whether equal states have equal snapshots; see
    /// [`StateMachine::has_comparable_snapshots`]. The default is `false`.
    fn has_comparable_snapshots(&self) -> bool {
        false
    }

    /// Returns a decoder, with which the node finds commands and states that cannot be read back
    /// before they do damage. The default is `None`, which accepts everything.
    fn decoder(&self) -> Option<Arc<dyn Decoder>> {
        None
    }

    /// Applies committed commands in order. Returns one response for each, in the same order.
    ///
    /// Call [`Command::started`] before each command, so that a failure names it.
    ///
    /// # Errors
    ///
    /// An error stops the node. If the application rejects a command, return that as a response.
    fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError>;

    /// Returns the time at which the node should call [`expire`](Self::expire); see
    /// [`StateMachine::next_deadline`]. It is called after each call that may change the state.
    ///
    /// # Errors
    ///
    /// An error stops the node.
    fn next_deadline(&mut self) -> Result<Option<LogTime>, BoxError> {
        Ok(None)
    }

    /// Removes what has expired; see [`StateMachine::expire`].
    ///
    /// # Errors
    ///
    /// An error stops the node.
    fn expire(&mut self, _at: LogId, _now: LogTime) -> Result<(), BoxError> {
        Ok(())
    }

    /// Receives the new membership; see [`StateMachine::membership_changed`].
    ///
    /// # Errors
    ///
    /// An error stops the node.
    fn membership_changed(&mut self, _at: LogId, _membership: &Membership) -> Result<(), BoxError> {
        Ok(())
    }

    /// Captures the current state, and returns a function that writes it. The function runs on
    /// another thread while later commands are applied, and must write the captured state.
    ///
    /// # Errors
    ///
    /// After an error, the node continues, and tries again later.
    fn snapshot(&mut self) -> Result<WriteSnapshot, BoxError>;

    /// Returns whether several captures of one state can exist at a time, and write the same bytes,
    /// as read transactions do. The default is `false`.
    ///
    /// With `true`, [`snapshot_size`](Self::snapshot_size) is not needed: the node counts the bytes
    /// of one capture while commands continue, and sends another one. With neither method, it
    /// copies the database to a file whenever a server or a backup needs the state.
    fn has_repeatable_snapshots(&self) -> bool {
        false
    }

    /// Returns the number of bytes of the state that [`snapshot`](Self::snapshot) has just
    /// captured; see [`Snapshot::size`]. No command is applied in the meantime.
    ///
    /// # Errors
    ///
    /// After an error, the node continues, and tries again later.
    fn snapshot_size(&mut self) -> Result<Option<u64>, BoxError> {
        Ok(None)
    }

    /// Checks a backup before it replaces the state; see [`StateMachine::check`].
    ///
    /// # Errors
    ///
    /// Return an error if [`restore`](Self::restore) would not accept this state.
    fn check_backup(&mut self, _snapshot: &mut dyn Read) -> Result<(), BoxError> {
        Ok(())
    }

    /// Replaces the state with the content of a snapshot. Afterwards, [`applied`](Self::applied)
    /// must return `meta.log_id`. Read the snapshot to its end: `meta.size_bytes` also counts data
    /// of the library, and is 0 for a backup.
    ///
    /// # Errors
    ///
    /// An error stops the node.
    fn restore(&mut self, meta: &SnapshotMeta, snapshot: &mut dyn Read) -> Result<(), BoxError>;
}

/// Creates a state machine that calls `machine` on threads that may block.
#[must_use]
pub fn machine(machine: impl BlockingStateMachine) -> Box<dyn StateMachine> {
    Box::new(Adapter { machine: Arc::new(Mutex::new(machine)), runtime: None, deadline: None })
}

struct Adapter<M> {
    machine: Arc<Mutex<M>>,
    /// `None` before `attach`, as in tests without a node. Methods then run on the caller's thread.
    runtime: Option<Arc<dyn Runtime>>,
    /// The deadline after the last change. The executor must not wait for the state machine.
    deadline: Option<LogTime>,
}

impl<M: BlockingStateMachine> Adapter<M> {
    /// Like [`call`](Self::call), for a method after which there may be another deadline.
    async fn change<T: Send + 'static>(
        &mut self,
        change: impl FnOnce(&mut M) -> Result<T, BoxError> + Send + 'static,
    ) -> Result<T, BoxError> {
        let with_deadline = |machine: &mut M| {
            let result = change(machine)?;
            let deadline = machine.next_deadline()?;
            Ok((result, deadline))
        };

        let (result, deadline) = self.call(with_deadline).await?;
        self.deadline = deadline;
        Ok(result)
    }

    /// Runs `operation` on a thread that may block, or on this thread if no runtime is attached.
    /// A panic of `operation` continues in the caller.
    async fn call<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&mut M) -> Result<T, BoxError> + Send + 'static,
    ) -> Result<T, BoxError> {
        let Some(runtime) = &self.runtime else { return operation(&mut *lock(&self.machine)?) };

        // A thread-local has the log position and the time of the command that is being applied, if
        // any. Pass it on to the other thread. `is_offloaded` tells the node that a slow command
        // does not block the executor.
        let applying = applying::on_this_thread();
        if let Some(applying) = &applying {
            applying.is_offloaded.store(true, Ordering::Relaxed);
        }

        let machine = Arc::clone(&self.machine);
        let (sender, receiver) = oneshot::channel();
        let completion = runtime.spawn_blocking(Box::new(move || {
            let _entered = applying::enter(applying);
            // This closure owns `machine`, and so drops it before the result is sent. Otherwise,
            // its database could still be open when a shutdown returns.
            let locked_call = move || operation(&mut *lock(&machine)?);
            let outcome = catch_unwind(AssertUnwindSafe(locked_call));
            // The node may have stopped waiting.
            let _ = sender.send(outcome);
        }));
        // Dropping this future does not cancel the operation, whose outcome arrives in `receiver`.
        drop(completion);

        // The outer result comes from the channel, and the inner one from `catch_unwind`.
        match receiver.await {
            Ok(Ok(result)) => result,
            Ok(Err(panic)) => resume_unwind(panic),
            Err(oneshot::Canceled) => Err("the runtime has shut down".into()),
        }
    }
}

#[async_trait]
impl<M: BlockingStateMachine> StateMachine for Adapter<M> {
    fn attach(&mut self, runtime: Arc<dyn Runtime>) {
        self.runtime = Some(runtime);
    }

    fn decoder(&self) -> Option<Arc<dyn Decoder>> {
        lock(&self.machine).ok()?.decoder()
    }

    async fn applied(&mut self) -> Result<LogId, BoxError> {
        self.change(M::applied).await
    }

    async fn sync(&mut self) -> Result<LogId, BoxError> {
        self.call(M::sync).await
    }

    async fn claim(&mut self, owner: NodeId) -> Result<NodeId, BoxError> {
        self.call(move |machine| machine.claim(owner)).await
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        self.call(M::has_existing_data).await
    }

    fn has_comparable_snapshots(&self) -> bool {
        lock(&self.machine).is_ok_and(|machine| machine.has_comparable_snapshots())
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.change(|machine| machine.apply(commands)).await
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.deadline
    }

    async fn expire(&mut self, at: LogId, now: LogTime) -> Result<(), BoxError> {
        self.change(move |machine| machine.expire(at, now)).await
    }

    async fn membership_changed(&mut self, at: LogId, new: &Membership) -> Result<(), BoxError> {
        let new = new.clone();
        self.change(move |machine| machine.membership_changed(at, &new)).await
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        // A panic must not prevent later commands.
        let capture = |machine: &mut M| {
            let captured = catch_unwind(AssertUnwindSafe(|| Captures::take(machine)));
            captured.unwrap_or_else(|panic| Err(panic_text(&*panic).into()))
        };
        let Captures { write, size, second } = self.call(capture).await?;

        // Each capture holds `in_use` until it is released, so that a shutdown can wait for it.
        let (tracked, in_use) = Tracked::new();
        let track = |write: WriteSnapshot| {
            let in_use = Arc::clone(&in_use);
            let write: WriteSnapshot = Box::new(move |to| {
                let _until_the_state_is_released = in_use;
                write(to)
            });
            let runtime = self.runtime.clone();
            Box::new(Captured { write, size, runtime, threads: Threads::default() })
        };

        Ok(Box::new(Counted { state: track(write), second: second.map(track), _tracked: tracked }))
    }

    async fn check(&mut self, from: ByteReader) -> Result<(), BoxError> {
        let machine = Arc::clone(&self.machine);
        let check = move |from: &mut dyn Read| {
            // A panic rejects the backup, and must not prevent later commands.
            let mut machine = lock(&machine)?;
            let checked = catch_unwind(AssertUnwindSafe(|| machine.check_backup(from)));
            checked.unwrap_or_else(|panic| Err(panic_text(&*panic).into()))
        };
        offload::read(self.runtime.as_deref(), &Threads::default(), from, check).await
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> Result<(), BoxError> {
        let machine = Arc::clone(&self.machine);
        let meta = meta.clone();
        let restore = move |from: &mut dyn Read| {
            let mut machine = lock(&machine)?;
            machine.restore(&meta, from)?;
            machine.next_deadline()
        };

        self.deadline =
            offload::read(self.runtime.as_deref(), &Threads::default(), from, restore).await?;
        Ok(())
    }
}

/// What a state machine provides for one snapshot.
struct Captures {
    write: WriteSnapshot,
    size: Option<u64>,
    /// Another capture of the same state, to count its bytes if `size` is unknown.
    second: Option<WriteSnapshot>,
}

impl Captures {
    fn take(machine: &mut impl BlockingStateMachine) -> Result<Self, BoxError> {
        let write = machine.snapshot()?;
        let size = machine.snapshot_size()?;

        let must_count = size.is_none() && machine.has_repeatable_snapshots();
        let second = if must_count { Some(machine.snapshot()?) } else { None };
        Ok(Self { write, size, second })
    }
}

/// A captured state. A thread that may block writes it.
pub(crate) struct Captured {
    pub(crate) write: WriteSnapshot,
    pub(crate) size: Option<u64>,
    pub(crate) runtime: Option<Arc<dyn Runtime>>,
    pub(crate) threads: Threads,
}

#[async_trait]
impl Snapshot for Captured {
    async fn size(&mut self) -> Result<Option<u64>, BoxError> {
        Ok(self.size)
    }

    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        let Self { write, runtime, threads, .. } = *self;
        offload::write(runtime.as_deref(), &threads, sink, write).await
    }
}

/// A captured state whose size may come from a second capture.
struct Counted {
    state: Box<Captured>,
    second: Option<Box<Captured>>,
    _tracked: Tracked,
}

#[async_trait]
impl Snapshot for Counted {
    async fn size(&mut self) -> Result<Option<u64>, BoxError> {
        if let Some(second) = self.second.take() {
            let mut counter = AllowStdIo::new(ByteCounter(0));
            second.write_to(&mut counter).await?;
            self.state.size = Some(counter.into_inner().0);
        }
        Ok(self.state.size)
    }

    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        self.state.write_to(sink).await
    }
}

struct ByteCounter(u64);

impl Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn lock<M>(machine: &Mutex<M>) -> Result<MutexGuard<'_, M>, BoxError> {
    machine.lock().map_err(|_| "an earlier call panicked".into())
}

#[cfg(test)]
mod tests;
