//! Starts a node on a copy of the data, which applies the committed commands.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kontiki::host::StoppedHost;
use kontiki::recovery::{self, RecoveryError, StoppedServer};
use kontiki::{Config, GroupId, Parts, Raft};
use kontiki_transport_memory::Network;

use super::observer::Observer;
use super::{Rehearsal, RehearsalError};

impl Rehearsal {
    /// Passes the commands of the node, or of all selected groups, to `observer`.
    pub(super) async fn replay(&self, observer: &Observer) -> Result<(), RehearsalError> {
        // Even opening the data changes it, if its last write is incomplete.
        let temporary = std::env::temp_dir();
        let copy = tempfile::tempdir_in(&temporary);
        let copy = copy.map_err(RehearsalError::file("creating a directory in", &temporary))?;
        for name in ["log", "snapshots"] {
            copy_files(&self.data_dir.join(name), &copy.path().join(name))?;
        }

        match (recovery::open(copy.path()).await, &self.kind) {
            (Ok(server), None) => self.replay_group(server, None, observer).await,
            (Err(RecoveryError::SeveralGroups), Some(kind)) => {
                let host = StoppedHost::open(copy.path(), Arc::clone(&self.runtime)).await?;
                let result = self.replay_groups(&host, kind, observer).await;
                host.close().await;
                result
            }
            (Ok(_) | Err(RecoveryError::SeveralGroups), kind) => {
                Err(RehearsalError::KindMismatch { is_host: kind.is_none() })
            }
            (Err(error), _) => Err(error.into()),
        }
    }

    async fn replay_groups(
        &self,
        host: &StoppedHost,
        kind: &str,
        observer: &Observer,
    ) -> Result<(), RehearsalError> {
        let mut groups = host.groups().await?;
        groups.retain(|group| group.last.is_some());

        let kinds: BTreeSet<String> = groups.iter().map(|group| group.kind.clone()).collect();
        if !kinds.contains(kind) {
            let found = kinds.into_iter().collect();
            return Err(RehearsalError::NoGroups { kind: kind.to_owned(), found });
        }

        for group in groups.iter().filter(|group| group.kind == kind) {
            self.replay_group(host.group(group.id).await?, Some(group.id), observer).await?;
        }
        Ok(())
    }

    /// Runs an isolated node on the stores of one group, until it has passed all committed commands
    /// to `observer`.
    async fn replay_group(
        &self,
        server: StoppedServer,
        group: Option<GroupId>,
        observer: &Observer,
    ) -> Result<(), RehearsalError> {
        let compacted_to = server.base().index;
        let commit = server.hard_state().commit();
        let stored_snapshots = server.snapshots().await.map_err(RecoveryError::from)?;
        let (log, snapshot_store) = server.into_stores();

        // A node starts with its newest snapshot. To replay as many commands as possible, keep only
        // the oldest snapshot for which the log has all later entries.
        let oldest_usable = stored_snapshots
            .iter()
            .map(|meta| meta.log_id)
            .filter(|log_id| log_id.index >= compacted_to)
            .min();
        for meta in stored_snapshots.iter().filter(|meta| Some(meta.log_id) != oldest_usable) {
            snapshot_store.remove(meta).await.map_err(RecoveryError::from)?;
        }

        let config = Config {
            address: ADDRESS.to_owned(),
            application_version: self.release.version,
            // The snapshot must replace whatever a new state machine contains, such as its schema.
            discard_existing_data: true,
            // With 0, the replayed commands cause no snapshots.
            snapshot_after_entries: 0,
            // The end of the replay is noticed only after a few ticks. Keep them short, because a
            // server may have thousands of groups to replay.
            tick: Duration::from_millis(2),
            ..Config::default()
        };
        let parts = Parts {
            config,
            group: group.unwrap_or_default(),
            runtime: Arc::clone(&self.runtime),
            // The node has the identity of a real server, so it must not reach the others.
            transport: Network::new(Arc::clone(&self.runtime)).endpoint(ADDRESS),
            log,
            snapshots: snapshot_store,
            state_machine: Box::new(observer.clone()),
        };

        observer.begin_group(group, commit).await;
        let result = apply_up_to(parts, commit).await;
        observer.end_group(result).await
    }
}

/// Runs a node until it has applied the position `end`. It needs no leader for this.
async fn apply_up_to(parts: Parts, end: u64) -> Result<(), RehearsalError> {
    let raft = Raft::start(parts).await?;
    let applied = raft.wait_until(Duration::MAX, |status| status.applied >= end).await;
    let stop_reason = raft.status().stop_reason;
    let shutdown = raft.shutdown().await;

    if applied.is_err()
        && let Some(reason) = stop_reason
    {
        return Err(reason.into());
    }
    Ok(shutdown?)
}

fn copy_files(from: &Path, to: &Path) -> Result<(), RehearsalError> {
    fs::create_dir(to).map_err(RehearsalError::file("creating", to))?;
    for entry in fs::read_dir(from).map_err(RehearsalError::file("reading", from))? {
        let entry = entry.map_err(RehearsalError::file("reading", from))?;
        let path = entry.path();
        if !path.is_dir() {
            copy_writable(&path, &to.join(entry.file_name()))
                .map_err(RehearsalError::file("copying", &path))?;
        }
    }
    Ok(())
}

/// Copies a file. Unlike with `fs::copy`, the copy of a read-only file is writable.
fn copy_writable(from: &Path, to: &Path) -> std::io::Result<u64> {
    let mut copy = fs::File::create(to)?;
    let mut original = fs::File::open(from)?;
    std::io::copy(&mut original, &mut copy)
}

const ADDRESS: &str = "rehearsal";
