//! Persistent storage: the log with the hard state ([`LogStore`]) and snapshots
//! ([`SnapshotStore`]).

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::AsyncWrite;

use crate::common::error_chain::Chain;
use crate::common::id::{ClusterId, GroupId, LogId, NodeId};
use crate::runtime::{ByteReader, Files, is_out_of_files};

#[cfg_attr(not(feature = "storage-file"), allow(dead_code, reason = "only builders create it"))]
mod data_dir;
mod entry;
#[cfg(feature = "storage-file")]
#[cfg_attr(not(feature = "typed"), allow(dead_code, reason = "only `shared` uses some functions"))]
mod file;
#[cfg_attr(not(feature = "storage-file"), allow(dead_code, reason = "only files have it"))]
mod maintenance;
mod memory;
mod permit;
#[cfg(all(feature = "storage-file", feature = "typed"))]
pub(crate) mod shared;

pub(crate) use self::data_dir::DataDir;
#[cfg(feature = "storage-file")]
pub(crate) use self::data_dir::{LOG, REPLACED, SNAPSHOTS};
pub use self::entry::{Entry, HardState, MalformedRecord};
pub(crate) use self::entry::{EntryKind, copy_if_short, take_bytes};
#[cfg(all(feature = "backup", feature = "storage-file", feature = "typed"))]
pub(crate) use self::file::OpenFile;
#[cfg(feature = "storage-file")]
pub use self::file::{FileLogStore, FileSnapshotStore, FileStoreConfig};
#[cfg(feature = "storage-file")]
pub(crate) use self::file::{lock_directory, open_for_tool};
pub use self::maintenance::Maintenance;
pub(crate) use self::maintenance::{Claim, Maintain, Pace, Room};
pub use self::memory::{MemoryLogStore, MemorySnapshotStore};
pub(crate) use self::permit::{PERMIT, PermitFile};

/// The log of one group on one server, together with the hard state and the server's identity.
///
/// # Implementing
///
/// The library never calls a store concurrently. `write` is atomic, even if the server crashes. The
/// first failure is final: the node stops and retries neither the write nor the fsync. The returned
/// futures must not block the executor. A store that uses files runs file operations on another
/// thread.
///
/// The node [manages disk space](crate::guide::full_disk#how-the-space-is-divided) only for the
/// built-in file store, and for a wrapper that forwards its [`maintenance`](Self::maintenance).
/// Another store can only report that it [is full](Self::is_full).
///
/// Pass a store to [`Builder::log_store`](crate::Builder::log_store). `examples/custom_log_store`
/// has one, and `kontiki_conformance::log_store_tests!` tests this contract.
#[async_trait]
#[doc(alias("ILogDB", "RaftLogReader", "RaftLogStorage", "RaftStorage", "StableStore"))]
pub trait LogStore: Send + 'static {
    /// Returns the stored state. Called once, before any other method.
    async fn recover(&mut self) -> Result<Recovered, StorageError>;

    /// Writes a batch atomically.
    ///
    /// When it returns, readers can read the whole batch. If `batch.sync` is set, this batch and
    /// all earlier ones survive a crash. Without `sync`, a crash may lose the batch, but never a
    /// part of it. A batch that leaves a gap in the log, or that contains compacted entries, is an
    /// error.
    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError>;

    /// Returns a reader. Reads never wait for writes.
    fn reader(&self) -> Arc<dyn LogReader>;

    /// Returns whether the disk is full, so that only a few more writes will succeed. The default
    /// implementation returns `false`.
    ///
    /// The node then stores no further commands, and compacts its log. While the result is `true`,
    /// it writes an empty batch every second, so that the store can check whether there is space
    /// again.
    fn is_full(&self) -> bool {
        false
    }

    /// Returns whether the data ends with the process, so that it cannot be an old image of a disk.
    /// The only voter then leads at once after its start. The default implementation returns
    /// `false`.
    fn is_in_memory(&self) -> bool {
        false
    }

    /// Returns the directory that contains the log. The node stops if it is
    /// [replaced](Files::is_replaced). The default implementation returns `None`.
    fn directory(&self) -> Option<Arc<dyn Files>> {
        None
    }

    /// Returns the background work of a log in files. A store that wraps one must forward this
    /// call. The default implementation returns `None`.
    fn maintenance(&self) -> Option<Maintenance> {
        None
    }
}

