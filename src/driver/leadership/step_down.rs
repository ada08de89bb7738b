//! Why a leader steps down. These are all the causes:
//!
//! | cause | where it is decided |
//! |---|---|
//! | another server has a higher term | the engine |
//! | no quorum responds for an election timeout (CheckQuorum) | the engine |
//! | a committed change has removed or demoted it | `src/core/engine/change.rs` |
//! | the witness has voted in a later term | `src/core/witness/proxy.rs` |
//! | a caller requests a transfer | `Leadership::transfer` |
//! | it is about to be removed or demoted | `Leadership::leave` |
//! | it shuts down | `Leadership::request_shutdown` |
//! | a voter has a higher priority | `Leadership::prefer_leader` |
//! | its state machine hangs | `Leadership::handle_applied` |
//! | its disk is full, and a quorum has space | `Leadership::hand_over` |
//! | it cannot serve because of an [`Obstacle`] | [`step_down_if_replaceable`] |
//!
//! The methods of `Leadership` begin a transfer, in which the leader stays until its successor has
//! the whole log. A leader with an obstacle may never get that far, so it steps down at once.

use super::obstacle::Obstacle;
use crate::driver::context::NodeContext;

/// Steps down if this server leads, and another leader could do better.
///
/// The followers would not start an election themselves, because they still receive heartbeats.
pub(in crate::driver) fn step_down_if_replaceable(node: &mut NodeContext, obstacle: Obstacle) {
    if !node.core.is_leader() || !is_successor_better(node, obstacle) {
        return;
    }

    tracing::info!(?obstacle, "this leader cannot serve requests, and steps down");
    if matches!(obstacle, Obstacle::DiskStalled | Obstacle::LogUnreadable) {
        node.reporter.disk_stalled();
    }
    node.core.hand_over();
}

fn is_successor_better(node: &NodeContext, obstacle: Obstacle) -> bool {
    let others_are_faster = || node.core.should_be_replaced(node.witness_vote);
    match obstacle {
        // If all disks are slow, an election only adds to the delay.
        Obstacle::DiskStalled => others_are_faster(),
        // A follower with an old release that waits for this read cannot show that it is faster.
        Obstacle::LogUnreadable => others_are_faster() || node.is_replaceable(),
        Obstacle::FollowersFull | Obstacle::ReadsUnconfirmed => node.is_replaceable(),
    }
}
