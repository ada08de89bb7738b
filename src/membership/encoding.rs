//! Encodes and decodes members, memberships and changes, as `docs/formats.md` describes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::change::Step;
use super::{
    AutopilotConfig, Change, Leaving, LostDiskStep, MAX_MEMBERSHIP_BYTES, Member, Membership, Role,
    ServerHealth, SlotState, StepKind, Tombstone, WitnessSlot,
};
use crate::common::codec::{
    Encoder, Field, Nanos, Rest, conversions, decode, encode, fields, invalid, read, read_version,
    variants,
};
use crate::common::id::{NodeId, RaftId};
use crate::common::version::Version;
use crate::error::DecodeError;

impl Membership {
    /// Encodes the membership. The fields that later releases have added are left out while they
    /// are not needed.
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Encoder::default();
        out.put(&VERSION).put(&self.index).put(&self.version).put(&self.is_version_held);
        out.list(self.members.values());
        out.list(self.outgoing.values());
        out.list(self.staging.iter());
        out.put(&self.leaving).put(&self.tombstones);

        self.write_optional_fields(&mut out);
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

    /// Writes the fields that later releases have appended to the format. Each is left out while it
    /// is not needed. They have no tags, so writing one requires writing those before it.
    fn write_optional_fields(&self, out: &mut Encoder) {
        // If `batches_after` is missing, the decoder uses the index of this membership.
        let batches_after = self.batches_after.filter(|after| *after < self.index);

        // Unchanged settings of autopilot are written only as a placeholder before `batches_after`.
        // They then get the index 0, because decoders reject them with their real index.
        let is_autopilot_unchanged = self.has_first_autopilot();
        if !is_autopilot_unchanged || batches_after.is_some() {
            let autopilot_index = if is_autopilot_unchanged { 0 } else { self.autopilot_index };
            out.put(&autopilot_index).put(&self.autopilot);
            for removed in &self.tombstones {
                out.put(&removed.by_autopilot);
            }
        }
        if let Some(after) = batches_after {
            out.put(&after);
        }

        // The changes that set the last two fields ensure that the fields above are written. An
        // empty name is the placeholder for `vacant`.
        if self.vacant.is_some() || self.witness_slot.is_some() {
            out.put(&self.vacant.clone().unwrap_or_default());
        }
        if let Some(slot) = &self.witness_slot {
            out.put(slot);
        }
    }

    /// Reads all fields of a membership that this release knows.
    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        read_version(bytes, VERSION)?;
        let mut membership = Self {
            index: read(bytes)?,
            version: read(bytes)?,
            is_version_held: read(bytes)?,
            members: read_members(bytes)?,
            outgoing: read_members(bytes)?,
            staging: read_ids(bytes)?,
            leaving: read(bytes)?,
            tombstones: read(bytes)?,
            autopilot_index: Self::FIRST_INDEX,
            ..Self::default()
        };

        // The other fields are optional. Which of them can follow depends on the version that the
        // cluster has activated, not on the `VERSION` of the encoding above.
        let active_version = membership.version.kontiki;
        if !bytes.is_empty() {
            membership.read_autopilot(bytes)?;
        }

        // `batches_after` is the log index after which an entry can hold several commands. A change
        // that is not in the log yet (`PENDING_INDEX`) lacks this field.
        if active_version >= Version::BATCHES && membership.index != Self::PENDING_INDEX {
            membership.read_batches_after(bytes)?;
        }

        // `KONTIKI` is the newest version that this release supports. With a newer one, the
        // remaining bytes may be unknown fields, so they stay unread.
        let has_voter_slots = (Version::VOTER_SLOTS..=Version::KONTIKI).contains(&active_version);
        if has_voter_slots && !bytes.is_empty() {
            membership.read_vacancy_and_witness_slot(bytes)?;
        }
        Ok(membership)
    }

    /// Reads the settings of autopilot, and which of the removed servers it has removed.
    fn read_autopilot(&mut self, bytes: &mut Bytes) -> Result<(), DecodeError> {
        self.autopilot_index = read(bytes)?;
        self.autopilot = read(bytes)?;
        // Unchanged settings are either left out, or written with index 0.
        if self.has_first_autopilot() {
            return Err(invalid("autopilot"));
        }

        for removed in &mut self.tombstones {
            removed.by_autopilot = read(bytes)?;
        }
        Ok(())
    }

    fn read_vacancy_and_witness_slot(&mut self, bytes: &mut Bytes) -> Result<(), DecodeError> {
        let name: String = read(bytes)?;
        if self.version.kontiki >= Version::WITNESS && !bytes.is_empty() {
            self.witness_slot = Some(read(bytes)?);
        }

        // Before the slot of a witness, an empty name means that no voter slot is vacant.
        let is_placeholder = name.is_empty() && self.witness_slot.is_some();
        self.vacant = if is_placeholder { None } else { Some(name) };
        Ok(())
    }

    /// Reads the beginning of batches. If the field is missing, it is the index of this membership.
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

        // Unchanged settings of autopilot were written with index 0, only to precede this field.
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

