//! Releases of the application. Each one supports the commands of all earlier releases.

use std::ops::RangeInclusive;

use fastrand::Rng;
use kontiki::transport::Message;
use kontiki::{LogId, Membership, NodeId};

use crate::checker::{Checker, Invariant};
use crate::options::{Kind, Options};

/// The newest release. Servers start with release 1.
pub(crate) const NEWEST_RELEASE: u32 = 3;

/// Draws the first release that supports a command.
pub(crate) fn draw_needs(rng: &mut Rng, options: &Options) -> u32 {
    if options.has(Kind::Upgrade) { rng.u32(1..=NEWEST_RELEASE) } else { 1 }
}

/// Adds the first release that supports a command to the number of the command.
pub(crate) fn with_needs(number: u64, needs: u32) -> u64 {
    number | (u64::from(needs - 1) << NEEDS_SHIFT)
}

/// Returns the first release that supports the command with this number.
pub(crate) fn needs(number: u64) -> u32 {
    u32::try_from(number >> NEEDS_SHIFT).expect("the number has eight bits") + 1
}

impl Checker {
    /// Checks a membership of which a state machine is informed. Older releases do not inform
    /// theirs.
    pub(crate) fn check_reported_membership(&self, id: NodeId, at: LogId, new: &Membership) {
        let is_valid = new.version().kontiki >= 3 && new.index() == at.index;
        self.lock().check(Invariant::KnownCommands, is_valid, || {
            format!("the state machine of server {id} is informed at {at} of {new:?}")
        });
    }

    /// Checks that a server knows the command that it applies.
    pub(crate) fn check_release(&self, id: NodeId, release: u32, number: u64) {
        let needs = needs(number);
        self.lock().check(Invariant::KnownCommands, release >= needs, || {
            format!("server {id} has release {release}, but applies a command of release {needs}")
        });
    }
}

/// Returns whether a message is a probe about health, which 0.1.3 does not know.
pub(crate) fn is_health_probe(message: &Message) -> bool {
    is_probe_of(&HEALTH_PROBES, message)
}

fn is_probe_of(kinds: &RangeInclusive<u8>, message: &Message) -> bool {
    let kind = message.probe_payload().and_then(|payload| payload.first());
    kind.is_some_and(|kind| kinds.contains(kind))
}

/// Returns what 0.1.3 sends or understands of this message; see `docs/formats.md`.
pub(crate) fn as_old_release(message: Message) -> Option<Message> {
    if is_health_probe(&message) || is_probe_of(&REQUEST_PROBES, &message) {
        return None;
    }

    // Of the other messages, only one response differs: newer releases append a byte to it.
    let Some(payload) = message.probe_payload() else { return Some(message) };
    let [APPLIED_RESPONSE, .., KNOWS_HEALTH_PROBES] = payload[..] else { return Some(message) };
    let old_payload = &payload[..payload.len() - 1];

    // A probe ends with the length of its payload, and the payload.
    let bytes = message.encode().into_bytes();
    let head = &bytes[..bytes.len() - payload.len() - size_of::<u32>()];
    let old_len = old_payload.len() as u32;
    Message::decode([head, &old_len.to_le_bytes(), old_payload].concat().into()).ok()
}

const NEEDS_SHIFT: u32 = 56;
/// The kinds of the probes about health.
const HEALTH_PROBES: RangeInclusive<u8> = 19..=23;
/// The kinds of the probes with which a follower learns whether its leader still has a request.
const REQUEST_PROBES: RangeInclusive<u8> = 25..=26;
/// The kind of the probe that reports the last applied entry.
const APPLIED_RESPONSE: u8 = 3;
/// The last byte of that probe, if its sender knows the probes about health.
const KNOWS_HEALTH_PROBES: u8 = 1;
