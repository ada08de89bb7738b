//! Reads format version 0, the data of commit a75416e.
//!
//! This data is marked as version 1, like that of the later commits. It has another encoding of
//! memberships, and its snapshots do not begin with sessions. [`adapt`] detects it when the stores
//! are opened. The stored data stays unchanged until newer entries and snapshots replace it, so
//! there is no migration that a crash could interrupt.

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncReadExt as _, Cursor};

use crate::common::codec::{Encoder, read, read_version};
use crate::common::id::{ClusterId, LogId, NodeId, RaftId};
use crate::common::lock::lock;
use crate::membership::{ChangeRecord, Member, Membership, Tombstone};
use crate::runtime::{ByteReader, Files};
use crate::storage::{
    Entry, LogReader, LogStore, Maintenance, Recovered, SnapshotMeta, SnapshotSink, SnapshotStore,
    StorageError, WriteBatch,
};

/// Returns stores that also read version 0, and converts the data that `log` has recovered.
pub(crate) fn adapt(
    recovered: &mut Recovered,
    log: Box<dyn LogStore>,
    snapshots: Arc<dyn SnapshotStore>,
) -> (Box<dyn LogStore>, Arc<dyn SnapshotStore>) {
    let is_old = convert(recovered);
    let log = if is_old { Box::new(ConvertedLog(log)) } else { log };
    (log, adapt_snapshots(snapshots))
}

/// Converts the data that a log has recovered. Returns whether any of it had version 0.
pub(crate) fn convert(recovered: &mut Recovered) -> bool {
    let mut is_old = false;
    if let Some(system) = convert_membership(&recovered.base.system) {
        recovered.base.system = system;
        is_old = true;
    }
    for change in &mut recovered.changes {
        let is_converted = convert_entry(change);
        if is_converted {
            is_old = true;
        }
    }
    is_old
}

/// Returns a store that also reads snapshots of version 0.
///
/// An old snapshot may be kept longer than the old entries, and is detected when it is listed.
pub(crate) fn adapt_snapshots(snapshots: Arc<dyn SnapshotStore>) -> Arc<dyn SnapshotStore> {
    Arc::new(Snapshots { store: snapshots, old: Mutex::default() })
}

/// Returns the id of a cluster that version 0 formed with these first members.
pub(crate) fn cluster_of(members: Vec<Member>) -> ClusterId {
    let membership = encode(&Membership::first(members));
    let hash = |seed: u64| {
        membership.iter().fold(seed, |hash, &byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(5)
        })
    };
    ClusterId::from_random(hash(0xcbf2_9ce4_8422_2325), hash(0x9e37_79b9_7f4a_7c15))
}

/// A log that contains membership changes of version 0.
struct ConvertedLog(Box<dyn LogStore>);

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl LogStore for ConvertedLog {
    async fn recover(&mut self) -> Result<Recovered, StorageError> {
        self.0.recover().await
    }

    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        self.0.write(batch).await
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::new(Entries(self.0.reader()))
    }

    fn is_full(&self) -> bool {
        self.0.is_full()
    }

    fn is_in_memory(&self) -> bool {
        self.0.is_in_memory()
    }

    fn directory(&self) -> Option<Arc<dyn Files>> {
        self.0.directory()
    }

    fn maintenance(&self) -> Option<Maintenance> {
        self.0.maintenance()
    }
}

struct Entries(Arc<dyn LogReader>);

#[async_trait]
impl LogReader for Entries {
    async fn read(&self, indexes: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let mut entries = self.0.read(indexes, max_bytes).await?;
        for entry in &mut entries {
            convert_entry(entry);
        }
        Ok(entries)
    }
}

/// Snapshots, some of which may have version 0.
#[derive(Debug)]
struct Snapshots {
    store: Arc<dyn SnapshotStore>,
    /// The snapshots of version 0 in the last list, as the store describes them.
    old: Mutex<Vec<SnapshotMeta>>,
}

impl Snapshots {
    /// Returns the store's description of a snapshot of version 0.
    fn find_old(&self, meta: &SnapshotMeta) -> Option<SnapshotMeta> {
        lock(&self.old).iter().find(|old| convert_meta(old).as_ref() == Some(meta)).cloned()
    }
}

