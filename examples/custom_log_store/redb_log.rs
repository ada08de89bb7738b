//! A log in a redb database.
//!
//! The documentation of `LogStore` states the requirements, and `kontiki-conformance` tests them: a
//! write is atomic, durable when it returns if requested, and no write succeeds after a failed one.
//! A database transaction provides most of this, so the store mainly has to group its operations.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;
use kontiki::runtime::Runtime;
use kontiki::storage::{
    Base, Entry, HardState, Identity, LogReader, LogStore, Recovered, StorageError, WriteBatch,
};
use kontiki::{ClusterId, GroupId, LogId, NodeId};
use redb::backends::FileBackend;
use redb::{
    Database, Durability, ReadableTable as _, StorageBackend, TableDefinition, WriteTransaction,
};

/// The encoded entries by index.
const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
/// The identity, the base and the hard state.
const METADATA: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("metadata");

/// A log store with its own database.
pub(crate) struct RedbLog {
    database: Arc<Database>,
    runtime: Arc<dyn Runtime>,
    /// Set during a write. It stays set if the write fails or its future is dropped, because the
    /// content of the database is unknown then, and the node must stop.
    failed: bool,
}

/// Reads entries concurrently with writes. A read transaction sees exactly the committed writes.
struct Reader {
    database: Arc<Database>,
    runtime: Arc<dyn Runtime>,
}

impl RedbLog {
    /// Opens the log in the file at `path`. Creates the file if it does not exist.
    pub(crate) async fn open(
        runtime: Arc<dyn Runtime>,
        path: PathBuf,
    ) -> Result<Self, StorageError> {
        let opened = blocking(&*runtime, move || {
            if !path.exists() {
                // A crash during the creation of a database leaves an invalid file. Therefore
                // create it under another name, and rename it when it is complete.
                let fresh = path.with_extension("fresh");
                let empty = file(&fresh)?;
                empty.set_len(0).map_err(StorageError::io("creating the database"))?;
                drop(database(empty)?);
                rename_durably(&fresh, &path).map_err(StorageError::io("creating the database"))?;
            }
            database(file(&path)?)
        });
        let database = opened.await?;
        Self::new(runtime, database).await
    }

    /// Opens the log in `database`. No other log store may use the same database.
    pub(crate) async fn new(
        runtime: Arc<dyn Runtime>,
        mut database: Database,
    ) -> Result<Self, StorageError> {
        let database = blocking(&*runtime, move || {
            // Verify the checksum of every page. Otherwise, corruption that happened while the
            // database was closed would not be detected.
            database.check_integrity().map_err(failed)?;
            // Create the tables now, because readers expect them to exist.
            let write = database.begin_write().map_err(failed)?;
            write.open_table(ENTRIES).map_err(failed)?;
            write.open_table(METADATA).map_err(failed)?;
            write.commit().map_err(failed)?;
            Ok(database)
        });
        Ok(Self { database: Arc::new(database.await?), runtime, failed: false })
    }
}

#[async_trait]
impl LogStore for RedbLog {
    async fn recover(&mut self) -> Result<Recovered, StorageError> {
        let database = Arc::clone(&self.database);
        blocking(&*self.runtime, move || recover(&database)).await
    }

    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::Poisoned);
        }

        // The flag stays set if the write fails, or if this future is dropped.
        self.failed = true;
        let database = Arc::clone(&self.database);
        blocking(&*self.runtime, move || write(&database, batch)).await?;
        self.failed = false;
        Ok(())
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        let database = Arc::clone(&self.database);
        let runtime = Arc::clone(&self.runtime);
        Arc::new(Reader { database, runtime })
    }
}

#[async_trait]
impl LogReader for Reader {
    async fn read(&self, indexes: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let database = Arc::clone(&self.database);
        blocking(&*self.runtime, move || read(&database, indexes, max_bytes)).await
    }
}

/// Opens or creates a file. Fails while another process has it open.
fn file(path: &Path) -> Result<FileBackend, StorageError> {
    let mut options = fs::OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    let file = options.open(path).map_err(StorageError::io("opening the database"))?;
    FileBackend::new(file).map_err(failed)
}

