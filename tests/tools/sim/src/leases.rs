//! A part of the state that depends on the time in the log, and on membership changes. Some
//! commands grant a lease. All servers must end it at the same position, and never early.

use bytes::{Buf as _, BufMut as _};
use kontiki::{LogId, LogTime, Membership, Role};

use crate::checker::{Checker, hash};

/// The open leases of a state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leases {
    slots: [Option<Lease>; SLOTS],
    /// A hash of the times and memberships that the state has seen, with their positions.
    pub(crate) seen: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    /// The number of the command that has granted it.
    pub(crate) command: u64,
    until: LogTime,
    /// `true` if it was part of a backup that has replaced the state.
    pub(crate) is_restored: bool,
}

impl Leases {
    /// The size in a snapshot.
    pub(crate) const BYTES: usize = 8 + 17 * SLOTS;

    /// Grants the lease of a command, if it requests one and a slot is free.
    pub(crate) fn apply(&mut self, at: LogId, command: u64, checker: &Checker) {
        let now = LogTime::now();
        self.note(at, now.as_nanos());

        let free = self.slots.iter_mut().find(|slot| slot.is_none());
        if let Some(slot) = free
            && let Some(duration) = checker.requested_lease(command)
        {
            *slot = Some(Lease { command, until: now + duration, is_restored: false });
            checker.leases_changed(at, self.open());
        }
    }

    pub(crate) fn expire(&mut self, at: LogId, now: LogTime, checker: &Checker) {
        self.note(at, now.as_nanos());
        for slot in &mut self.slots {
            if let Some(lease) = slot.take_if(|lease| lease.until <= now) {
                checker.lease_expired(at, lease);
            }
        }
        checker.leases_changed(at, self.open());
    }

    pub(crate) fn membership_changed(&mut self, at: LogId, membership: &Membership) {
        for member in membership.members() {
            self.note(at, member.id.raft_id() ^ u64::from(member.role == Role::Voter));
        }
    }

    /// Records that these leases come from a backup, which has replaced the state at `at`.
    pub(crate) fn restored(&mut self, at: LogId, checker: &Checker) {
        for lease in self.slots.iter_mut().flatten() {
            lease.is_restored = true;
        }
        checker.leases_changed(at, self.open());
    }

    pub(crate) fn next_deadline(&self) -> Option<LogTime> {
        self.slots.iter().flatten().map(|lease| lease.until).min()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = self.seen.to_le_bytes().to_vec();
        for slot in self.slots {
            bytes.put_u64_le(slot.map_or(0, |lease| lease.command));
            bytes.put_u64_le(slot.map_or(0, |lease| lease.until.as_nanos()));
            bytes.put_u8(slot.is_some_and(|lease| lease.is_restored).into());
        }
        bytes
    }

    pub(crate) fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        let mut bytes = &bytes[..];
        let seen = bytes.get_u64_le();
        let slots = [(); SLOTS].map(|()| {
            let command = bytes.get_u64_le();
            let until = LogTime::from_nanos(bytes.get_u64_le());
            let is_restored = bytes.get_u8() == 1;
            (command != 0).then_some(Lease { command, until, is_restored })
        });
        Self { slots, seen }
    }

    fn note(&mut self, at: LogId, value: u64) {
        self.seen = hash(self.seen ^ at.index, &value.to_le_bytes());
    }

    fn open(&self) -> Vec<u64> {
        self.slots.iter().flatten().map(|lease| lease.command).collect()
    }
}

const SLOTS: usize = 2;
