//! Creates a new cluster from a backup.

use std::sync::Arc;

use futures::io::AsyncWriteExt as _;

#[cfg(feature = "storage-file")]
use super::directory::has_groups;
use crate::backup::RestoreError;
use crate::backup::archive::ArchiveReader;
use crate::common::id::{ClusterId, GroupId, NodeId};
use crate::membership::{Member, Membership};
use crate::runtime::{ByteReader, Runtime};
use crate::storage::{
    Base, HardState, Identity, LogStore, SnapshotMeta, SnapshotStore, StorageError, WriteBatch,
};

/// Writes the data of a new server from a [backup](crate::Raft::backup). The server is the only
/// voter of a new cluster with a random id. Other servers can join it.
///
/// The stores must be empty, and [`open_stores`] opens those of a data directory. Start the server
/// on them afterwards. The new cluster [skips ahead](crate::guide::backups#fencing-tokens)
/// of the positions and terms that the old one may have used since the backup.
///
/// If the new cluster replaces one with a witness, use [`OldWitness`](super::OldWitness) instead.
/// Otherwise, one old server that starts again accepts writes, too (split brain).
///
/// # Errors
///
/// See [`RestoreError`]. The server then has no data, and the call can be repeated.
pub async fn restore(
    backup: ByteReader,
    runtime: &dyn Runtime,
    log: Box<dyn LogStore>,
    snapshots: Arc<dyn SnapshotStore>,
) -> Result<(), RestoreError> {
    restore_after(|_| std::future::ready(Ok(())), backup, runtime, log, snapshots).await
}

/// Opens the log and the snapshots in the [data directory](crate::Builder::data_dir) of a new
/// server, for a [`restore`].
///
/// If an administrator calls this, new files belong to the owner of the data directory.
///
/// # Errors
///
/// Returns an error if the directory cannot be opened, or if it belongs to a `Host`.
#[cfg(feature = "storage-file")]
pub async fn open_stores(
    data_dir: impl AsRef<std::path::Path>,
) -> Result<(Box<dyn LogStore>, Arc<dyn SnapshotStore>), RestoreError> {
    let data_dir = data_dir.as_ref();
    if has_groups(data_dir)? {
        return Err(RestoreError::NotEmpty);
    }
    let (log, snapshots) = crate::storage::open_for_tool(data_dir).await?;
    Ok((Box::new(log), Arc::new(snapshots)))
}

/// Writes a backup to empty stores, as the data of the only voter of a new cluster.
///
/// `retire` receives the servers that the backup names, and can disable the witness (tiebreaker) of
/// their old cluster. The new data takes effect only if `retire` succeeds. Returns the result of
/// `retire`.
pub(super) async fn restore_after<T, F: Future<Output = Result<T, RestoreError>>>(
    retire: impl FnOnce(Vec<NodeId>) -> F,
    backup: ByteReader,
    runtime: &dyn Runtime,
    mut log: Box<dyn LogStore>,
    snapshots: Arc<dyn SnapshotStore>,
) -> Result<T, RestoreError> {
    ensure_empty(&mut *log, &*snapshots).await?;

    let mut backup = ArchiveReader::new(backup).await?;
    let version = backup.version()?;
    let log_id = backup.start_of_new_cluster(runtime.wall_clock());

    // The server gets a new id, with the bit that marks generated ids. "restored" is a placeholder
    // for its address until it starts.
    let node = NodeId::from_random(runtime.random() | RANDOM_ID_BIT, runtime.random());
    let membership = Membership::first([Member::voter(node, "restored")]);
    let encoded_membership = Membership { index: log_id.index, version, ..membership }.encode();

    // Copy the state to a snapshot, whose size is not known yet. Reading the backup to its end also
    // verifies it.
    let meta = SnapshotMeta { log_id, system: encoded_membership.clone(), size_bytes: 0 };
    let mut snapshot = snapshots.create(meta).await?;
    while let Some(bytes) = backup.next().await? {
        let written = snapshot.write_all(&bytes).await;
        written.map_err(StorageError::io("writing a snapshot"))?;
    }

    // Retire the old cluster exactly here. Any earlier, a corrupt backup would end the old cluster
    // without creating a new one. Any later, a failure would leave a new cluster that can start
    // while the old witness still votes.
    let retired = retire(backup.servers()).await?;
    let committed = snapshot.commit().await?;

    // This write creates the cluster.
    let cluster = ClusterId::from_random(runtime.random(), runtime.random());
    let batch = first_batch(cluster, node, Base { log_id, system: encoded_membership });
    if let Err(error) = log.write(batch).await {
        // The next attempt needs empty stores again.
        snapshots.remove(&committed).await?;
        return Err(error.into());
    }

    Ok(retired)
}

/// Returns the batch that stores the identity of a restored server, and begins its log after
/// `base`, the position of its snapshot.
fn first_batch(cluster: ClusterId, node: NodeId, base: Base) -> WriteBatch {
    let log_id = base.log_id;
    WriteBatch {
        identity: Some(Identity { cluster, node, group: GroupId::default() }),
        reset_to: Some(base),
        hard_state: Some(HardState::new(log_id.term, None, log_id.index)),
        sync: true,
        ..WriteBatch::default()
    }
}

/// Returns an error if one of the stores has data of a server.
async fn ensure_empty(
    log: &mut dyn LogStore,
    snapshots: &dyn SnapshotStore,
) -> Result<(), RestoreError> {
    if log.recover().await?.identity.is_some() {
        return Err(RestoreError::NotEmpty);
    }
    if !snapshots.list().await?.is_empty() {
        return Err(RestoreError::NotEmpty);
    }
    Ok(())
}

/// The bit that is set in all ids of servers that kontiki has chosen at random.
pub(super) const RANDOM_ID_BIT: u64 = 1 << 63;
