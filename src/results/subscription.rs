//! The error of subscriptions.

use crate::error::{Removed, StopReason};

/// The error of a [`Subscription`](crate::Subscription), which ends with it.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum SubscriptionError {
    /// This server does not have all events after the position of the subscriber. Read the state
    /// again, and subscribe after its position.
    ///
    /// The subscriber was too slow, this server knows these commands only from a snapshot or a
    /// backup, or a disaster recovery has skipped positions since.
    #[error("the events after position {after} are incomplete; read the state again")]
    MissingEvents {
        /// The position of the subscriber.
        after: u64,
    },
    /// This server was removed from the cluster. Subscribe at a member.
    #[error(transparent)]
    Removed(#[from] Removed),
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] StopReason),
}
