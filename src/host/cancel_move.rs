//! Lets a group return to the replicas that it was leaving, if it has no other server to go to.
//!
//! No command of the catalog can take a replica out of `leaving`, and servers of earlier releases
//! would not apply a new one. All releases can replace the whole catalog, as for a backup. This is
//! a compare-and-swap: the new catalog is derived from the one at the first entry of the upload,
//! and every command after that entry ends the upload without an effect.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::catalog::{Catalog, GroupPlan};
use super::shared::SharedHost;
use crate::common::id::{GroupId, NodeId};
use crate::driver::InternalEntry;
use crate::membership::Membership;
use crate::state::machine::BoxError;
use crate::typed;

impl SharedHost {
    /// Returns whether `replica` is leaving a group whose new servers were all removed from the
    /// cluster, and no other server is free.
    pub(super) fn is_stranded(&self, group: &GroupPlan, replica: NodeId) -> bool {
        if !group.leaving.iter().any(|leaving| leaving.id == replica) {
            return false;
        }

        let servers = self.member_ids();
        let is_member = servers.contains(&self.id());
        let has_target = group.replicas.iter().any(|target| servers.contains(&target.server));
        is_member && !has_target && self.free_server(group).is_none()
    }

    /// Returns a healthy server without a replica of the group.
    pub(super) fn free_server(&self, group: &GroupPlan) -> Option<NodeId> {
        let servers = self.member_ids();
        let failed = self.failed_servers(&servers);
        servers
            .into_iter()
            .find(|server| group.member_on(*server).is_none() && !failed.contains(server))
    }

    /// Cancels the move of a Raft group to other servers. Returns whether it has succeeded.
    ///
    /// During a move, the catalog (the replicated list of groups) has the new replicas in
    /// `plan.replicas`, and the old ones in `plan.leaving`. This call swaps their roles.
    ///
    /// Call this only if none of the new replicas can take over the group. A needless call loses no
    /// data, though: leaving replicas are deleted only after a leader has reported that the group's
    /// `membership` matches the current plan.
    pub(super) async fn cancel_move(
        &self,
        group: GroupId,
        plan: &GroupPlan,
        membership: &Membership,
    ) -> bool {
        // Split the old replicas. Those that still vote, on a server that is still in the cluster,
        // become the planned `replicas` again. The others keep `leaving`.
        let servers = self.member_ids();
        let (replicas, mut leaving): (Vec<_>, Vec<_>) =
            plan.leaving.iter().copied().partition(|replica| {
                membership.is_voter(replica.id) && servers.contains(&replica.server)
            });
        if replicas.is_empty() {
            return false;
        }

        // No command can reverse a move, so a changed copy of the whole catalog is uploaded through
        // the log. Run one upload at a time, because each aborts the previous one.
        let was_replacing = self.is_replacing_catalog.swap(true, Ordering::AcqRel);
        if was_replacing {
            return false;
        }

        // Reverse the move: the new replicas now leave the group. The desired `size` must cover all
        // replicas that return.
        leaving.extend(&plan.replicas);
        let size = plan.size.max(replicas.len());
        let reversed = GroupPlan { replicas, leaving, size, ..plan.clone() };

        let is_cancelled = self.try_replace_plan(group, plan, reversed).await;

        self.is_replacing_catalog.store(false, Ordering::Release);
        is_cancelled
    }

    /// Makes one attempt to [replace the plan](Self::replace_plan) of a group, and returns whether
    /// it has succeeded. After a failure, aborts the upload and backs off.
    async fn try_replace_plan(&self, group: GroupId, expected: &GroupPlan, new: GroupPlan) -> bool {
        // `| 1` avoids the id 0, which the entry that aborts an upload would decode as `None`.
        let upload_id = self.runtime.random() | 1;
        let is_done = self.replace_plan(upload_id, group, expected, new).await.is_ok();
        if !is_done {
            self.abort_upload(upload_id).await;
        }
        is_done
    }

    /// Changes the plan of a group from `expected` to `new`, as a compare-and-swap of the whole
    /// catalog (the replicated list of groups).
    ///
    /// A changed copy of the catalog is uploaded through the log, like a backup that is restored.
    /// The entries `Begin`, `Part` and `Replace` carry the id `upload`. Any command between these
    /// entries aborts the upload, and this call then fails.
    async fn replace_plan(
        &self,
        upload: u64,
        group: GroupId,
        expected: &GroupPlan,
        new: GroupPlan,
    ) -> Result<(), BoxError> {
        // Begin the upload before reading the catalog, so that any later command aborts the upload.
        let raft = self.catalog.raft();
        let begin = InternalEntry::Begin { upload };
        let begin_index = raft.propose_internal(&begin).await?.log_id.index;

        // Compare the plan in a copy of the catalog.
        let mut catalog = self.catalog.read_stale(Catalog::clone);
        let current = catalog.groups.get(&group.0).map(Arc::as_ref);
        if current != Some(expected) {
            return Err("the group has changed".into());
        }

        // Swap the plan. Leaders name a plan by its `placed_at` when they report a completed move,
        // so a new value makes the catalog ignore late reports about the old plan.
        catalog.groups.insert(group.0, Arc::new(GroupPlan { placed_at: begin_index, ..new }));
        catalog.revision = begin_index;

        self.upload_catalog(upload, catalog).await
    }

    /// Replaces the state of all servers with `catalog`, through an `upload` that has begun.
    async fn upload_catalog(&self, upload: u64, catalog: Catalog) -> Result<(), BoxError> {
        // Encode the catalog as a snapshot, which begins with the table of client sessions. That
        // table is empty, because the commands of the catalog are idempotent.
        let (mut machine, _) = typed::machine(catalog);
        machine.attach(Arc::clone(&self.runtime));
        let mut bytes = InternalEntry::no_sessions();
        let snapshot = machine.snapshot().await?;
        snapshot.write_to(&mut bytes).await?;

        // Replicate the snapshot in parts, and let all servers switch to it.
        let raft = self.catalog.raft();
        let max_part_bytes = self.config.max_command_bytes.div_ceil(2);
        for chunk in bytes.chunks(max_part_bytes) {
            let part = InternalEntry::Part { upload, data: chunk.to_vec().into() };
            raft.propose_internal(&part).await?;
        }
        let replaced = raft.propose_internal(&InternalEntry::Replace { upload }).await?;
        let was_aborted = replaced.response.is_empty();
        if was_aborted {
            return Err("the upload was interrupted".into());
        }
        Ok(())
    }

    /// Ends a failed upload, and backs off before the next attempt.
    async fn abort_upload(&self, upload: u64) {
        // If this fails, the leader ends the upload after a timeout.
        let cancel = InternalEntry::Cancel { upload: Some(upload) };
        let _ = self.catalog.raft().propose_internal(&cancel).await;

        // The pause is random, because another server may be uploading for another group.
        let percent = (self.runtime.random() % 100) as u32;
        let pause = self.config.election_timeout / 100 * percent;
        self.runtime.timer(self.runtime.now() + pause).await;
    }
}
