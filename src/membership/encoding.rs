//! Encodes and decodes members, memberships and changes, as `docs/formats.md` describes.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::change::Step;
use super::{
    AutopilotConfig, Change, Leaving, LostDiskStep, Member, Membership, Role, ServerHealth,
    SlotState, StepKind, Tombstone, WitnessSlot,
};
use crate::common::codec::{
    Encoder, Field, Nanos, Rest, conversions, encode, fields, invalid, read, read_version, variants,
};
use crate::common::id::{NodeId, RaftId};
use crate::common::version::Version;
use crate::error::DecodeError;

impl Membership {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Encoder::default();
        out.put(&VERSION).put(&self.index).put(&self.version).put(&self.is_version_held);
        out.list(self.members.values());
        out.list(self.outgoing.values());
        out.list(self.staging.iter());
        out.put(&self.leaving).put(&self.tombstones);
        let batches_after = self.batches_after.filter(|after| *after < self.index);
        let is_first = self.has_first_autopilot();
        if !is_first || batches_after.is_some() {
            // Earlier releases expect these settings before other fields, but not with their first
            // index.
            out.put(&if is_first { 0 } else { self.autopilot_index }).put(&self.autopilot);
            for removed in &self.tombstones {
                out.put(&removed.by_autopilot);
            }
        }
        if let Some(after) = batches_after {
            out.put(&after);
        }
        // The changes that have caused these fields have also made those above necessary.
        if self.vacant.is_some() || self.witness_slot.is_some() {
            out.put(&self.vacant.clone().unwrap_or_default());
        }
        if let Some(slot) = &self.witness_slot {
            out.put(slot);
        }
        out.into_bytes()
    }

    /// Decodes a membership. Empty bytes are the membership of an uninitialized server.
    ///
    /// Later releases only add fields at the end, and only while a later version of kontiki's data
    /// is active. A server that does not support this version ignores the fields and stops.
    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        let membership = Self::read(&mut bytes)?;
        if !bytes.is_empty() && membership.version.kontiki <= Version::KONTIKI {
            return Err(DecodeError::TrailingBytes { bytes: bytes.len() });
        }
        Ok(membership)
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        read_version(bytes, VERSION)?;
        let mut membership = Self { index: read(bytes)?, ..Self::default() };
        (membership.version, membership.is_version_held) = read(bytes)?;
        for group in [&mut membership.members, &mut membership.outgoing] {
            for _ in 0..read::<u32>(bytes)? {
                let member: Member = read(bytes)?;
                in_order(group.keys().next_back(), &member.id)?;
                group.insert(member.id, member);
            }
        }
        for _ in 0..read::<u32>(bytes)? {
            let id = read(bytes)?;
            in_order(membership.staging.last(), &id)?;
            membership.staging.insert(id);
        }
        (membership.leaving, membership.tombstones) = read(bytes)?;
        membership.autopilot_index = Self::FIRST_INDEX;
        if !bytes.is_empty() {
            (membership.autopilot_index, membership.autopilot) = read(bytes)?;
            if membership.has_first_autopilot() {
                return Err(invalid("autopilot"));
            }
            for removed in &mut membership.tombstones {
                removed.by_autopilot = read(bytes)?;
            }
        }
        if membership.version.kontiki >= Version::BATCHES && membership.index > 0 {
            membership.read_batches_after(bytes)?;
        }
        let has_voter_slots =
            (Version::VOTER_SLOTS..=Version::KONTIKI).contains(&membership.version.kontiki);
        if has_voter_slots && !bytes.is_empty() {
            membership.read_vacancy_and_witness_slot(bytes)?;
        }
        Ok(membership)
    }

    /// Before the slot of a witness, an empty name means that no voter slot is vacant.
    fn read_vacancy_and_witness_slot(&mut self, bytes: &mut Bytes) -> Result<(), DecodeError> {
        let name: String = read(bytes)?;
        if self.version.kontiki >= Version::WITNESS && !bytes.is_empty() {
            self.witness_slot = Some(read(bytes)?);
        }
        self.vacant = (!name.is_empty() || self.witness_slot.is_none()).then_some(name);
        Ok(())
    }

    /// Reads the field that is missing if it is the index of this membership.
    fn read_batches_after(&mut self, bytes: &mut Bytes) -> Result<(), DecodeError> {
        if bytes.is_empty() {
            self.batches_after = Some(self.index);
            return Ok(());
        }
        let after = read(bytes)?;
        if after >= self.index {
            return Err(invalid("beginning of batches"));
        }
        self.batches_after = Some(after);
        if self.autopilot_index == 0 && self.autopilot == AutopilotConfig::default() {
            self.autopilot_index = Self::FIRST_INDEX;
        }
        Ok(())
    }
}

