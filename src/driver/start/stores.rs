//! Recovers the log and the snapshots, and checks that this node may use them.

use std::sync::Arc;

use tracing::Instrument as _;

use super::settings::Settings;
use super::stored_state::{Restored, usable_snapshots};
use crate::common::id::{ClusterId, GroupId, NodeId};
use crate::common::version::UnsupportedVersion;
use crate::config::{Config, ConfigError};
use crate::core::{DataLoss, committed_membership, membership_at};
use crate::driver::SharedNode;
use crate::driver::snapshots::save::prune;
use crate::format_0;
use crate::membership::Membership;
use crate::parts::Parts;
use crate::results::database::RESET;
use crate::results::operations::StartError;
use crate::runtime::{Files, Runtime};
use crate::storage::{
    Identity, Recovered, SnapshotMeta, SnapshotStore, StorageError, WriteBatch, log_dropped_write,
};

/// What the stores contain when the node starts.
pub(super) struct StoredData {
    pub(super) recovered: Recovered,
    pub(super) identity: Identity,
    /// The snapshots that belong to the history of the log, newest first.
    pub(super) snapshots: Vec<SnapshotMeta>,
    /// The newest committed membership.
    pub(super) membership: Membership,
    /// The directory of the log, if it has one and this node must watch it.
    pub(super) log_directory: Option<Arc<dyn Files>>,
    pub(super) is_in_memory: bool,
}

/// Recovers the log, and finds the identity, the snapshots and the membership of this node.
///
/// The stores in the returned `Parts` are wrapped if necessary, so that they can also read the
/// oldest on-disk format (`format_0`).
pub(super) async fn recover_stores(
    mut parts: Parts,
    settings: &Settings,
) -> Result<(Parts, StoredData), StartError> {
    let is_in_memory = parts.log.is_in_memory();
    if !settings.server.is_group() && !is_in_memory {
        tracing::info!("reading the log");
    }
    let mut recovered = parts.log.recover().await?;

    // Check that no disk was mounted over the directory, and that no other process has moved the
    // data. A group of a multi-group server (`host`) leaves the mount check to that server.
    let is_group_of_host = settings.server.is_group();
    let log_directory = if is_group_of_host { None } else { parts.log.directory() };
    if let Some(directory) = &log_directory
        && directory.is_replaced().await
    {
        // The snapshots on a disk that was mounted while the log was read belong to another server.
        return Err(StorageError::replaced(&**directory).into());
    }
    settings.server.check_not_moved().await?;

    (parts.log, parts.snapshots) = format_0::adapt(&mut recovered, parts.log, parts.snapshots);

    // A server that has stopped because of data loss must be recovered before it starts again.
    check_data_loss(&parts.config, settings, &recovered)?;

    let identity = establish_identity(&mut parts, settings, recovered.identity).await?;
    recovered.identity = Some(identity);
    warn_of_dropped_write(&parts, &recovered);

    let snapshots = usable_snapshots(&*parts.snapshots, &recovered, identity.node).await?;
    let membership = supported_membership(&parts.config, &recovered, snapshots.first())?;

    if settings.server.is_single {
        check_alone(settings, &recovered, identity, &membership)?;
    }

    let stored =
        StoredData { recovered, identity, snapshots, membership, log_directory, is_in_memory };
    Ok((parts, stored))
}

/// Returns an error if a single server belongs to a cluster with other members.
fn check_alone(
    settings: &Settings,
    recovered: &Recovered,
    identity: Identity,
    committed: &Membership,
) -> Result<(), StartError> {
    let is_alone = if identity.cluster.is_nil() {
        // A server with old data would join the cluster of that data again.
        let old_cluster = settings.server.old_cluster.as_ref();
        old_cluster.is_none_or(|old| old.membership.all_members().count() == 1)
    } else {
        let newest = membership_at(recovered, recovered.last.index);
        let newest = newest.map_err(StartError::Inconsistent)?;
        let mut members = newest.all_members().chain(committed.all_members());
        // A server that is still joining knows no members.
        newest.member(identity.node).is_some() && members.all(|member| member.id == identity.node)
    };

    if !is_alone {
        let error = ConfigError {
            field: "single_server",
            rule: "cannot start a member of a larger cluster; pass the list of servers instead",
        };
        return Err(error.into());
    }
    Ok(())
}