impl Change {
    pub(crate) fn encode(&self) -> Bytes {
        encode(self)
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        if bytes.len() > MAX_MEMBERSHIP_BYTES {
            return Err(invalid("length of a change"));
        }
        if let Some((&tag, fields)) = bytes.split_first() {
            Self::check_fields(tag, fields)?;
        }
        decode(bytes)
    }

    /// Checks the bytes after the tag of a change that has only a flag or no fields, or is unknown.
    fn check_fields(tag: u8, fields: &[u8]) -> Result<(), DecodeError> {
        let is_one_flag = matches!(fields, [0 | 1]);
        match tag {
            HOLD_VERSION if !is_one_flag => Err(invalid("change")),
            RAISE_VERSION | REACH_TARGET | ADD_WITNESS | REMOVE_WITNESS if !fields.is_empty() => {
                Err(invalid("change"))
            }
            // An unknown change is expected to begin with an id.
            FIRST_UNKNOWN_CHANGE.. if fields.len() < size_of::<NodeId>() => {
                Err(DecodeError::Truncated)
            }
            _ => Ok(()),
        }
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
    [ADD, member as AfterId] => Self::Add(member),
    [DEMOTE, id] => Self::Demote(id),
    [PROMOTE, id] => Self::Promote(id),
    [UPDATE, member as AfterId] => Self::Update(member),
    [REMOVE, id] => Self::Remove(id),
    [REPLACE, old, new] => Self::Replace { old, new },
    [HOLD_VERSION, held] => Self::HoldVersion(held),
    [RAISE_VERSION] => Self::RaiseVersion,
    [SET_TARGET, members as Rest] => Self::SetTarget(members),
    [REACH_TARGET] => Self::ReachTarget,
    [SET_AUTOPILOT, config] => Self::SetAutopilot(config),
    [ADD_WITNESS] => Self::AddWitness,
    [REMOVE_WITNESS] => Self::RemoveWitness,
    [REMOVE_WITH_WITNESS, id] => Self::RemoveWithWitness(id),
    [REPLACE_WITNESS, id] => Self::ReplaceWitness(id),
}}

conversions! {
    // A membership encodes `by_autopilot` later, after the settings of autopilot.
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
        for (key, value) in self {
            out.put(key).put(value);
        }
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let mut map = Self::new();
        for _ in 0..read::<u32>(bytes)? {
            let key = read(bytes)?;
            check_order(map.keys().next_back(), &key)?;
            map.insert(key, read(bytes)?);
        }
        Ok(map)
    }
}

/// Reads a list of members, which must be sorted by id.
fn read_members(bytes: &mut Bytes) -> Result<BTreeMap<NodeId, Member>, DecodeError> {
    let mut members = BTreeMap::new();
    for _ in 0..read::<u32>(bytes)? {
        let member: Member = read(bytes)?;
        check_order(members.keys().next_back(), &member.id)?;
        members.insert(member.id, member);
    }
    Ok(members)
}

/// Reads a list of ids, which must be sorted.
fn read_ids(bytes: &mut Bytes) -> Result<BTreeSet<NodeId>, DecodeError> {
    let mut ids = BTreeSet::new();
    for _ in 0..read::<u32>(bytes)? {
        let id = read(bytes)?;
        check_order(ids.last(), &id)?;
        ids.insert(id);
    }
    Ok(ids)
}

/// Checks that items are sorted and unique, so that each membership has exactly one encoding.
fn check_order<T: Ord>(last: Option<&T>, next: &T) -> Result<(), DecodeError> {
    if last.is_none_or(|last| last < next) { Ok(()) } else { Err(invalid("order of members")) }
}

const VERSION: u8 = 1;

// The tags of the variants of `Change`. They are sent to other servers, and must never change.
const ADD: u8 = 0;
const DEMOTE: u8 = 1;
const PROMOTE: u8 = 2;
const UPDATE: u8 = 3;
const REMOVE: u8 = 4;
const REPLACE: u8 = 5;
const HOLD_VERSION: u8 = 6;
const RAISE_VERSION: u8 = 7;
const SET_TARGET: u8 = 8;
const REACH_TARGET: u8 = 9;
const SET_AUTOPILOT: u8 = 10;
const ADD_WITNESS: u8 = 11;
const REMOVE_WITNESS: u8 = 12;
const REMOVE_WITH_WITNESS: u8 = 13;
const REPLACE_WITNESS: u8 = 14;
const FIRST_UNKNOWN_CHANGE: u8 = 15;
