//! Checks that an overloaded cluster serves the clients of all servers.

use std::collections::BTreeMap;

use kontiki::NodeId;

use super::{Checker, Invariant};

/// The number of applied commands that were proposed at each server.
pub(super) type Shares = BTreeMap<NodeId, u64>;

impl Checker {
    /// Records that a command was applied that a client has proposed at this server.
    pub(crate) fn applied_for(&self, server: NodeId) {
        *self.lock().shares.entry(server).or_default() += 1;
    }

    /// Checks the shares of all servers after a run without faults. The clients of each server have
    /// always had more commands than the cluster could apply.
    pub(crate) fn check_shares(&self, servers: u64) {
        let mut state = self.lock();
        let shares = state.shares.clone();
        let is_fair = match (shares.values().min(), shares.values().max()) {
            (Some(least), Some(most)) => shares.len() as u64 == servers && 2 * least >= *most,
            _ => false,
        };

        state.check(Invariant::FairShares, is_fair, || {
            format!("the clients of each server had this number of applied commands: {shares:?}")
        });
        if is_fair {
            state.sometimes("an overloaded cluster served all servers");
        }
    }
}
