//! The membership at each index of the log, starting at the base of the log.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::common::tree::CollectTree as _;
use crate::membership::{ChangeRecord, Member, Membership, Role};
use crate::storage::{Recovered, SnapshotMeta};

/// Memberships by the index at which they took effect. Never empty: the first one belongs to the
/// base of the log.
#[derive(Debug)]
pub(crate) struct History(BTreeMap<u64, Membership>);

impl History {
    pub(super) fn new(index: u64, membership: Membership) -> Self {
        Self(std::iter::once((index, membership)).collect_tree())
    }

    /// Returns the memberships of a log up to the index `last`.
    pub(super) fn recover(recovered: &Recovered, last: u64) -> Result<Self, String> {
        let base = decode(recovered.base.system.clone())?;
        let mut history = Self::new(recovered.base.log_id.index, base);

        for entry in recovered.changes.iter().take_while(|entry| entry.log_id.index <= last) {
            // An entry without data leaves a joint configuration.
            let record = if entry.data.is_empty() {
                None
            } else {
                Some(ChangeRecord::decode(entry.data.clone()).map_err(|e| e.to_string())?)
            };
            if let Some(after) = history.current().after(record.as_ref(), entry.log_id.index) {
                history.push(entry.log_id.index, after);
            }
        }
        Ok(history)
    }

    pub(super) fn current(&self) -> &Membership {
        self.0.values().next_back().expect("the history is never empty")
    }

    pub(super) fn push(&mut self, index: u64, membership: Membership) {
        self.0.insert(index, membership);
    }

    /// Returns the membership at `index`, which must not be before the base of the log.
    pub(super) fn at(&self, index: u64) -> &Membership {
        let in_force = self.0.range(..=index).next_back().or_else(|| self.0.first_key_value());
        let (_, membership) = in_force.expect("the history is never empty");
        membership
    }

    /// Returns the memberships that these entries have put into force.
    pub(super) fn changes(
        &self,
        entries: RangeInclusive<u64>,
    ) -> impl Iterator<Item = &Membership> {
        self.0.range(entries).map(|(_, membership)| membership)
    }

    /// Removes memberships that were replaced before `index`.
    pub(super) fn forget_before(&mut self, index: u64) {
        let Some((&keep, _)) = self.0.range(..=index).next_back() else { return };
        self.0 = self.0.split_off(&keep);
    }
}

/// Returns the membership of a log after the entry at `index`, or after the last one if the log is
/// shorter.
pub(crate) fn membership_at(recovered: &Recovered, index: u64) -> Result<Membership, String> {
    Ok(History::recover(recovered, index)?.current().clone())
}

/// Returns the newest membership that is known to be committed. `snapshot` is the newest snapshot.
///
/// All entries in a snapshot are committed, but the log may not have stored this yet: if it already
/// has the last entry of a received snapshot, it is not replaced.
pub(crate) fn committed_membership(
    recovered: &Recovered,
    snapshot: Option<&SnapshotMeta>,
) -> Result<Membership, String> {
    let stored = membership_at(recovered, recovered.hard_state.commit)?;
    let Some(snapshot) = snapshot else { return Ok(stored) };

    let in_snapshot = decode(snapshot.system.clone())?;
    Ok(if in_snapshot.index > stored.index { in_snapshot } else { stored })
}

/// Decodes and checks a stored membership. An uninitialized server has stored no bytes.
pub(super) fn decode(system: bytes::Bytes) -> Result<Membership, String> {
    let is_initialized = !system.is_empty();
    let membership = Membership::decode(system)
        .map_err(|error| format!("the stored membership is unreadable: {error}"))?;
    if is_initialized && !membership.is_valid() {
        return Err(format!("the stored membership is invalid: {membership:?}"));
    }
    Ok(membership)
}

/// Returns the Raft ids of the members in the notation of etcd: `(1 2 4)&&(1 2) learners=(3)` are
/// the new voters, the old voters of a joint configuration, and the learners.
pub(super) fn notation(membership: &Membership) -> String {
    let learners = membership.members().filter(|member| member.role == Role::Learner);
    id_list("", membership.voters())
        + &id_list("&&", membership.outgoing_voters())
        + &id_list(" learners=", learners)
}

/// Returns `prefix` and the Raft ids in parentheses, or an empty string if there are no members.
fn id_list<'a>(prefix: &str, members: impl Iterator<Item = &'a Member>) -> String {
    let ids: Vec<String> = members.map(|member| member.id.raft_id().to_string()).collect();
    if ids.is_empty() { String::new() } else { format!("{prefix}({})", ids.join(" ")) }
}