/// Reads entries while the store may be writing.
#[async_trait]
pub trait LogReader: Send + Sync + 'static {
    /// Returns the entries of `indexes` in order: at least one, then as many as fit in `max_bytes`,
    /// which limits the sum of their [`Entry::encoded_len`].
    ///
    /// If a concurrent write replaces or compacts an entry, the result contains either the old or
    /// the new entry, or is [`StorageError::Compacted`]. An entry is never a mixture of both.
    async fn read(&self, indexes: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, StorageError>;
}

/// An atomic change of the log. Stores apply the fields in the order of their declaration.
#[derive(Clone, Debug, Default)]
#[expect(clippy::exhaustive_structs, reason = "stores take it apart, tests build it by literal")]
pub struct WriteBatch {
    /// The identity of this server. It may be replaced until it names a cluster.
    pub identity: Option<Identity>,
    /// Discards the whole log. The new log begins after this entry, which is the last one in a
    /// snapshot.
    pub reset_to: Option<Base>,
    /// Discards the entries up to and including this one. Later entries stay.
    pub compact_to: Option<Base>,
    /// Entries to append, with consecutive indexes. They replace all entries from the first of
    /// these indexes on.
    pub entries: Vec<Entry>,
    /// The new hard state.
    pub hard_state: Option<HardState>,
    /// `true` if the write must be durable when it returns.
    pub sync: bool,
}

impl WriteBatch {
    #[cfg(feature = "storage-file")]
    pub(crate) fn is_empty(&self) -> bool {
        !self.changes_log() && self.hard_state.is_none()
    }

    /// Returns whether the batch changes more than the hard state.
    pub(crate) fn changes_log(&self) -> bool {
        let Self { identity, reset_to, compact_to, entries, hard_state: _, sync: _ } = self;
        identity.is_some() || reset_to.is_some() || compact_to.is_some() || !entries.is_empty()
    }

    /// Returns an error unless the batch can be written to a log that begins after `base` and ends
    /// with `last`: it must not leave a gap or contain compacted entries.
    pub(crate) fn check(&self, mut base: u64, mut last: u64) -> Result<(), StorageError> {
        // A reset and a compaction take effect before the entries are appended.
        if let Some(reset_to) = &self.reset_to {
            base = reset_to.log_id.index;
            last = base;
        }
        if let Some(compact_to) = &self.compact_to {
            if compact_to.log_id.index < base {
                return Err(invalid_batch("the batch contains compacted entries"));
            }
            base = compact_to.log_id.index;
            last = last.max(base);
        }
        if last >= MAX_INDEX {
            return Err(invalid_batch("the index of the base is too high"));
        }

        self.check_entries(base, last)
    }

    /// Checks that the entries have consecutive, valid indexes, and fit a log that begins after
    /// `base` and ends with `last`.
    fn check_entries(&self, base: u64, last: u64) -> Result<(), StorageError> {
        // The first entry must replace an entry of the log, or directly follow the last one.
        if let Some(first) = self.entries.first()
            && !(base + 1..=last + 1).contains(&first.log_id.index)
        {
            return Err(invalid_batch("the entries do not follow the log"));
        }

        for pair in self.entries.windows(2) {
            let expected = pair[0].log_id.index.checked_add(1);
            if expected != Some(pair[1].log_id.index) {
                return Err(invalid_batch("the indexes of the entries are not consecutive"));
            }
        }
        if self.entries.last().is_some_and(|entry| entry.log_id.index >= MAX_INDEX) {
            return Err(invalid_batch("the index of the last entry is too high"));
        }

        Ok(())
    }
}

fn invalid_batch(reason: &str) -> StorageError {
    let error = io::Error::new(io::ErrorKind::InvalidInput, reason);
    StorageError::io("checking a batch")(error)
}

/// Warns if the recovery of a log has dropped bytes.
pub(crate) fn log_dropped_write(bytes: u64) {
    if bytes > 0 {
        tracing::warn!(
            bytes,
            "an incomplete last write was dropped; this is normal after a crash, and otherwise a \
             sign of a failing disk"
        );
    }
}

/// Upper limit for indexes. No log reaches it, and adding to a lower index cannot overflow.
pub(crate) const MAX_INDEX: u64 = u64::MAX / 2;

/// The position before the first entry of a log.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "stores take it apart, tests build it by literal")]
pub struct Base {
    /// The last entry that was removed from the log. Zero if none was removed.
    pub log_id: LogId,
    /// The library's own state after that entry, such as the membership. Opaque to a store.
    pub system: Bytes,
}

