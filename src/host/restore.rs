//! Restores all groups from their backups.
//!
//! A new cluster must not use the positions and terms of the old one again, and a running group
//! cannot skip any. So the log of a restored group begins far ahead. This server founds the group
//! alone, and the other replicas receive that beginning with their first snapshot.

use std::path::Path;
use std::time::Duration;

use super::backup::GroupResults;
use super::waiting::Goal;
use super::{GroupError, Host};
use crate::Error;
use crate::backup::archive::ArchiveReader;
use crate::backup::directory::GroupBackups;
use crate::backup::{ArchiveError, RestoreError};
use crate::common::id::{GroupId, LogId, NodeId};
use crate::common::skip_ahead;
use crate::results::operations::ProposeError;

impl Host {
    /// Creates all groups of a [backup](Self::backup) in a new cluster, and restores their state.
    /// Call it on one server. Every server needs the kinds of the old cluster.
    ///
    /// **The state of groups that exist already is replaced**, so repeat the call if it was
    /// interrupted, but not after the groups were used.
    ///
    /// Each group [skips ahead](crate::guide::backups#fencing-tokens) of the positions and
    /// terms that the old cluster may have used. For this, a group that the application has created
    /// before is created again, which stops its handles.
    ///
    /// # Errors
    ///
    /// Returns an error if the list of groups cannot be read. A problem with one group does not
    /// stop the others.
    pub async fn restore(&self, directory: impl AsRef<Path>) -> Result<GroupResults, RestoreError> {
        let runtime = self.raft().runtime();
        let files = runtime.directory(directory.as_ref()).map_err(ArchiveError::from)?;
        let backups = &GroupBackups::open(files).await.map_err(ArchiveError::from)?;
        let groups = backups.groups().await.map_err(ArchiveError::from)?;

        let restore = |id, kind| async move { (id, self.restore_group(id, kind, backups).await) };
        let jobs = groups.iter().map(|(id, kind)| restore(*id, kind)).collect();
        Ok(GroupResults::of(jobs).await)
    }

    /// Restores one Raft group from its backup in `from`. Creates the group if it does not exist.
    async fn restore_group(
        &self,
        id: GroupId,
        kind: &str,
        from: &GroupBackups,
    ) -> Result<(), Error> {
        if !from.contains(id) {
            return Err("the directory contains no backup of this group".into());
        }
        let backup = open(id, from).await?;
        let shared = self.shared();
        let mut first = backup.start_of_new_cluster(shared.runtime.wall_clock());

        shared.catalog.raft().read_barrier().await?;
        let Some(existing) = shared.find(id) else {
            let size = shared.size_of(kind)?;
            let (servers, _creation) = shared.choose_servers(size);
            let group = NewGroup { id, kind, servers, size, first };
            return self.create_and_restore(group, from).await;
        };

        // Restore the existing group first. If the backup is invalid, it then keeps its state.
        shared.reached(id, Goal::Formed).await?;
        let restored = self.restore_existing(id, from).await?;

        // The group needs no skip if it has written the backup itself, or has skipped before.
        let writers = backup.servers();
        let mut replicas = existing.members().chain(&existing.founders);
        let is_origin = replicas.any(|replica| writers.contains(&replica.id));
        let min = skip_ahead::after_backup(backup.log_id(), Duration::ZERO);
        if is_origin || (restored.index > min.index && restored.term >= min.term) {
            return Ok(());
        }

        first.term = first.term.max(restored.term);
        first.index = first.index.max(restored.index);
        let servers = existing.replicas.iter().map(|replica| replica.server).collect();
        let group = NewGroup { id, kind, servers, size: existing.size, first };
        self.remove(id).await?;
        self.create_and_restore(group, from).await
    }

    /// Creates a group on this server, restores its state, and moves it to its servers.
    async fn create_and_restore(
        &self,
        group: NewGroup<'_>,
        from: &GroupBackups,
    ) -> Result<(), Error> {
        let NewGroup { id, kind, servers, size, first } = group;
        self.shared().create_at(id, kind, size, first).await?;
        self.replace_state(id, from).await?;
        Ok(self.shared().place(id, &servers, Some(size)).await?)
    }

    /// Restores a group that exists, and returns the position of its new state.
    async fn restore_existing(&self, id: GroupId, from: &GroupBackups) -> Result<LogId, Error> {
        // Only a server with a replica can restore the group.
        let planned_servers: Vec<NodeId> = match self.group(id) {
            Err(GroupError::Elsewhere { servers, .. }) => {
                servers.iter().map(|server| server.id).collect()
            }
            // The normal case: this server has a replica. `replace_state` looks the group up again,
            // and reports any other error.
            Ok(_) | Err(_) => return self.replace_state(id, from).await,
        };

        // This server has no replica, so move one of the replicas here during the restore.
        let mut temporary_servers = planned_servers.clone();
        temporary_servers.pop();
        temporary_servers.push(self.raft().id());
        self.place(id, &temporary_servers).await?;

        // The replica moves back even if the restore fails.
        let restored = self.replace_state(id, from).await;
        self.place(id, &planned_servers).await?;
        restored
    }

    /// Restores a group that has a replica on this server. Retries after a change of the leader.
    async fn replace_state(&self, id: GroupId, from: &GroupBackups) -> Result<LogId, Error> {
        let group = self.group(id)?;

        let mut retries = 0;
        loop {
            match group.restore_archive(open(id, from).await?).await {
                Err(error) if is_interrupted(&error) && retries < MAX_RETRIES => retries += 1,
                result => return Ok(result?),
            }
        }
    }
}

/// A group that a restore creates.
struct NewGroup<'a> {
    id: GroupId,
    kind: &'a str,
    servers: Vec<NodeId>,
    /// The desired number of replicas, which a small cluster may not reach yet.
    size: usize,
    /// The position at which its log begins.
    first: LogId,
}

/// Reads the beginning of the backup of a group.
async fn open(id: GroupId, from: &GroupBackups) -> Result<ArchiveReader, Error> {
    let file = from.read(id).await?;
    Ok(ArchiveReader::new(file).await.map_err(RestoreError::from)?)
}

/// Returns whether another leader has interrupted a restore. In a new group, the preferred
/// leader may take over at this time.
fn is_interrupted(error: &RestoreError) -> bool {
    use ProposeError::{Superseded, Unknown};
    matches!(error, RestoreError::Interrupted | RestoreError::Propose(Superseded | Unknown))
}

const MAX_RETRIES: u32 = 5;