/// Returns the identity of this server. The first start creates it, and each later start checks
/// that the `stored` identity matches the configuration.
async fn establish_identity(
    parts: &mut Parts,
    settings: &Settings,
    stored: Option<Identity>,
) -> Result<Identity, StartError> {
    let identity = match stored {
        Some(identity) => {
            check_identity(parts, identity)?;
            identity
        }
        None => create_identity(parts).await?,
    };

    // A server that rejoins under a new id must be able to read its old data, which names the
    // cluster. Otherwise, it could form a new, empty one.
    settings.server.check_old_data(identity.cluster)?;
    Ok(identity)
}

/// Removes outdated snapshots. The last process may have stopped before it could do so.
pub(super) async fn prune_snapshots(
    store: &dyn SnapshotStore,
    config: &Config,
    shared: &SharedNode,
    restored: &Restored,
) {
    let Some(newest) = &restored.snapshot else { return };
    let files_to_keep = restored.kind.files_to_keep(config.snapshots_to_keep);
    prune(store, shared, newest.log_id, files_to_keep).instrument(shared.span.clone()).await;
}

/// Returns an error if this server has stopped with `DataLoss`, and was not recovered since.
fn check_data_loss(
    config: &Config,
    settings: &Settings,
    recovered: &Recovered,
) -> Result<(), StartError> {
    let membership = supported_membership(config, recovered, None)?;
    let Some(loss) = DataLoss::stored_in(recovered.hard_state) else { return Ok(()) };
    let Some(Identity { cluster, node, group }) = recovered.identity else { return Ok(()) };

    let mut text = loss.describe(recovered.hard_state.term, node.to_raft(), &membership);
    if settings.server.is_group() && group != GroupId::default() {
        text += loss.advice_for_host();
    }
    Err(StartError::Inconsistent(format!(
        "server {node} of cluster {cluster} has stopped with data loss in group {group}: {text}"
    )))
}

/// Returns an error if the log belongs to another group or server than the configured one.
fn check_identity(parts: &Parts, stored: Identity) -> Result<(), StartError> {
    if stored.group != parts.group {
        return Err(StartError::WrongGroup { found: stored.group, wanted: parts.group });
    }
    if let Some(id) = parts.config.id
        && id != stored.node
    {
        let reason = format!("the store belongs to server {}, not {id}", stored.node);
        return Err(StartError::Inconsistent(reason));
    }
    Ok(())
}

/// Creates the identity of a new server, and writes it to the log.
async fn create_identity(parts: &mut Parts) -> Result<Identity, StartError> {
    // Snapshots of another cluster must not become the state of this one. They may also be all that
    // is left of the data, so they are not deleted.
    let snapshots = parts.snapshots.list().await?;
    if !snapshots.is_empty() {
        let reason = format!("there are snapshots, but the log is missing; {RESET}");
        return Err(StartError::Inconsistent(reason));
    }

    let node = match parts.config.id {
        Some(id) => id,
        None => random_node_id(&*parts.runtime),
    };
    let identity = Identity { cluster: ClusterId::NIL, node, group: parts.group };

    let batch = WriteBatch { identity: Some(identity), sync: true, ..WriteBatch::default() };
    parts.log.write(batch).await?;
    Ok(identity)
}

fn random_node_id(runtime: &dyn Runtime) -> NodeId {
    let high = runtime.random() | (1 << 63);
    let low = runtime.random();
    NodeId::from_random(high, low)
}

/// Warns if the recovery has dropped an incomplete write.
fn warn_of_dropped_write(parts: &Parts, recovered: &Recovered) {
    // A log in files warns as soon as it is opened, because a start need not follow.
    let has_warned = parts.log.maintenance().is_some();
    if !has_warned {
        log_dropped_write(recovered.dropped_bytes);
    }
}

/// Returns the newest committed membership, if this release supports its version.
fn supported_membership(
    config: &Config,
    recovered: &Recovered,
    newest_snapshot: Option<&SnapshotMeta>,
) -> Result<Membership, StartError> {
    let membership =
        committed_membership(recovered, newest_snapshot).map_err(StartError::Inconsistent)?;
    UnsupportedVersion::check(config.version(), membership.version())?;
    Ok(membership)
}
