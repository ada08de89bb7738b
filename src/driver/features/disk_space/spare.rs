//! The space that a full server still uses for needed entries, for a cleanup, and for the catalog.

use super::followers;
use crate::driver::context::NodeContext;
use crate::storage::Room;

/// Returns the space that a full follower can still use for entries that its leader needs.
pub(super) fn spare_bytes(room: Room) -> u64 {
    room.total / 2
}

/// Replaces [`spare_bytes`] if this node replicates the catalog of a `Host`.
pub(super) fn catalog_spare_bytes(node: &NodeContext) -> Option<u64> {
    let is_catalog = node.env.server.is_catalog();
    let log = node.env.maintenance.as_ref().filter(|_| is_catalog)?;
    Some(log.catalog_bytes() / 2)
}

/// Returns the bytes of commands that this leader and a quorum can store in their spare bytes.
pub(super) fn cleanup_capacity(node: &NodeContext, room: Option<Room>) -> u64 {
    let own_bytes = catalog_spare_bytes(node).or_else(|| room.map(spare_bytes)).unwrap_or(u64::MAX);
    // Half is left for the overhead of short commands.
    own_bytes.min(followers::spare_bytes_of_quorum(node)) / 2
}

/// Returns the limit for one cleanup. Even if its commands add data, they fit into the unused half
/// of the margin, so that the next snapshot is still possible.
pub(super) fn max_cleanup_bytes(node: &NodeContext, room: Option<Room>) -> u64 {
    match room {
        Some(room) if !node.env.server.is_catalog() => (room.margin / 8).max(MIN_CLEANUP_BYTES),
        _ => MAX_CLEANUP_BYTES,
    }
}

/// An eighth of the largest margin.
const MAX_CLEANUP_BYTES: u64 = 1 << 20;
/// An eighth of the smallest margin. It also applies if the free space is unknown.
const MIN_CLEANUP_BYTES: u64 = 2 << 10;
