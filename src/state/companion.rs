//! The part of a state machine that works outside of `apply`.

use std::fmt::Debug;

use bytes::Bytes;

use crate::Peers;
use crate::common::version::Version;
use crate::state::machine::BoxError;

/// The part of a [`StateMachine`](crate::StateMachine) that prepares commands and talks to the
/// other servers. Only libraries that replicate a whole database need one, such as
/// `kontiki-sqlite`.
///
/// A companion puts each proposed command into an *envelope*, for example with the current time
/// and a random seed. The log records that the command is an envelope, so no earlier command can
/// be mistaken for one. All servers pass envelopes to
/// [`apply_envelopes`](crate::StateMachine::apply_envelopes).
///
/// Envelopes need a data version that only servers with a companion support (7 to 9, or 11). Until
/// such a version is active, and while an operator has [pinned](crate::Change::HoldVersion) another
/// one, commands are proposed as they are. In a new cluster, the first commands wait until the
/// servers have announced their versions, for at most four election timeouts after the election.
///
/// # Implementing
///
/// Any thread may call the methods, concurrently with the state machine, and they must not block.
/// Handles of the node keep the companion after a shutdown. So a companion must refer only weakly
/// to its database, and to the value in which it stores the [`Peers`].
pub trait Companion: Debug + Send + Sync {
    /// Receives the connection to the other servers, once the node has started. The node may
    /// already be applying commands.
    fn start(&self, peers: Peers);

    /// Returns the envelope for a command that this server proposes.
    ///
    /// # Errors
    ///
    /// After an error, the command is not proposed.
    fn wrap(&self, command: &[u8]) -> Result<Bytes, BoxError>;

    /// Changes an envelope of any member before this leader appends it during a
    /// [cleanup](crate::Raft::allow_cleanup). The disks are nearly full then, so the companion can
    /// add a limit on what the command changes. The default implementation does nothing.
    fn restrict(&self, envelope: &mut [u8]) {
        let _ = envelope;
    }

    /// Returns the response to a [query](Peers::query) of another member, if there is one. That
    /// member may run another release. A response of more than 32 KiB is not sent.
    fn respond(&self, query: &[u8]) -> Option<Bytes>;

    /// Returns whether the database has content that did not come from a cluster. Only a single
    /// server may form a cluster with such content, because other founders would lack it.
    ///
    /// Unlike with [`has_existing_data`](crate::StateMachine::has_existing_data), the server may
    /// join a cluster, so `restore` must set this content aside. With a list of several servers,
    /// the start fails unless it finds their cluster within five election timeouts.
    fn has_imported_state(&self) -> bool;

    /// Checks this release before the node announces it, while a rollback is still possible.
    ///
    /// # Errors
    ///
    /// After an error, the node does not start.
    fn check(&self, start: &Starting) -> Result<(), BoxError> {
        let _ = start;
        Ok(())
    }
}

/// What [`Companion::check`] knows about the node.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Starting {
    /// The last active version that this server knows. A new server knows none.
    pub version: Version,
    /// The size of the largest envelope that this server can propose.
    pub max_envelope_bytes: usize,
    /// Whether this server is new and lists no others, so its state may begin a cluster.
    pub may_found: bool,
}
