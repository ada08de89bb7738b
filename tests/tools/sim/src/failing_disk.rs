//! Failures of a disk that concern a snapshot or the state machine, but not the log.

use std::error::Error;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use kontiki::runtime::ByteReader;
use kontiki::storage::{SnapshotMeta, StorageError};
use kontiki::{BoxError, Chain, Command, LogId, Snapshot, StateMachine};

use crate::machine::Registers;

/// The failures of one process. A restart repairs them, so that no data is lost.
#[derive(Debug, Default)]
pub(crate) struct DiskFailures {
    /// The state machine cannot store its next command.
    pub(crate) is_state_full: AtomicBool,
    /// The next snapshot that is opened turns out to be damaged.
    pub(crate) damages_snapshot: AtomicBool,
    damaged: Mutex<Option<LogId>>,
}

impl DiskFailures {
    /// Returns whether a snapshot that is being opened is damaged.
    pub(crate) fn is_damaged(&self, snapshot: LogId) -> bool {
        let mut damaged = self.damaged.lock().unwrap_or_else(PoisonError::into_inner);
        if self.damages_snapshot.swap(false, Ordering::Relaxed) {
            *damaged = Some(snapshot);
        }
        *damaged == Some(snapshot)
    }

    pub(crate) fn has_damaged_snapshot(&self) -> bool {
        self.damaged.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// Records a new snapshot, which replaces one at the same position.
    pub(crate) fn written(&self, snapshot: LogId) {
        let mut damaged = self.damaged.lock().unwrap_or_else(PoisonError::into_inner);
        damaged.take_if(|at| *at == snapshot);
    }
}

/// Returns whether the cause of an error is an operation that the simulator has made fail.
pub(crate) fn is_injected(error: &(dyn Error + 'static)) -> bool {
    let text = Chain(error).to_string();
    ["injected", "the snapshot is damaged", "the file is in use"]
        .iter()
        .any(|cause| text.contains(cause))
}

pub(crate) fn is_full(error: &StorageError) -> bool {
    matches!(error, StorageError::Io { source, .. } if source.kind() == io::ErrorKind::StorageFull)
}

/// Registers in a database, whose disk can be full.
pub(crate) struct RegistersOnDisk {
    pub(crate) registers: Registers,
    pub(crate) failures: Arc<DiskFailures>,
}

impl RegistersOnDisk {
    fn check_space(&self) -> io::Result<()> {
        if self.failures.is_state_full.load(Ordering::Relaxed) {
            Err(io::Error::new(io::ErrorKind::StorageFull, "injected full disk"))
        } else {
            Ok(())
        }
    }
}

#[async_trait]
impl StateMachine for RegistersOnDisk {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.check_space()?;
        self.registers.apply(commands).await
    }

    async fn apply_without_responses(&mut self, commands: Vec<Command>) -> Result<(), BoxError> {
        self.check_space()?;
        self.registers.apply_without_responses(commands).await
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        self.registers.snapshot().await
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> Result<(), BoxError> {
        self.registers.restore(meta, from).await
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }

    fn has_comparable_snapshots(&self) -> bool {
        self.registers.has_comparable_snapshots()
    }
}
