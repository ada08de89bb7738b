//! Prevents that an old image of a single server leads beside the cluster that has grown from it.
//!
//! Such a server is the only voter of its own membership, so it would elect itself, and acknowledge
//! writes until the real leader reaches it. If [`Config::cluster`](crate::Config::cluster) names
//! other servers, it first requests their membership, for at most three election timeouts.
//!
//! The check cannot stop a healthy cluster. Only a membership of the same cluster that is beyond
//! this server's log prevents the campaign. The only voter takes part in the commit of the next
//! change, so with an intact disk, it has every membership that another server can report.

use std::collections::BTreeSet;
use std::time::Instant;

use super::discovery::{NO_ROUND, request_introduction};
use crate::common::tree::CollectTree as _;
use crate::core::Core;
use crate::driver::context::NodeContext;
use crate::driver::env::Env;
use crate::membership::Membership;

/// Exists from the start of the only voter until it leads, or until there are other voters.
#[derive(Debug)]
pub(super) struct OnlyVoter {
    /// The listed addresses that have not responded yet.
    pending: BTreeSet<String>,
    deadline: Instant,
    next_request: Instant,
    /// The newest reported membership that is beyond this server's log.
    newer: Option<Box<Membership>>,
}

impl OnlyVoter {
    /// Returns `None` unless a server that starts needs the check.
    pub(super) fn new(core: &Core, env: &Env, now: Instant) -> Option<Self> {
        let others = env.config.cluster.iter().filter(|address| **address != env.config.address);
        let pending: BTreeSet<String> = others.cloned().collect_tree();
        let is_needed = core.membership().is_voter(env.id) && core.is_only_voter();
        if !is_needed || pending.is_empty() {
            return None;
        }

        let deadline = now + MAX_TIMEOUTS * env.config.election_timeout;
        Some(Self { pending, deadline, next_request: now, newer: None })
    }

    /// Keeps a restarted single voter from electing itself while its disk may be an old image of a
    /// cluster that has grown since. Asks the other configured servers for their membership.
    ///
    /// Returns whether the check is still needed. The first tick is before the earliest campaign of
    /// a server with a disk.
    pub(super) fn tick(&mut self, node: &mut NodeContext) -> bool {
        let is_needed = node.core.is_only_voter() && !node.core.is_leader();

        // Wait for missing responses only until the deadline. If a server has reported a newer
        // membership, wait until this server's log contains it.
        if node.now >= self.deadline {
            self.pending.clear();
        }
        if let Some(newer) = &self.newer
            && node.core.has_reached(newer)
        {
            self.newer = None;
        }
        let may_be_outdated = self.newer.is_some() || !self.pending.is_empty();
        node.core.hold_campaign(is_needed && may_be_outdated);

        if is_needed && node.now >= self.next_request {
            self.next_request = node.now + node.env.config.election_timeout / 4;
            for address in &self.pending {
                request_introduction(node, NO_ROUND, address.clone(), self.deadline);
            }
        }
        is_needed
    }

    /// Handles a response, which has a membership if its sender belongs to this server's cluster.
    pub(super) fn handle_response(
        &mut self,
        core: &Core,
        from: &str,
        reported: Option<Membership>,
    ) {
        self.pending.remove(from);
        let Some(reported) = reported else { return };
        if core.has_reached(&reported) {
            return;
        }

        if self.newer.as_ref().is_none_or(|known| known.index < reported.index) {
            tracing::warn!(
                server = from,
                "another server has a newer membership, so this data is an old copy, and this \
                 server does not elect itself; if the others have no leader, run \
                 `kontiki data recover` on the server with the newest data"
            );
            self.newer = Some(Box::new(reported));
        }
    }
}

/// The election timeouts for which silent servers delay the campaign. The guide states this number.
const MAX_TIMEOUTS: u32 = 3;
