//! The receivers of results: a caller in this process, or another server.

use super::snapshots::results::Export;
use crate::common::id::ClusterId;
use crate::common::oneshot;
use crate::error::NoLeader;
use crate::membership::{Membership, MembershipError};
use crate::results::operations::{
    BootstrapError, JoinError, ReadError, SnapshotError, TransferError,
};
use crate::results::status::Progress;
use crate::storage::SnapshotMeta;
use crate::transport::RequestId;

pub(crate) type BootstrapResult = Result<ClusterId, BootstrapError>;
pub(crate) type ChangeResult = Result<Membership, MembershipError>;
pub(crate) type ExportResult = Result<Export, SnapshotError>;
pub(crate) type JoinResult = Result<(), JoinError>;
pub(crate) type ProgressResult = Result<Vec<Progress>, NoLeader>;
pub(crate) type ReadResult = Result<u64, ReadError>;
pub(crate) type SnapshotResult = Result<SnapshotMeta, SnapshotError>;
pub(crate) type TransferResult = Result<(), TransferError>;
/// The reason why a state machine does not accept an uploaded state.
pub(crate) type CheckResult = Result<(), String>;

/// Receives the result `T` of an operation.
#[derive(Debug)]
pub(crate) enum Responder<T> {
    /// A caller in this process.
    Local(oneshot::Sender<T>),
    /// This server made the request itself and needs no response.
    None,
    /// Another server. Boxed, because commands of local callers are moved often.
    Remote(Box<Requester>),
}

/// Another server that has sent a request.
#[derive(Debug)]
pub(crate) struct Requester {
    pub(crate) id: RequestId,
    /// The address of a server that wants to join. It is not a member, so its address is not known
    /// otherwise.
    pub(crate) joiner_address: Option<String>,
}

impl<T> Responder<T> {
    /// Creates a responder for a caller in this process, and the receiver of the result.
    pub(crate) fn local() -> (Self, oneshot::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        (Self::Local(sender), receiver)
    }

    pub(crate) fn remote(id: RequestId) -> Self {
        Self::Remote(Box::new(Requester { id, joiner_address: None }))
    }

    /// Creates a responder for a server that wants to join.
    pub(crate) fn joiner(id: RequestId, address: String) -> Self {
        Self::Remote(Box::new(Requester { id, joiner_address: Some(address) }))
    }

    /// Returns the responder, and leaves none.
    pub(crate) fn take(&mut self) -> Self {
        std::mem::replace(self, Self::None)
    }

    /// Responds to a caller in this process. Does nothing for another server: its request times out
    /// there, with an unknown outcome.
    pub(crate) fn respond_locally(self, result: T) {
        if let Self::Local(sender) = self {
            sender.send(result);
        }
    }

    pub(crate) fn is_local(&self) -> bool {
        matches!(self, Self::Local(_))
    }
}

impl<T, E> Responder<Result<T, E>> {
    /// Responds to a caller in this process with an error.
    pub(crate) fn fail(self, error: impl Into<E>) {
        self.respond_locally(Err(error.into()));
    }
}

/// A result and its receiver. It is sent at once, or after a ReadIndex round.
#[derive(Debug)]
pub(crate) enum Completion {
    /// Boxed, because the result contains a whole membership. Reads are far more frequent.
    Change(Responder<ChangeResult>, Box<ChangeResult>),
    Read(Responder<ReadResult>, ReadResult),
    Transfer(Responder<TransferResult>, TransferResult),
}

impl Completion {
    pub(crate) fn change(responder: Responder<ChangeResult>, result: ChangeResult) -> Self {
        Self::Change(responder, Box::new(result))
    }

    /// Creates the result of a read. The index is filled in when a read round has confirmed it.
    pub(crate) fn read(responder: Responder<ReadResult>) -> Self {
        Self::Read(responder, Ok(0))
    }

    /// Replaces the result by `error`.
    pub(crate) fn fail<E>(self, error: E) -> Self
    where
        MembershipError: From<E>,
        ReadError: From<E>,
        TransferError: From<E>,
    {
        match self {
            Self::Change(responder, _) => Self::change(responder, Err(error.into())),
            Self::Read(responder, _) => Self::Read(responder, Err(error.into())),
            Self::Transfer(responder, _) => Self::Transfer(responder, Err(error.into())),
        }
    }
}
