//! Releases of the application. Each one supports the commands of all earlier releases.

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
    number | u64::from(needs - 1) << NEEDS_SHIFT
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

const NEEDS_SHIFT: u32 = 56;

/// Returns whether a message is a probe about health, which 0.1.3 does not know.
pub(crate) fn is_health_probe(message: &Message) -> bool {
    matches!(message.probe_payload().and_then(|payload| payload.first()), Some(19..=23))
}

/// Returns what 0.1.3 sends or understands of this message; see `docs/formats.md`.
pub(crate) fn as_old_release(message: Message) -> Option<Message> {
    let Some([payload @ .., 1]) =
        message.probe_payload().map(|it| &it[..]).filter(|it| it.starts_with(&[3]))
    else {
        return Some(message).filter(|message| !is_health_probe(message));
    };
    // A probe ends with the length of its payload, and the payload.
    let bytes = message.encode().into_bytes();
    let (head, len) = (&bytes[..bytes.len() - payload.len() - 5], payload.len() as u32);
    Message::decode([head, &len.to_le_bytes(), payload].concat().into()).ok()
}
