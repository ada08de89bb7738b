//! Lets a group return to the replicas that it was leaving, if it has no other server to go to.
//!
//! No command of the catalog can take a replica out of `leaving`, and servers of earlier releases
//! would not apply a new one. All releases can replace the whole catalog, as for a backup. This is
//! a compare-and-swap: the new catalog is derived from the one at the first entry of the upload,
//! and every command after that entry ends the upload without an effect.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::catalog::{Catalog, GroupPlan, PlannedReplica};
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
        if !group.leaving.iter().any(|one| one.id == replica) {
            return false;
        }
        let servers = self.member_ids();
        servers.contains(&self.id())
            && !group.replicas.iter().any(|one| servers.contains(&one.server))
            && self.free_server(group).is_none()
    }

    /// Returns a working server without a replica of the group.
    pub(super) fn free_server(&self, group: &GroupPlan) -> Option<NodeId> {
        let servers = self.member_ids();
        let failed = self.failed_servers(&servers);
        let is_used = |server: &NodeId| group.members().any(|one| one.server == *server);
        servers.into_iter().find(|server| !is_used(server) && !failed.contains(server))
    }

    /// Makes the remaining voters of a group its replicas again. Returns `false` after a failure.
    ///
    /// None of the planned replicas may be able to take over the group. Otherwise, the move could
    /// still end. Even then, no data would be lost: replicas are deleted only after a leader has
    /// reported the new plan as its membership.
    pub(super) async fn cancel_move(
        &self,
        number: GroupId,
        group: &GroupPlan,
        membership: &Membership,
    ) -> bool {
        let servers = self.member_ids();
        let stays =
            |one: &PlannedReplica| membership.is_voter(one.id) && servers.contains(&one.server);
        let (replicas, mut leaving): (Vec<_>, Vec<_>) =
            group.leaving.iter().copied().partition(stays);
        // Each upload ends the one before it.
        if replicas.is_empty() || self.is_replacing.swap(true, Ordering::AcqRel) {
            return false;
        }
        leaving.extend(&group.replicas);
        let size = group.size.max(replicas.len());
        let change = |catalog: &mut Catalog, placed_at| {
            let known = catalog.groups.get_mut(&number.0).filter(|known| ***known == *group)?;
            // The new position makes late reports about the move obsolete.
            *known = Arc::new(GroupPlan { replicas, leaving, size, placed_at, ..group.clone() });
            Some(())
        };
        let upload = self.runtime.random() | 1;
        let is_done = self.replace_catalog(upload, change).await.is_ok();
        if !is_done {
            // If this fails, the leader ends the upload after a timeout.
            let cancel = InternalEntry::Cancel { upload: Some(upload) };
            let _ = self.catalog.raft().propose_internal(&cancel).await;
            // Another server may do the same for another group.
            let part = (self.runtime.random() % 100) as u32;
            self.runtime
                .timer(self.runtime.now() + self.config.election_timeout / 100 * part)
                .await;
        }
        self.is_replacing.store(false, Ordering::Release);
        is_done
    }

    /// Replaces the catalog by a changed copy. `change` also receives a new position.
    async fn replace_catalog(
        &self,
        upload: u64,
        change: impl FnOnce(&mut Catalog, u64) -> Option<()>,
    ) -> Result<(), BoxError> {
        let raft = self.catalog.raft();
        let position = raft.propose_internal(&InternalEntry::Begin { upload }).await?.log_id.index;
        let mut catalog = self.catalog.read_stale(Catalog::clone);
        change(&mut catalog, position).ok_or("the group has changed")?;
        catalog.revision = position;
        let (mut machine, _) = typed::machine(catalog);
        machine.attach(Arc::clone(&self.runtime));
        // The catalog needs no sessions, because a repeated command has no further effect.
        let mut bytes = InternalEntry::no_sessions();
        machine.snapshot().await?.write_to(&mut bytes).await?;
        for part in bytes.chunks(self.config.max_command_bytes.div_ceil(2)) {
            raft.propose_internal(&InternalEntry::Part { upload, data: part.to_vec().into() })
                .await?;
        }
        let replaced = raft.propose_internal(&InternalEntry::Replace { upload }).await?;
        if replaced.response.is_empty() { Err("the upload was interrupted".into()) } else { Ok(()) }
    }
}
