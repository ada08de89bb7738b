//! Checks that linearizable reads include membership changes. A state may depend on them, but the
//! registers of the clients do not.

use std::collections::BTreeMap;

use kontiki::{LogId, NodeId};

use super::{Checker, Invariant};

#[derive(Default)]
pub(super) struct Notices {
    /// The position of the newest change of which any state machine was informed.
    newest: u64,
    /// The position up to which the state of each server contains all changes.
    reached: BTreeMap<NodeId, u64>,
}

impl Checker {
    /// Records that a state machine was informed of a membership change.
    pub(crate) fn change_applied(&self, id: NodeId, at: LogId) {
        self.state_reached(id, at);
        let newest = &mut self.lock().notices.newest;
        *newest = at.index.max(*newest);
    }

    /// Records the position of a state that a state machine has opened or restored.
    pub(crate) fn state_reached(&self, id: NodeId, at: LogId) {
        let reached = &mut self.lock().notices.reached;
        let known = reached.entry(id).or_default();
        *known = at.index.max(*known);
    }

    pub(crate) fn newest_change(&self) -> u64 {
        self.lock().notices.newest
    }

    /// Checks a read that began when some state contained the change at `newest`.
    pub(crate) fn read_changes(&self, id: NodeId, newest: u64) {
        let mut state = self.lock();
        let reached = state.notices.reached.get(&id).copied().unwrap_or_default();
        state.check(Invariant::ReadIndexFresh, reached >= newest, || {
            format!("server {id} reads a state without the membership change at {newest}")
        });
    }
}
