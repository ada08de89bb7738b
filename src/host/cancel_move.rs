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

    /// Returns a working server without a replica of the group.
    pub(super) fn free_server(&self, group: &GroupPlan) -> Option<NodeId> {
        let servers = self.member_ids();
        let failed = self.failed_servers(&servers);
        servers
            .into_iter()
            .find(|server| group.member_on(*server).is_none() && !failed.contains(server))
    }

    /// Makes the remaining voters of a group its replicas again. Returns `false` after a failure.
    ///
    /// Call this only if none of the planned replicas can take over the group, so that the move can
    /// never complete. Even if it did, no data would be lost: replicas are deleted only after a
    /// leader has reported the new plan as its membership.
    pub(super) async fn cancel_move(
        &self,
        number: GroupId,
        group: &GroupPlan,
        membership: &Membership,
    ) -> bool {
        // A leaving replica stays if it still votes, and its server is still in the cluster.
        let servers = self.member_ids();
        let (replicas, mut leaving): (Vec<_>, Vec<_>) =
            group.leaving.iter().copied().partition(|replica| {
                membership.is_voter(replica.id) && servers.contains(&replica.server)
            });
        if replicas.is_empty() {
            return false;
        }

        // Upload one catalog at a time, because each upload aborts the previous one.
        let was_replacing = self.is_replacing.swap(true, Ordering::AcqRel);
        if was_replacing {
            return false;
        }

        // Reverse the move: its targets now leave the group.
        leaving.extend(&group.replicas);
        let size = group.size.max(replicas.len());
        let reversed = GroupPlan { replicas, leaving, size, ..group.clone() };

        // The id must not be zero, because a `Cancel` entry encodes `None` as zero.
        let upload = self.runtime.random() | 1;
        let is_done = self.replace_plan(upload, number, group, reversed).await.is_ok();
        if !is_done {
            self.abort_upload(upload).await;
        }

        self.is_replacing.store(false, Ordering::Release);
        is_done
    }

    /// Replaces the catalog by a copy in which a group has the plan `new`. Fails if the current
    /// plan is not `expected`, or if a command interrupts the upload.
    async fn replace_plan(
        &self,
        upload: u64,
        number: GroupId,
        expected: &GroupPlan,
        new: GroupPlan,
    ) -> Result<(), BoxError> {
        // Begin the upload before reading the catalog, so that any later command aborts the upload.
        let raft = self.catalog.raft();
        let begin = InternalEntry::Begin { upload };
        let position = raft.propose_internal(&begin).await?.log_id.index;

        // Change a copy. The new position makes late reports about the move obsolete.
        let mut catalog = self.catalog.read_stale(Catalog::clone);
        let current = catalog.groups.get(&number.0).map(Arc::as_ref);
        if current != Some(expected) {
            return Err("the group has changed".into());
        }
        catalog.groups.insert(number.0, Arc::new(GroupPlan { placed_at: position, ..new }));
        catalog.revision = position;

        // Encode the copy as a snapshot. The catalog needs no sessions, because a repeated command
        // has no further effect.
        let (mut machine, _) = typed::machine(catalog);
        machine.attach(Arc::clone(&self.runtime));
        let mut bytes = InternalEntry::no_sessions();
        let snapshot = machine.snapshot().await?;
        snapshot.write_to(&mut bytes).await?;

        // Replicate the snapshot in parts, and let all servers switch to it.
        for chunk in bytes.chunks(self.config.max_command_bytes.div_ceil(2)) {
            let part = InternalEntry::Part { upload, data: chunk.to_vec().into() };
            raft.propose_internal(&part).await?;
        }
        let replaced = raft.propose_internal(&InternalEntry::Replace { upload }).await?;
        if replaced.response.is_empty() {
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