/// Opens the database in a file. Creates a database if the file is empty.
pub(crate) fn database(file: impl StorageBackend) -> Result<Database, StorageError> {
    Database::builder().create_with_backend(DurableLength(file)).map_err(failed)
}

/// A file whose length is durable as soon as it is set. redb relies on that: if a power loss keeps
/// the other writes but not the new length, redb cannot open the database any more.
#[derive(Debug)]
struct DurableLength<T>(T);

impl<T: StorageBackend> StorageBackend for DurableLength<T> {
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)?;
        self.0.sync_data(false)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.0.read(offset, len)
    }

    fn sync_data(&self, eventual: bool) -> io::Result<()> {
        self.0.sync_data(eventual)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }
}

fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    // On Unix, the new name is durable only after a sync of the directory. Windows needs none.
    match to.parent() {
        Some(directory) if cfg!(unix) => fs::File::open(directory)?.sync_all(),
        _ => Ok(()),
    }
}

/// Writes a batch atomically, in one transaction.
fn write(database: &Database, batch: WriteBatch) -> Result<(), StorageError> {
    let mut write = database.begin_write().map_err(failed)?;
    // A batch without `sync` becomes durable with the next batch that has it.
    write.set_durability(if batch.sync { Durability::Immediate } else { Durability::None });

    // An error drops the transaction, which then has no effect.
    update_tables(&write, batch)?;
    write.commit().map_err(failed)
}

/// Applies the parts of a batch to the tables, in an open transaction.
fn update_tables(transaction: &WriteTransaction, batch: WriteBatch) -> Result<(), StorageError> {
    let mut entries = transaction.open_table(ENTRIES).map_err(failed)?;
    let mut metadata = transaction.open_table(METADATA).map_err(failed)?;
    let mut base = base_of(&metadata)?;
    if let Some(identity) = batch.identity {
        metadata.insert("identity", &encode_identity(&identity)[..]).map_err(failed)?;
    }

    // Remove all entries, or a prefix of them.
    if let Some(new_base) = batch.reset_to {
        entries.retain(|_, _| false).map_err(failed)?;
        base = new_base;
    }
    if let Some(new_base) = batch.compact_to {
        if new_base.log_id.index < base.log_id.index {
            return Err(invalid_batch("the batch moves the base of the log back"));
        }
        entries.retain_in(..=new_base.log_id.index, |_, _| false).map_err(failed)?;
        base = new_base;
    }

    // Append the new entries, which must leave no gap.
    if let Some(first) = batch.entries.first() {
        // The new entries replace all existing entries from the first new index on.
        entries.retain_in(first.log_id().index.., |_, _| false).map_err(failed)?;
    }
    let last = entries.last().map_err(failed)?.map(|(index, _)| index.value());
    let next = last.unwrap_or(base.log_id.index) + 1;
    for (index, entry) in (next..).zip(batch.entries) {
        if entry.log_id().index != index {
            return Err(invalid_batch("the entries do not continue the log"));
        }
        entries.insert(index, &entry.encode()[..]).map_err(failed)?;
    }

    if let Some(hard_state) = batch.hard_state {
        metadata.insert("hard state", &hard_state.encode()[..]).map_err(failed)?;
    }
    metadata.insert("base", &encode_base(&base)[..]).map_err(failed)?;
    Ok(())
}

/// Returns the data that a node needs when it starts.
fn recover(database: &Database) -> Result<Recovered, StorageError> {
    let read = database.begin_read().map_err(failed)?;
    let entries = read.open_table(ENTRIES).map_err(failed)?;
    let metadata = read.open_table(METADATA).map_err(failed)?;

    let base = base_of(&metadata)?;
    let mut recovered = Recovered { last: base.log_id, base, ..Recovered::default() };
    if let Some(identity) = metadata.get("identity").map_err(failed)? {
        recovered.identity = Some(decode_identity(identity.value()).ok_or_else(damaged)?);
    }
    if let Some(hard_state) = metadata.get("hard state").map_err(failed)? {
        recovered.hard_state = HardState::decode(hard_state.value()).map_err(|_| damaged())?;
    }

    for row in entries.iter().map_err(failed)? {
        let (_, encoded) = row.map_err(failed)?;
        let entry = decode(encoded.value())?;
        // Collect the first entry of each term, and all membership changes.
        if recovered.terms.last().is_none_or(|run| run.term != entry.log_id().term) {
            recovered.terms.push(entry.log_id());
        }
        recovered.last = entry.log_id();
        if entry.is_change() {
            recovered.changes.push(entry);
        }
    }
    Ok(recovered)
}

