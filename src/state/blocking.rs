//! State machines with blocking I/O, such as databases.
//!
//! [`machine`] runs the methods of a [`BlockingStateMachine`] on threads that may block.

use std::io::{Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;
use futures::io::AsyncWrite;

use crate::common::id::LogId;
use crate::error::panic_text;
use crate::runtime::{ByteReader, Runtime};
use crate::state::applying;
use crate::state::machine::{BoxError, Command, Decoder, Snapshot, StateMachine};
use crate::state::offload;
use crate::storage::SnapshotMeta;

/// A [`StateMachine`] whose methods may block, for example because they use a database.
///
/// # Implementing
///
/// [`StateMachine`] describes the requirements, including those for a state on disk.
/// `examples/sqlite` in kontiki's repository implements this trait with SQLite.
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

    /// Captures the current state, and returns a function that writes it. The function runs on
    /// another thread while later commands are applied, and must write the captured state.
    ///
    /// # Errors
    ///
    /// After an error, the node continues, and tries again later.
    fn snapshot(&mut self) -> Result<WriteSnapshot, BoxError>;

    /// Replaces the state with the content of a snapshot. Afterwards, [`applied`](Self::applied)
    /// must return `meta.log_id`. Read the snapshot to its end: `meta.size_bytes` also counts data
    /// of the library, and is 0 for a backup.
    ///
    /// # Errors
    ///
    /// An error stops the node.
    fn restore(&mut self, meta: &SnapshotMeta, snapshot: &mut dyn Read) -> Result<(), BoxError>;
}

/// A function that writes a captured state.
pub type WriteSnapshot = Box<dyn FnOnce(&mut dyn Write) -> Result<(), BoxError> + Send>;

/// Creates a state machine that calls `machine` on threads that may block.
#[must_use]
pub fn machine(machine: impl BlockingStateMachine) -> Box<dyn StateMachine> {
    Box::new(Adapter { machine: Arc::new(Mutex::new(machine)), runtime: None })
}

struct Adapter<M> {
    machine: Arc<Mutex<M>>,
    /// `None` before `attach`, as in tests without a node. Methods then run on the caller's thread.
    runtime: Option<Arc<dyn Runtime>>,
}

impl<M: BlockingStateMachine> Adapter<M> {
    /// Runs `call` on a thread that may block.
    async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut M) -> Result<T, BoxError> + Send + 'static,
    ) -> Result<T, BoxError> {
        let Some(runtime) = &self.runtime else { return call(&mut *lock(&self.machine)?) };
        let machine = Arc::clone(&self.machine);
        let applying = applying::on_this_thread();
        let (sender, result) = oneshot::channel();
        let work = runtime.spawn_blocking(Box::new(move || {
            let _entered = applying::enter(applying);
            let call = || call(&mut *lock(&machine)?);
            // The node may not wait any more.
            let _ = sender.send(catch_unwind(AssertUnwindSafe(call)));
        }));
        // The work continues after its future is dropped.
        drop(work);
        match result.await {
            Ok(result) => result.unwrap_or_else(|panic| resume_unwind(panic)),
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
        self.call(M::applied).await
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.call(|machine| machine.apply(commands)).await
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        // A panic must not prevent later commands.
        let capture = |machine: &mut M| {
            let captured = catch_unwind(AssertUnwindSafe(|| machine.snapshot()));
            captured.unwrap_or_else(|panic| Err(panic_text(&*panic).into()))
        };
        let write = self.call(capture).await?;
        Ok(Box::new(Captured { write, runtime: self.runtime.clone() }))
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> Result<(), BoxError> {
        let (machine, meta) = (Arc::clone(&self.machine), meta.clone());
        let restore = move |from: &mut dyn Read| lock(&machine)?.restore(&meta, from);
        offload::read(self.runtime.as_deref(), from, restore).await
    }
}

/// A captured state. A thread that may block writes it.
pub(crate) struct Captured {
    pub(crate) write: WriteSnapshot,
    pub(crate) runtime: Option<Arc<dyn Runtime>>,
}

#[async_trait]
impl Snapshot for Captured {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        let Self { write, runtime } = *self;
        offload::write(runtime.as_deref(), sink, write).await
    }
}

fn lock<M>(machine: &Mutex<M>) -> Result<MutexGuard<'_, M>, BoxError> {
    machine.lock().map_err(|_| "an earlier call panicked".into())
}
