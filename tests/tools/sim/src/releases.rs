//! Releases of the application. Each one supports the commands of all earlier releases.

use fastrand::Rng;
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

const NEEDS_SHIFT: u32 = 56;
