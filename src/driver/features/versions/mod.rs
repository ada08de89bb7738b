//! Raises the active version of the cluster when all members support a newer one, unless it is
//! pinned. Rolling upgrades depend on this. `src/membership` stores the versions.
//!
//! A new cluster has TTLs and the other later features only after all founders have announced their
//! versions. So it does not report readiness before: a user who then stops a server would lose them
//! until that server returns. But a founder that is already down must not keep the others unready.
//!
//! Its other parts:
//!
//! - `src/common/version.rs` lists the data versions, and explains the protocol.
//! - `src/driver/members/own_entry.rs` announces the versions of this server.
//! - `src/membership/activation.rs` and this file find what delays the first activation, and limit
//!   the wait of `ready` for it.
//! - `src/membership/mod.rs` stores the active version.
//! - `src/handle/commands/versions.rs` rejects a command with `NotYet` while the version that it
//!   needs is not active.
//! - `src/driver/start/stores.rs` refuses to start a release that does not support the active
//!   version.
//! - `transports/tcp/src/handshake.rs` selects the newest protocol version that both ends of a
//!   connection support.

use std::time::Instant;

use crate::driver::context::NodeContext;

/// Returns whether this leader should raise the active version now.
pub(crate) fn can_raise_version(node: &NodeContext) -> bool {
    let membership = node.core.membership();
    let host = node.env.server.host();
    let is_held = membership.is_version_held() || host.is_some_and(|host| host.is_version_held());
    node.core.can_serve() && !is_held && membership.supported_version() != membership.version()
}

/// Decides when this server stops waiting for the first activation of a version.
#[derive(Debug)]
pub(crate) enum FirstActivation {
    /// This server has known no leader since its start, so no announcement was possible.
    NoLeader,
    /// The membership has had this `index` since this time.
    Waiting { index: u64, since: Instant },
    /// This state is final, so that a later upgrade does not make a ready server unready.
    Ended,
}

impl FirstActivation {
    /// Ends the wait when the version is active, or the announcements make no progress.
    pub(crate) fn tick(&mut self, node: &NodeContext) {
        match self {
            Self::Ended => return,
            Self::NoLeader if node.core.leader().is_none() => return,
            Self::NoLeader | Self::Waiting { .. } => {}
        }

        // Handles see the published membership, which can be older than that of the core.
        let (index, must_wait) = node.shared.with_state(|state| {
            let membership = &state.membership;
            (membership.index(), !state.has_joined || membership.awaits_first_activation())
        });

        // Each announcement is a membership change, and restarts the timeout. Slow disks and many
        // founders therefore get the time that they need.
        let since = match *self {
            Self::Waiting { index: known, since } if known == index => since,
            _ => node.now,
        };
        let has_timed_out = node.now >= since + TIMEOUTS * node.env.config.election_timeout;

        // The first membership of a group of a `Host` already lists the versions of its founders.
        let is_group = node.env.server.is_group();
        if must_wait && !has_timed_out && !is_group {
            *self = Self::Waiting { index, since };
            return;
        }

        *self = Self::Ended;
        node.shared.status.publish(|state, _| {
            state.may_await_activation = false;
            false
        });
    }
}

/// The election timeouts without an announcement after which the wait ends. A leader change in
/// between takes one of them.
const TIMEOUTS: u32 = 2;
