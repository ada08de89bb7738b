//! Watches the data directory.
//!
//! If a disk is mounted over it, or it is deleted, the open files still work. The node would
//! acknowledge entries that its next start cannot find, so it stops.
//!
//! A removed server that joins again under a new id first moves its data aside. This *old data* is
//! deleted here, once the server has caught up.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{Either, select};

use crate::common::error_chain::Chain;
use crate::driver::context::NodeContext;
use crate::driver::features::events::{Deletion, FeatureResult};
use crate::driver::job_done::JobDone;
use crate::driver::jobs::spawn_job;
use crate::driver::report::reporter::Source;
use crate::driver::server_env::Groups;
use crate::error::StopReason;
use crate::membership::{LostDisk, LostDiskStep};
use crate::results::event::EventKind;
use crate::runtime::{BoxFuture, Files};
use crate::storage::{DataDir, StorageError};

pub(crate) struct Directory {
    /// The directory of the log, if it has one.
    log_directory: Option<Arc<dyn Files>>,
    /// The pending check whether the path of the log leads to another directory now. Ticks poll it,
    /// because the shutdown waits for jobs, and a network disk may hang.
    mount_check: Option<BoxFuture<'static, bool>>,
    next_mount_check: Instant,
    old_data: OldData,
}

#[derive(Clone, Copy)]
enum OldData {
    None,
    /// The old data exists. The node checks at this time whether it may be deleted.
    Kept(Instant),
    Deleting,
}

impl Directory {
    pub(crate) fn new(node: &NodeContext, log_directory: Option<Arc<dyn Files>>) -> Self {
        let old_data = match node.env.server.old_cluster {
            Some(_) => OldData::Kept(node.now),
            None => OldData::None,
        };
        Self {
            log_directory,
            mount_check: None,
            next_mount_check: node.now + CHECK_INTERVAL,
            old_data,
        }
    }

    /// Runs the checks that are due.
    pub(crate) fn tick(&mut self, node: &mut NodeContext) {
        if let Err(error) = self.check_mount(node) {
            node.shutdown.fail(error.into());
        }
        self.check_old_data(node);
    }

    /// Handles the result of [`delete_old_data`].
    pub(crate) fn old_data_deleted(
        &mut self,
        node: &mut NodeContext,
        result: Result<Deletion, StorageError>,
    ) {
        self.old_data = OldData::Kept(node.now + DELETION_RETRY_DELAY);
        match result {
            Ok(Deletion::Done) => {
                self.old_data = OldData::None;
                self.report(node);
                node.shared.record(EventKind::OldDataDeleted);
            }
            Ok(Deletion::Postponed) => {}
            Err(error) => tracing::warn!(
                error = %Chain(&error),
                "cannot delete the old data in the directory `replaced`"
            ),
        }
    }

    /// Lists this server among the lost disks in the status, as long as it keeps old data.
    pub(crate) fn report(&self, node: &mut NodeContext) {
        let mut lost_disks = Vec::new();
        if !matches!(self.old_data, OldData::None) {
            let server = node.env.member().label();
            lost_disks.push(LostDisk { server, step: LostDiskStep::KeepsOldData, old_id: None });
        }
        node.report_lost_disks(Source::Directory, lost_disks);
    }

    /// Turns the clean shutdown of a removed server into an error if its directory was replaced.
    ///
    /// After a clean shutdown, the application calls `join_again`. That would move aside the data
    /// on the newly mounted disk, which belongs to another id that may still be a voter.
    pub(crate) fn check_shutdown(
        &self,
        node: &NodeContext,
        reason: StopReason,
    ) -> BoxFuture<'static, StopReason> {
        let is_removed = reason == StopReason::Shutdown && node.shared.check_member().is_err();
        let log_directory = match &self.log_directory {
            Some(log_directory) if is_removed => Arc::clone(log_directory),
            _ => return Box::pin(async { reason }),
        };