/// The identity of a server. It is stored in the log, because a server that loses its log must also
/// lose its identity: it could otherwise vote twice.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "stores take it apart, tests build it by literal")]
pub struct Identity {
    /// The cluster, or [`ClusterId::NIL`] before the server has joined one.
    pub cluster: ClusterId,
    /// The server.
    pub node: NodeId,
    /// The group.
    pub group: GroupId,
}

/// The state of a store when it was opened.
#[derive(Clone, Debug, Default)]
#[expect(clippy::exhaustive_structs, reason = "implementers build it by literal")]
pub struct Recovered {
    /// The identity of this server. `None` in a store that was never written.
    pub identity: Option<Identity>,
    /// The position before the first entry.
    pub base: Base,
    /// The last hard state that was written.
    pub hard_state: HardState,
    /// The last entry. Equal to `base.log_id` if the log is empty.
    pub last: LogId,
    /// The first entry of each sequence of entries with the same term, in order.
    pub terms: Vec<LogId>,
    /// The entries that change the membership ([`Entry::is_change`]), in order.
    pub changes: Vec<Entry>,
    /// The total size of the encoded entries in bytes ([`Entry::encoded_len`]), or zero if the
    /// store does not know it. Used only to decide when to take a snapshot and to compact the log.
    pub bytes: u64,
    /// The number of bytes that were dropped because the last write was incomplete. That write was
    /// never acknowledged, unless the disk has [corrupted it](crate::Config::fsync_watermark).
    pub dropped_bytes: u64,
}

impl Recovered {
    /// Returns whether `at` is an entry of the log, or the one after which the log begins.
    pub(crate) fn contains(&self, at: LogId) -> bool {
        at == self.base.log_id || self.term_of(at.index) == Some(at.term)
    }

    /// Returns the term of an entry, or `None` if the log does not have it.
    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        if index <= self.base.log_id.index || index > self.last.index {
            return None;
        }
        let run = self.terms.partition_point(|run| run.index <= index).checked_sub(1)?;
        Some(self.terms[run].term)
    }
}

/// Snapshots of one group on one server. There are few of them, they are large, and they never
/// change after they were committed.
///
/// # Implementing
///
/// A snapshot becomes visible and durable when `commit` returns. Several snapshots may be written
/// at the same time, also for the same log entry. Files that a crash left behind are removed when
/// the store is opened. Files of a sink that was dropped are removed at the latest when the next
/// snapshot is created. If a write fails, the disk may be full, so the sink should free its space
/// at once.
///
/// A failure does not stop the node, because the log still has all entries. The node logs a
/// warning, increments [`Counters::snapshot_failures`](crate::Counters::snapshot_failures), and
/// retries after one second. Each further failure doubles this delay, up to one minute.
#[async_trait]
pub trait SnapshotStore: Debug + Send + Sync + 'static {
    /// Creates a snapshot. `meta.size_bytes` is only an estimate here. An existing snapshot with
    /// the same `log_id` is replaced on commit.
    async fn create(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotSink>, StorageError>;

    /// Returns all snapshots, newest (highest `log_id`) first.
    async fn list(&self) -> Result<Vec<SnapshotMeta>, StorageError>;

    /// Opens a snapshot for reading from byte `from` on. The reader returns an error if the data is
    /// corrupt. It stays usable if the snapshot is removed while it is being read.
    async fn open(&self, meta: &SnapshotMeta, from: u64) -> Result<ByteReader, StorageError>;

    /// Drops a snapshot from all caches, so that [scrubbing](crate::Config::scrub_every) reads it
    /// from the disk. The default implementation does nothing.
    async fn drop_cache(&self, meta: &SnapshotMeta) {
        let _ = meta;
    }

    /// Deletes a snapshot. Succeeds if it does not exist.
    async fn remove(&self, meta: &SnapshotMeta) -> Result<(), StorageError>;

    /// Deletes all snapshots that are older than `newest`. The default implementation removes each
    /// listed snapshot. A store that does not list corrupt snapshots must delete them here.
    async fn remove_older(&self, newest: LogId) -> Result<(), StorageError> {
        let mut result = Ok(());
        for old in self.list().await?.into_iter().filter(|old| old.log_id < newest) {
            // Continue after a failure, and return the first error.
            let removed = self.remove(&old).await;
            result = result.and(removed);
        }
        result
    }
}