#[async_trait]
impl SnapshotStore for Snapshots {
    async fn create(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotSink>, StorageError> {
        self.store.create(meta).await
    }

    async fn list(&self) -> Result<Vec<SnapshotMeta>, StorageError> {
        let mut snapshots = self.store.list().await?;
        let mut old = Vec::new();
        for meta in &mut snapshots {
            if let Some(converted) = convert_meta(meta) {
                let stored = std::mem::replace(meta, converted);
                old.push(stored);
            }
        }
        *lock(&self.old) = old;
        Ok(snapshots)
    }

    async fn open(&self, meta: &SnapshotMeta, from: u64) -> Result<ByteReader, StorageError> {
        let Some(old) = self.find_old(meta) else { return self.store.open(meta, from).await };

        // The current version begins with sessions, so put empty ones before the stored state.
        let sessions_from = usize::try_from(from).unwrap_or(usize::MAX).min(NO_SESSIONS.len());
        let sessions = &NO_SESSIONS[sessions_from..];
        let state_from = from.saturating_sub(NO_SESSIONS.len() as u64);

        match self.store.open(&old, state_from).await {
            Ok(state) => Ok(Box::pin(Cursor::new(sessions).chain(state))),
            // The leader has sent the same snapshot again, in the current version.
            Err(StorageError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {
                self.store.open(meta, from).await
            }
            Err(error) => Err(error),
        }
    }

    async fn drop_cache(&self, meta: &SnapshotMeta) {
        self.store.drop_cache(meta).await;
    }

    async fn remove(&self, meta: &SnapshotMeta) -> Result<(), StorageError> {
        self.store.remove(self.find_old(meta).as_ref().unwrap_or(meta)).await
    }

    async fn remove_older(&self, newest: LogId) -> Result<(), StorageError> {
        self.store.remove_older(newest).await
    }
}

/// Returns the current description of a snapshot, or `None` if it does not have version 0.
fn convert_meta(meta: &SnapshotMeta) -> Option<SnapshotMeta> {
    let system = convert_membership(&meta.system)?;
    let size_bytes = meta.size_bytes + NO_SESSIONS.len() as u64;
    Some(SnapshotMeta { log_id: meta.log_id, system, size_bytes })
}

/// Converts a membership change of version 0. Returns whether the entry is one.
fn convert_entry(entry: &mut Entry) -> bool {
    if !entry.is_change() {
        return false;
    }
    let Some(record) = convert_record(&entry.data) else { return false };
    entry.data = record;
    true
}

/// Returns the current encoding of a change, or `None` if it does not have version 0.
///
/// The number of steps had one byte. The steps have not changed.
fn convert_record(record: &Bytes) -> Option<Bytes> {
    if ChangeRecord::decode(record.clone()).is_ok() {
        return None;
    }

    let count = *record.first()?;
    let steps_end = 1 + usize::from(count) * STEP_BYTES;
    let steps = record.get(1..steps_end)?;
    let membership = convert_membership(&record.slice(steps_end..))?;
    Some([&u32::from(count).to_le_bytes()[..], steps, &membership].concat().into())
}

/// Returns the current encoding of a membership, or `None` if it does not have version 0.
///
/// No data is valid in both versions: where the current one has a flag and the number of members,
/// version 0 has a part of a random id.
fn convert_membership(membership: &Bytes) -> Option<Bytes> {
    match Membership::decode(membership.clone()) {
        Ok(_) => None,
        Err(_) => Some(decode(membership.clone())?.encode()),
    }
}

/// Decodes a membership of version 0. Returns `None` if the bytes are not a valid one.
fn decode(mut bytes: Bytes) -> Option<Membership> {
    read_version(&mut bytes, MARK).ok()?;
    let mut membership = Membership { index: read(&mut bytes).ok()?, ..Membership::first([]) };

    for group in [&mut membership.members, &mut membership.outgoing] {
        let count: u32 = read(&mut bytes).ok()?;
        for _ in 0..count {
            let (id, role) = read(&mut bytes).ok()?;
            let (name, address): (String, String) = read(&mut bytes).ok()?;
            group.insert(id, Member { role, ..Member::voter(id, address).with_name(name) });
        }
    }

    let (staging, removed): (Vec<NodeId>, Vec<u64>) = read(&mut bytes).ok()?;
    let tombstone = |id| Tombstone { id: RaftId(id), index: UNKNOWN_INDEX, by_autopilot: false };
    membership.staging.extend(staging);
    membership.tombstones.extend(removed.into_iter().map(tombstone));

    (bytes.is_empty() && membership.is_valid()).then_some(membership)
}

/// Encodes a membership in version 0.
fn encode(membership: &Membership) -> Bytes {
    let mut out = Encoder::default();
    out.put(&MARK).put(&membership.index);
    for group in [&membership.members, &membership.outgoing] {
        out.count(group.len());
        for member in group.values() {
            out.put(&member.id).put(&member.role).put(&member.name).put(&member.address);
        }
    }
    out.list(membership.staging.iter());
    out.list(membership.tombstones.iter().map(|removed| &removed.id));
    out.into_bytes()
}

/// The first byte of a membership, in both versions.
const MARK: u8 = 1;
/// The length of a step of a membership change: a kind (1) and an id (8).
const STEP_BYTES: usize = 9;
/// The beginning of a snapshot without sessions: their length.
static NO_SESSIONS: [u8; 8] = [0; 8];
/// Version 0 did not store which entry removed a server.
const UNKNOWN_INDEX: u64 = u64::MAX;

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use super::*;
    use crate::membership::Change;
    use crate::runtime::Runtime as _;
    use crate::runtime::sim::Sim;
    use crate::storage::{FileLogStore, FileStoreConfig, MemoryLogStore};

    /// Encodes the record of a change in version 0.
    fn encode_record(record: &ChangeRecord) -> Bytes {
        let current = record.encode();
        let steps = &current[4..4 + record.steps.len() * STEP_BYTES];
        [&[u8::try_from(record.steps.len()).unwrap()], steps, &encode(&record.after)]
            .concat()
            .into()
    }

    /// Returns a cluster of two voters and a learner that will be promoted.
    fn membership(ids: [NodeId; 3]) -> Membership {
        let member = |n: usize| Member::voter(ids[n], format!("10.0.0.{n}:1")).with_name("n");
        let mut membership = Membership::first([member(0), Member::voter(ids[1], "b")]);
        let record = membership.plan(&Change::Add(Member::voter(ids[2], "c"))).unwrap();
        membership = membership.after(record.as_ref(), 7).unwrap();
        membership
    }

    #[test]
    fn versions_are_distinguished() {
        let mut rng = fastrand::Rng::with_seed(1);
        let random = std::iter::repeat_with(|| {
            [(); 3].map(|()| NodeId::from_random(rng.u64(..) | 1 << 63, rng.u64(..)))
        });
        let small = (1..2_000).map(|n| [n, n + 1, n + 2].map(NodeId::from));
        for ids in small.chain(random.take(2_000)) {
            let membership = membership(ids);
            assert_eq!(convert_membership(&membership.encode()), None);
            assert_eq!(convert_membership(&encode(&membership)), Some(membership.encode()));
            for change in [Change::Demote(ids[0]), Change::Promote(ids[2])] {
                let record = membership.plan(&change).unwrap().unwrap();
                assert_eq!(convert_record(&record.encode()), None);
                assert_eq!(convert_record(&encode_record(&record)), Some(record.encode()));
            }
        }
        assert_eq!(convert_membership(&Bytes::new()), None);
        assert_eq!(convert_record(&Bytes::new()), None);
    }

    /// A removed server needs the directory to notice that its data was replaced.
    #[test]
    fn converted_log_reports_where_it_is_stored() {
        let sim = Sim::new(1);
        let files = sim.process(1).directory(Path::new("log")).unwrap();
        let open = FileLogStore::open(files, FileStoreConfig::default());
        let file_log = sim.run_until(Duration::from_secs(60), open).unwrap().unwrap();

        assert!(ConvertedLog(Box::new(file_log)).directory().is_some());
        assert!(ConvertedLog(Box::new(MemoryLogStore::new())).is_in_memory());
    }

    /// A removed server must accept that it was removed by a later entry than its last one.
    #[test]
    fn removals_have_the_index_of_the_membership() {
        let ids = [1, 2, 3].map(NodeId::from);
        let before = membership(ids);
        let record = before.plan(&Change::Remove(ids[1])).unwrap().unwrap();
        let record = convert_record(&encode_record(&record)).unwrap();
        let after = before.after(Some(&ChangeRecord::decode(record).unwrap()), 9).unwrap();
        assert_eq!(after.removal(ids[1]).map(|removed| removed.index), Some(9));
        let stored = convert_membership(&encode(&after)).unwrap();
        assert_eq!(Membership::decode(stored).unwrap(), after);
    }
}
