//! Errors that several operations share. `src/results/operations.rs` has those of single ones.

use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

pub use crate::common::codec::DecodeError;
use crate::common::version::UnsupportedVersion;
use crate::storage::StorageError;

/// The reason why a node has stopped.
///
/// The process and the other nodes of the cluster keep running. A stopped node stays stopped, so an
/// application usually exits, and lets a supervisor start it again. Whether a restart is enough
/// depends on the reason: [`DataLoss`](Self::DataLoss) and [`Recovered`](Self::Recovered) need an
/// operator, and [`UnsupportedVersion`](Self::UnsupportedVersion) needs a newer release. A failure
/// of the state machine or the disk occurs again until its cause is fixed.
///
/// A panic of the state machine, a store or the engine also stops only the node. This requires
/// unwinding: with `panic = "abort"` in the Cargo profile, every panic ends the process.
///
/// `==` compares only the variants: any two errors of the disk are equal.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
#[doc(alias("Fatal"))]
pub enum StopReason {
    /// This server has lost data that it had acknowledged, it has commands that a quorum has lost,
    /// or it has met another leader of its own term (split brain). The text says which. The node
    /// deletes nothing, and does not start again until an operator has [reset or recovered
    /// it](crate::guide::quorum_loss).
    ///
    /// The node detects a loss by comparing the terms of its entries with the leader's. A loss or
    /// a split brain can go unnoticed in these cases, which mostly follow a start from disk images:
    ///
    /// - The leader's snapshot is already beyond the server's log. The server may then take the
    ///   state of the leader.
    /// - The new leader reuses a term that an election had already used between the times of two
    ///   images. A [comparison of the states](crate::guide::divergence) finds such a server.
    /// - Two servers have led in the same term, but a later term begins before they meet. One may
    ///   then follow the other although their entries differ, which only a comparison finds.
    /// - *All* voters of an earlier membership are restored, and elect a leader before they meet
    ///   the current one. They do so at once, unless their `cluster` lists a later server, or
    ///   `fast_elections` is off.
    /// - A server is the only voter in its image. Before it elects itself, it asks the servers in
    ///   its list for their membership, and waits for a leader if one has a newer membership.
    ///   Servers that do not respond delay the election by only three election timeouts.
    #[error("acknowledged data was lost: {0}")]
    DataLoss(String),
    /// The consensus engine returned an error or panicked. This is a bug.
    #[error("the consensus engine failed: {0}")]
    Engine(String),
    /// The witness in this server's data is retired: an operator has recovered or restored the
    /// cluster on another server, or the cluster has removed the witness since.
    #[error(
        "the cluster was recovered from another server, \
         or this data is from before the removal of the witness; \
         run `kontiki data reset`, and join again as a new server"
    )]
    Recovered,
    /// The node was shut down, or its last handle was dropped.
    #[error("the node was shut down")]
    Shutdown,
    /// The state machine failed. If it skipped the command, its state would differ from that of the
    /// other servers.
    #[error("the state machine failed: {0}")]
    StateMachine(Arc<str>),
    /// The log or the snapshots could not be written or read, or the disk of the state machine has
    /// failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The application on this server is older than the active version of the cluster.
    #[error(transparent)]
    UnsupportedVersion(#[from] UnsupportedVersion),
    /// The cluster has rejected the random id of this empty server, usually because it added and
    /// removed the server before the server learned of either change. The id of a running node
    /// never changes, so the node has stored a new one for its next start.
    #[error("the id of this empty server was used before; start it again to join with a new id")]
    UsedId,
}

impl PartialEq for StopReason {
    /// Compares only the variants, not their content.
    fn eq(&self, other: &Self) -> bool {
        discriminant(self) == discriminant(other)
    }
}

impl Eq for StopReason {}

/// Returns the message of a caught panic.
pub(crate) fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<String>() {
        text.clone()
    } else if let Some(text) = panic.downcast_ref::<&str>() {
        (*text).to_owned()
    } else {
        "panic".to_owned()
    }
}

/// No leader was found before the timeout. The request had no effect.
#[derive(Clone, Copy, Debug, Default, thiserror::Error)]
#[error("no leader was found before the timeout{}", self.advice())]
#[non_exhaustive]
pub struct NoLeader {
    /// `true` if this server has known no leader for a minute. The quorum may be lost. `false` if
    /// this server has run out of file descriptors during that minute.
    pub is_lasting: bool,
    /// This server is not part of a cluster, and is not looking for one. Affects only the message.
    pub(crate) is_uninitialized: bool,
    /// The task of the node does not run. Affects only the message.
    pub(crate) is_stalled: bool,
    /// The transport finds no free file descriptor. Affects only the message.
    pub(crate) lacks_descriptors: bool,
}

impl NoLeader {
    fn advice(&self) -> String {
        match self {
            Self { is_stalled: true, .. } => format!("; {EXECUTOR_STALLED}"),
            Self { is_uninitialized: true, .. } => UNINITIALIZED.to_owned(),
            Self { lacks_descriptors: true, .. } => format!("; {OUT_OF_DESCRIPTORS}"),
            Self { is_lasting: true, .. } => LASTING.to_owned(),
            _ => String::new(),
        }
    }
}

impl PartialEq for NoLeader {
    fn eq(&self, other: &Self) -> bool {
        self.is_lasting == other.is_lasting
    }
}

impl Eq for NoLeader {}

/// An error that may be caused by a missing leader.
pub(crate) trait MayLackLeader {
    fn no_leader(&mut self) -> Option<&mut NoLeader>;
}

/// The time after which [`NoLeader::is_lasting`] is set.
pub(crate) const LASTING_AFTER: Duration = Duration::from_secs(60);
pub(crate) const EXECUTOR_STALLED: &str = "the tasks of this node do not run; keep a thread in \
    `Executor::run` if you use Smol::on, and do not block the threads of the executor";
pub(crate) const OUT_OF_DESCRIPTORS: &str = "this server has no file descriptors left for \
    connections to other servers; raise the limit on open files, or accept fewer clients";
/// The end of the message if this server is not part of a cluster.
const UNINITIALIZED: &str = "; this server is not part of a cluster: \
                             list the other servers in Builder::cluster, \
                             or call Builder::single_server for a cluster of one server";
/// The end of the message of a lasting [`NoLeader`].
const LASTING: &str = "; there has been none for a minute. \
                       Check the other servers and their logs. \
                       If the quorum is lost permanently, see \
                       kontiki::guide::quorum_loss";

/// This server was removed from the cluster and rejects all requests. The request had no effect.
///
/// To use the machine again, stop the server, run `kontiki data reset`, and join as a new server.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "this server was removed from the cluster by log entry {index}{}; \
     stop it, run `kontiki data reset`, and join again as a new server",
    if *.by_autopilot { ", because it had not responded" } else { "" }
)]
#[non_exhaustive]
pub struct Removed {
    /// The index of the log entry that removed this server.
    pub index: u64,
    /// `true` if the leader removed this server because it had not responded. The application
    /// should then let it [join again](crate::recovery::join_again()). `false` if an operator
    /// removed it.
    pub by_autopilot: bool,
}

impl Removed {
    /// Transports use this to report a removal that they have received.
    #[must_use]
    pub fn new(index: u64, by_autopilot: bool) -> Self {
        Self { index, by_autopilot }
    }
}