/// A snapshot that is being written. It is discarded if it is dropped before the commit.
#[async_trait]
pub trait SnapshotSink: AsyncWrite + Send + Unpin {
    /// Makes the snapshot durable and visible. Returns its metadata with the real size.
    async fn commit(self: Box<Self>) -> Result<SnapshotMeta, StorageError>;

    /// Returns a reader of what was written so far, from byte `from` on. The snapshot stays
    /// invisible. The default implementation returns `None`, which means that the store cannot do
    /// this; a sink must return `None` either always or never.
    ///
    /// With a reader, the node [checks a snapshot](crate::Config::check_snapshots) after it has
    /// dropped the captured state. Otherwise, it decodes the state while it writes it, and needs
    /// memory for one more copy. The node drops the reader before it writes or commits.
    async fn read_back(&mut self, from: u64) -> Result<Option<ByteReader>, StorageError> {
        let _ = from;
        Ok(None)
    }
}

/// Metadata of a snapshot.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "stores take it apart, tests build it by literal")]
pub struct SnapshotMeta {
    /// The last log entry that the snapshot includes.
    pub log_id: LogId,
    /// The library's own state after that entry, such as the membership. Opaque to a store.
    pub system: Bytes,
    /// The size of the snapshot in bytes.
    pub size_bytes: u64,
}

/// The error of a storage operation. A node stops after every error of [`LogStore::write`].
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// Another process uses the directory.
    #[error("{location} is in use by another process")]
    Busy {
        /// The directory.
        location: String,
    },
    /// The requested entries were removed from the log.
    #[error("entries before {first} are compacted")]
    Compacted {
        /// The first index that is available.
        first: u64,
    },
    /// The stored data differs from the data that was written.
    #[error("{location} is corrupt at byte {offset}: {reason}")]
    Corrupt {
        /// The name of the file, or a description for stores without files.
        location: String,
        /// The position in the file, in bytes.
        offset: u64,
        /// The kind of corruption, and possible actions of the operator.
        reason: String,
    },
    /// An I/O operation failed.
    #[error("{action} failed")]
    Io {
        /// The operation, for example "writing the log".
        action: &'static str,
        /// The cause.
        source: Arc<io::Error>,
    },
    /// An error of a custom store.
    #[error("the store failed: {}", Chain(&**.0))]
    Other(Arc<dyn std::error::Error + Send + Sync>),
    /// An earlier failure was final.
    #[error("the store is unusable after an earlier failure")]
    Poisoned,
    /// The log of one group was requested, but the directory contains the data of a `Host`.
    #[error(
        "the data belongs to a server with many groups, and was not changed; open it with `Host`, \
         or give this node another directory"
    )]
    DataOfHost,
    /// The log of a `Host` was requested, but the directory contains the data of one group.
    #[error(
        "the data belongs to a node with one group, and was not changed; open it with `Node` or \
         `Raft`, or give this `Host` another directory"
    )]
    DataOfNode,
    /// The data directory is no mount point, although
    /// [`Builder::require_mount`](crate::Builder::require_mount) demands this. Nothing was changed.
    #[error("no disk is mounted there; mount it, or omit require_mount")]
    NotMounted,
    /// The directory of a running node was deleted, or a disk was mounted over it.
    #[error(
        "{location} was deleted, moved or hidden by a mount; the next start uses what is there"
    )]
    Replaced {
        /// The directory.
        location: String,
    },
    /// The file of [`Builder::require_marker_file`](crate::Builder::require_marker_file) does not
    /// exist. Nothing was changed.
    #[error(
        "the marker file {} is missing; mount the volume, and create the file only if the volume \
         is new",
        path.display()
    )]
    MarkerMissing {
        /// The path of the file.
        path: PathBuf,
    },
}

impl StorageError {
    /// Returns a function that converts an I/O error of the operation `action`.
    pub fn io(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, source: Arc::new(source) }
    }

    pub(crate) fn replaced(directory: &dyn Files) -> Self {
        Self::Replaced { location: format!("{directory:?}") }
    }

    /// Returns whether the operation failed because the disk is full, or the quota of the user.
    pub(crate) fn is_disk_full(&self) -> bool {
        let Self::Io { source, .. } = self else { return false };
        matches!(source.kind(), io::ErrorKind::QuotaExceeded | io::ErrorKind::StorageFull)
    }

    /// Returns whether a file or its directory does not exist.
    #[cfg(feature = "storage-file")]
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Returns whether the process or the system has too many open files. The same call may succeed
    /// later.
    pub(crate) fn is_out_of_files(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_out_of_files(source))
    }
}