        let timeout = node.env.runtime.timer(node.now + node.env.config.election_timeout);
        Box::pin(async move {
            match select(log_directory.is_replaced(), timeout).await {
                Either::Left((true, _)) => StorageError::replaced(&*log_directory).into(),
                _ => reason,
            }
        })
    }

    /// Forbids the deletion of this server's data if it stops because the cluster has lost a
    /// committed command. This server may have the only copy of that command.
    pub(crate) fn protect_after_data_loss(
        node: &NodeContext,
        reason: &StopReason,
    ) -> BoxFuture<'static> {
        let directory = match (&node.env.server.data_dir, reason) {
            (Some(directory), StopReason::DataLoss(_)) => Arc::clone(directory),
            _ => return Box::pin(async {}),
        };

        let text = reason.to_string();
        Box::pin(async move {
            if let Err(error) = directory.protect(&text).await {
                tracing::error!(
                    error = %Chain(&error),
                    "cannot create the file `keep`, which protects the data directory after data \
                     loss; do not reset this server before you have saved its data"
                );
            }
        })
    }

    /// Starts to delete the old data once this server no longer needs it.
    fn check_old_data(&mut self, node: &NodeContext) {
        let OldData::Kept(next_check) = self.old_data else { return };
        if node.now < next_check {
            return;
        }
        self.old_data = OldData::Kept(node.now + CHECK_INTERVAL);

        let Some(directory) = &node.env.server.data_dir else { return };
        // If the other disks fail while this server catches up, its old data is the last copy.
        if !has_caught_up(node) {
            return;
        }

        self.old_data = OldData::Deleting;
        let groups = node.env.server.weak_groups().cloned();
        let deletion = delete_old_data(Arc::clone(directory), self.log_directory.clone(), groups);
        spawn_job(
            &*node.env.runtime,
            &node.shared,
            deletion.map(FeatureResult::OldDataDeleted).map(JobDone::Feature),
        );
    }

    /// Starts or polls the check whether the directory of the log was replaced. Returns an error if
    /// it was.
    fn check_mount(&mut self, node: &NodeContext) -> Result<(), StorageError> {
        let Some(log_directory) = &self.log_directory else { return Ok(()) };
        if self.mount_check.is_none() && node.now >= self.next_mount_check {
            self.next_mount_check = node.now + CHECK_INTERVAL;
            let log_directory = Arc::clone(log_directory);
            self.mount_check = Some(Box::pin(async move { log_directory.is_replaced().await }));
        }

        let Some(check) = &mut self.mount_check else { return Ok(()) };
        let Some(is_replaced) = check.now_or_never() else { return Ok(()) };
        self.mount_check = None;
        if is_replaced {
            return Err(StorageError::replaced(&**log_directory));
        }
        Ok(())
    }
}

/// Returns whether this server has rejoined the cluster of its old data and has caught up, so that
/// the old data contains nothing that the new data lacks.
fn has_caught_up(node: &NodeContext) -> bool {
    let server = &node.env.server;
    let is_current = node.shared.with_state(|state| {
        let is_same_cluster =
            server.old_cluster.as_ref().is_some_and(|old| old.id == state.cluster);
        let has_joined = state.removed.is_none() && state.membership.has_final_role(state.id);
        let has_applied_membership = state.applied >= state.membership.index();
        is_same_cluster && has_joined && has_applied_membership
    });
    is_current && server.check_groups(|groups| groups.are_fully_replicated())
}

/// Deletes the data that this server has set aside when it rejoined the cluster under a new id.
/// `groups` is given on a multi-group server, whose groups may have their own databases.
async fn delete_old_data(
    directory: Arc<DataDir>,
    log_directory: Option<Arc<dyn Files>>,
    groups: Option<Weak<dyn Groups>>,
) -> Result<Deletion, StorageError> {
    // If a disk was mounted over the directory since the start, the path now leads to other data,
    // which this node has never checked.
    if let Some(log_directory) = log_directory
        && log_directory.is_replaced().await
    {
        return Ok(Deletion::Postponed);
    }
    // After data loss, a marker file forbids the deletion, because this may be the last copy.
    if directory.is_protected().await? {
        return Ok(Deletion::Postponed);
    }

    // The databases of the old replicas are deleted first. Only the old log has their ids, so a
    // crash in the opposite order would leave them on the disk forever.
    if let Some(groups) = groups {
        let Some(groups) = groups.upgrade() else { return Ok(Deletion::Postponed) };
        groups.delete_old_replicas(Arc::clone(&directory)).await?;
    }
    directory.delete_old_data().await?;
    Ok(Deletion::Done)
}

/// The time between two checks. `docs/guide/deployment.md` states this number.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a failed or postponed deletion is retried.
const DELETION_RETRY_DELAY: Duration = Duration::from_secs(60);
