//! What the transport reports to the event loop.

use futures::lock::OwnedMutexGuard;

use crate::common::id::NodeId;
use crate::transport::{Message, RaftMessage};

/// An event that the transport reports to the event loop.
#[derive(Debug)]
pub(crate) enum Inbound {
    /// There is evidence that the process of this peer has ended.
    Gone(NodeId),
    Message(Message),
    /// This server has learned that the cluster has removed it.
    Removed,
    /// A snapshot has been stored. The core decides whether to install it.
    Snapshot {
        from: NodeId,
        message: RaftMessage,
        permit: ReceivePermit,
    },
    Unreachable(NodeId),
}

/// Held until a received snapshot is restored or dropped. Otherwise, a second snapshot at the same
/// position would overwrite the one that is about to be restored.
pub(crate) type ReceivePermit = OwnedMutexGuard<()>;
