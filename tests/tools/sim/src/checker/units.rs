//! Checks the order of the commands that were proposed with one call.

use kontiki::LogId;

use super::{Checker, Invariant, State};

impl Checker {
    /// Records the commands that a client proposes with one call, in this order.
    pub(crate) fn unit_proposed(&self, commands: &[u64]) {
        let pairs = commands.windows(2).map(|pair| (pair[1], pair[0]));
        self.lock().units.extend(pairs);
    }
}

impl State {
    /// Checks a command that was applied for the first time. The one before it in the same call
    /// must have a lower position.
    pub(super) fn check_order_within_call(&mut self, command: u64, at: LogId) {
        let Some(earlier) = self.units.get(&command).copied() else { return };
        let applied = self.commands.get(&earlier).and_then(|state| state.applied);
        let is_in_order = applied.is_some_and(|earlier| earlier.index < at.index);
        self.check(Invariant::UnitsInOrder, is_in_order, || {
            format!(
                "command {command} was applied at {at}, but the one before it in the same call \
                 at {applied:?}"
            )
        });
    }
}