/// Reads entries up to `max_bytes` in total, but always at least one.
fn read(
    database: &Database,
    indexes: Range<u64>,
    max_bytes: u64,
) -> Result<Vec<Entry>, StorageError> {
    let read = database.begin_read().map_err(failed)?;
    let first = base_of(&read.open_table(METADATA).map_err(failed)?)?.log_id.index + 1;
    if indexes.start < first {
        return Err(StorageError::Compacted { first });
    }

    let mut batch = Vec::new();
    let mut bytes = 0;
    let entries = read.open_table(ENTRIES).map_err(failed)?;
    for row in entries.range(indexes).map_err(failed)? {
        let (_, encoded) = row.map_err(failed)?;
        let entry = decode(encoded.value())?;
        bytes += entry.encoded_len() as u64;
        if bytes > max_bytes && !batch.is_empty() {
            break;
        }
        batch.push(entry);
    }
    Ok(batch)
}

/// Runs `work` on a thread that may block. A commit waits for the disk, which must not block the
/// runtime's other tasks.
pub(crate) async fn blocking<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    let (done, result) = oneshot::channel();
    // The work continues even if this future is dropped.
    drop(runtime.spawn_blocking(Box::new(move || {
        let _ = done.send(work());
    })));
    // If the work panics, the sender is dropped without a result.
    result.await.unwrap_or(Err(StorageError::Poisoned))
}

fn base_of(
    metadata: &impl redb::ReadableTable<&'static str, &'static [u8]>,
) -> Result<Base, StorageError> {
    let Some(found) = metadata.get("base").map_err(failed)? else { return Ok(Base::default()) };
    let (place, system) = found.value().split_at_checked(16).ok_or_else(damaged)?;
    let log_id = LogId { term: number(&place[..8]), index: number(&place[8..]) };
    Ok(Base { log_id, system: Bytes::copy_from_slice(system) })
}

fn encode_base(base: &Base) -> Vec<u8> {
    let mut bytes = base.log_id.term.to_le_bytes().to_vec();
    bytes.extend(base.log_id.index.to_le_bytes());
    bytes.extend(&base.system);
    bytes
}

fn encode_identity(identity: &Identity) -> Vec<u8> {
    let mut bytes = identity.cluster.to_bytes().to_vec();
    bytes.extend(identity.node.to_bytes());
    bytes.extend(identity.group.0.to_le_bytes());
    bytes
}

fn decode_identity(bytes: &[u8]) -> Option<Identity> {
    let (cluster, rest) = bytes.split_first_chunk::<16>()?;
    let (node, group) = rest.split_first_chunk::<16>()?;
    let node = NodeId::from_bytes(*node).ok()?;
    let group = GroupId(u64::from_le_bytes(group.try_into().ok()?));
    Some(Identity { cluster: ClusterId::from_bytes(*cluster), node, group })
}

fn decode(bytes: &[u8]) -> Result<Entry, StorageError> {
    Entry::decode(Bytes::copy_from_slice(bytes)).map_err(|_| damaged())
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

fn failed(error: impl Into<redb::Error>) -> StorageError {
    StorageError::Other(Arc::new(error.into()))
}

fn invalid_batch(reason: &str) -> StorageError {
    StorageError::io("writing a batch")(io::Error::new(io::ErrorKind::InvalidInput, reason))
}

fn damaged() -> StorageError {
    let reason = "invalid record".to_owned();
    StorageError::Corrupt { location: "the database".to_owned(), offset: 0, reason }
}