impl Member {
    pub(crate) fn encode(&self) -> Bytes {
        encode(self)
    }
}

fields! { Member { id, role, name, address, metadata, priority, version } }
fields! { WitnessSlot { id, state, is_outgoing } }
fields! { Step { kind, id } }
fields! { AutopilotConfig {
    cleanup_dead_servers, enable_redundancy_zones, disable_upgrade_migration,
    enable_custom_upgrades, dead_server_timeout as Nanos, last_contact_threshold as Nanos,
    server_stabilization_time as Nanos, max_trailing_logs, min_quorum,
}}

variants! { Role, "role" { [0] => Self::Learner, [1] => Self::Voter } }
variants! { Leaving, "target" { [0] => Self::Cluster, [1] => Self::Voters } }
variants! { SlotState, "state of the witness" {
    [0] => Self::Voter, [1] => Self::Wanted, [2] => Self::Removed,
}}
variants! { ServerHealth, "health" {
    [0] => Self::Behind, [1] => Self::Healthy, [2] => Self::Silent,
}}
variants! { LostDiskStep, "step after a lost disk" {
    [1, remaining as Nanos] => Self::Waiting { remaining },
    [2] => Self::OldServerResponds,
    [3] => Self::NoMajority,
    [4] => Self::ChangeInProgress,
    [5] => Self::OtherPlaceVacant,
    [6] => Self::GroupsNeedIt,
    [7] => Self::SwitchedOff,
    [8] => Self::Vacant,
    [9] => Self::KeepsOldData,
    [10] => Self::Unsuitable,
    [11] => Self::HasWitness,
}}
variants! { StepKind, "step of a change" {
    [0] => Self::Learner, [1] => Self::Remove, [2] => Self::Voter,
}}
variants! { Change, "change" {
    [0, member as AfterId] => Self::Add(member),
    [1, id] => Self::Demote(id),
    [2, id] => Self::Promote(id),
    [3, member as AfterId] => Self::Update(member),
    [4, id] => Self::Remove(id),
    [5, old, new] => Self::Replace { old, new },
    [6, held] => Self::HoldVersion(held),
    [7] => Self::RaiseVersion,
    [8, members as Rest] => Self::SetTarget(members),
    [9] => Self::ReachTarget,
    [10, config] => Self::SetAutopilot(config),
    [11] => Self::AddWitness,
    [12] => Self::RemoveWitness,
    [13, id] => Self::RemoveWithWitness(id),
    [14, id] => Self::ReplaceWitness(id),
}}

conversions! {
    // The flags follow later in a membership.
    Tombstone => (RaftId, u64) {
        |removed| (removed.id, removed.index),
        |(id, index)| Ok(Self { id, index, by_autopilot: false }),
    }
}

/// The layout of a member after a copy of its id.
struct AfterId;

impl Field<AfterId> for Member {
    fn write(&self, out: &mut Encoder) {
        out.put(&self.id).put(self);
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let (id, member): (NodeId, Self) = read(bytes)?;
        if member.id == id { Ok(member) } else { Err(invalid("id of a member")) }
    }
}

impl<K: Field + Ord, V: Field> Field for BTreeMap<K, V> {
    fn write(&self, out: &mut Encoder) {
        out.count(self.len());
        self.iter().for_each(|(key, value)| value.write(out.put(key)));
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let mut map = Self::new();
        for _ in 0..read::<u32>(bytes)? {
            let key = read(bytes)?;
            in_order(map.keys().next_back(), &key)?;
            map.insert(key, read(bytes)?);
        }
        Ok(map)
    }
}

/// Checks that items are sorted and unique, so that each membership has exactly one encoding.
fn in_order<T: Ord>(last: Option<&T>, next: &T) -> Result<(), DecodeError> {
    if last.is_none_or(|last| last < next) { Ok(()) } else { Err(invalid("order of members")) }
}

const VERSION: u8 = 1;
