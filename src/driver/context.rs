//! The context of a node, which all components of the event loop use.

use std::sync::Arc;
use std::time::Instant;

use super::env::Env;
use super::internal_entry::InternalEntry;
use super::peers::network::Network;
use super::peers::pending_requests::PendingRequests;
use super::report::metrics::Metrics;
use super::report::reporter::Reporter;
use super::shared::SharedNode;
use crate::common::id::NodeId;
use crate::core::Core;
use crate::core::witness::WitnessVote;
use crate::error::StopReason;
use crate::storage::EntryKind;

/// The only part of the node that a component receives. The methods that send are in
/// `peers/mod.rs`, and those that publish the status in `report/mod.rs`.
pub(crate) struct NodeContext {
    pub(super) core: Core,
    pub(super) env: Env,
    /// The time at the beginning of the turn.
    pub(super) now: Instant,
    pub(super) shared: Arc<SharedNode>,
    pub(super) network: Network,
    pub(super) requests: PendingRequests,
    pub(super) reporter: Reporter,
    pub(super) metrics: Metrics,
    pub(super) shutdown: Shutdown,
    /// The first applied position that the state does not show yet. It is only set while the check
    /// of a backup occupies the state machine.
    pub(super) hidden_from: Option<u64>,
    /// What the witness has returned at the last tick.
    pub(super) witness_vote: WitnessVote,
}

impl NodeContext {
    /// Stops the node if the core has failed. Messages that the core has prepared are not sent,
    /// because they may be wrong.
    pub(super) fn stop_if_core_failed(&mut self) {
        if let Some(reason) = self.core.stop_reason() {
            self.shutdown.begin(reason.clone());
        }
    }

    /// Appends an entry that this leader itself has decided on. If this fails, another one follows
    /// later.
    pub(super) fn append_internal(&mut self, entry: &InternalEntry) {
        let _ = self.core.handle_entries(EntryKind::System, vec![entry.encode()]);
    }

    /// Returns the position up to which reads see the log. It is normally the last applied one.
    pub(super) fn readable(&self) -> u64 {
        let applied = self.core.applied().index;
        self.hidden_from.map_or(applied, |first| applied.min(first - 1))
    }

    /// Returns whether this server is a voter, and knows of no removal.
    pub(super) fn is_voter(&self) -> bool {
        let is_listed = self.core.membership().voters().any(|voter| voter.id == self.env.id);
        is_listed && self.shared.check_member().is_ok()
    }

    /// Returns whether the other servers can elect a leader without this server.
    pub(super) fn is_replaceable(&self) -> bool {
        self.core.is_replaceable(self.witness_vote)
    }

    /// Returns whether the server of a member has failed, as far as the `Host` knows.
    pub(super) fn has_failed(&self, id: NodeId) -> bool {
        self.core.membership().member(id).is_some_and(|member| !self.env.is_alive(member))
    }
}

/// Tracks the reason for the shutdown.
#[derive(Debug, Default)]
pub(super) struct Shutdown {
    pub(super) reason: Option<StopReason>,
}

impl Shutdown {
    /// Stops the node after this turn, unless it stops already.
    pub(super) fn begin(&mut self, reason: StopReason) {
        self.reason.get_or_insert(reason);
    }

    /// Stops the node after this turn. Replaces the reason if it stops already.
    pub(super) fn fail(&mut self, reason: StopReason) {
        self.reason = Some(reason);
    }

    pub(super) fn has_begun(&self) -> bool {
        self.reason.is_some()
    }
}
