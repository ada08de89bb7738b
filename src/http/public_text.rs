//! What a client without a token learns of an error.
//!
//! The message of an application's error or panic can contain stored values, for example those of a
//! failed assertion. A response therefore names only the kind of such a failure. The whole text is
//! in the log, and the reason of a stop is also in the status of the operator API.

#[cfg(feature = "backup")]
use crate::backup::{BackupError, RestoreError};
use crate::common::error_chain::Chain;
use crate::common::id::InvalidId;
use crate::error::{Removed, StopReason};
use crate::handle::any_error::Error;
use crate::membership::MembershipError;
#[cfg(all(feature = "storage-file", feature = "typed"))]
use crate::results::group::GroupError;
use crate::results::operations::{
    BootstrapError, JoinError, ProposeError, ReadError, SnapshotError, TransferError,
};
use crate::results::status::Health;
#[cfg(feature = "typed")]
use crate::results::subscription::SubscriptionError;
use crate::state::sessions::NUMBER_ZERO;

/// Returns the message of an error for a response. Logs what it omits, unless the node has.
pub(crate) fn of_error(error: &Error) -> String {
    let Some(kind) = error.private_kind() else { return error.to_string() };

    // The other failures last, so the node has logged them once, and each request would repeat it.
    if error.http_status() != http::StatusCode::SERVICE_UNAVAILABLE {
        tracing::warn!(error = Chain(error).to_string(), "a request has failed");
    }
    with_advice(kind)
}

/// Returns the reason of a stop, with its causes, for a response.
#[cfg(feature = "operator")]
pub(crate) fn of_stop(reason: &StopReason) -> String {
    reason.private_kind().map_or_else(|| Chain(reason).to_string(), with_advice)
}

/// Returns the health of a node for a response.
#[cfg(feature = "operator")]
pub(crate) fn of_health(health: &Health) -> String {
    health.private_kind().map_or_else(|| health.to_string(), with_advice)
}

fn with_advice(kind: &str) -> String {
    format!("{kind}; see the log of the server")
}

trait MayBePrivate {
    /// Returns the kind of the failure if its message may contain text of the application.
    fn private_kind(&self) -> Option<&'static str>;
}

impl MayBePrivate for Error {
    fn private_kind(&self) -> Option<&'static str> {
        match self {
            #[cfg(feature = "backup")]
            Self::Backup(BackupError::Read(error)) => error.private_kind(),
            #[cfg(feature = "backup")]
            Self::Backup(BackupError::Snapshot(error)) => error.private_kind(),
            #[cfg(feature = "backup")]
            Self::Backup(BackupError::Storage(_)) | Self::Restore(RestoreError::Storage(_)) => {
                Some(STORAGE)
            }
            #[cfg(feature = "backup")]
            Self::Restore(RestoreError::Propose(error)) => error.private_kind(),
            #[cfg(feature = "backup")]
            Self::Restore(RestoreError::Rejected { .. }) => {
                Some("the state machine does not accept the backup")
            }
            #[cfg(feature = "backup")]
            Self::Backup(_) | Self::Restore(_) => None,

            #[cfg(all(feature = "storage-file", feature = "typed"))]
            Self::Group(error) => error.private_kind(),
            #[cfg(feature = "typed")]
            Self::Subscription(SubscriptionError::Stopped(reason)) => reason.private_kind(),
            #[cfg(feature = "typed")]
            Self::Subscription(_) => None,

            Self::Bootstrap(BootstrapError::Stopped(reason))
            | Self::Stopped(reason)
            | Self::Transfer(TransferError::Stopped(reason)) => reason.private_kind(),
            Self::Bootstrap(BootstrapError::Snapshot { .. }) => Some(SNAPSHOT),
            Self::Bootstrap(_) | Self::MayStop(_) | Self::Transfer(_) => None,

            Self::Join(error) => error.private_kind(),
            Self::Membership(error) => error.private_kind(),
            Self::Propose(error) => error.private_kind(),
            Self::Read(error) => error.private_kind(),
            Self::Snapshot(error) => error.private_kind(),
            Self::Wait(error) => error.health.private_kind(),

            Self::Other(error) if error.is::<InvalidId>() || error.is::<Removed>() => None,
            Self::Io(_) | Self::Other(_) | Self::Recovery(_) | Self::Skip(_) | Self::Start(_) => {
                Some("the request failed")
            }
            Self::Storage(_) => Some(STORAGE),
        }
    }
}

impl MayBePrivate for StopReason {
    fn private_kind(&self) -> Option<&'static str> {
        match self {
            Self::Engine(_) => Some("the consensus engine failed"),
            Self::StateMachine(_) => Some("the state machine failed"),
            Self::Storage(_) => Some(STORAGE),
            Self::DataLoss(_) | Self::Recovered => None,
            Self::Shutdown | Self::UnsupportedVersion(_) | Self::UsedId => None,
        }
    }
}

impl MayBePrivate for Health {
    fn private_kind(&self) -> Option<&'static str> {
        match self {
            Self::Joining(Some(error)) => error.private_kind(),
            Self::Stopped(reason) => reason.private_kind(),
            _ => None,
        }
    }
}

impl MayBePrivate for ProposeError {
    fn private_kind(&self) -> Option<&'static str> {
        match self {
            Self::Encoding { reason } if reason != NUMBER_ZERO => {
                Some("the command cannot be encoded")
            }
            Self::LogFull { .. } => Some("the log is full, because no snapshot can be taken"),
            Self::Response { .. } => {
                Some("the command was applied, but its response cannot be read")
            }
            Self::StateMachine { .. } => {
                Some("the outcome is unknown, because the state machine failed")
            }
            Self::Stopped(reason) => reason.private_kind(),
            _ => None,
        }
    }
}

impl MayBePrivate for ReadError {
    fn private_kind(&self) -> Option<&'static str> {
        match self {
            Self::Stopped(reason) => reason.private_kind(),
            _ => None,
        }
    }
}

impl MayBePrivate for JoinError {
    fn private_kind(&self) -> Option<&'static str> {
        match self {
            Self::Rejected { source, .. } => source.private_kind(),
            Self::Snapshot { .. } => Some(SNAPSHOT),
            Self::Stopped(reason) => reason.private_kind(),
            _ => None,
        }
    }
}

impl MayBePrivate for MembershipError {
    fn private_kind(&self) -> Option<&'static str> {
        match self {
            Self::StateNotSaved { .. } => Some("the leader cannot save its state for a new server"),
            Self::Stopped(reason) => reason.private_kind(),
            _ => None,
        }
    }
}

impl MayBePrivate for SnapshotError {
    fn private_kind(&self) -> Option<&'static str> {
        match self {
            Self::State { .. } => Some(SNAPSHOT),
            Self::Stopped(reason) => reason.private_kind(),
            Self::Storage(_) => Some(STORAGE),
            Self::Overloaded { .. } | Self::Uninitialized => None,
        }
    }
}

#[cfg(all(feature = "storage-file", feature = "typed"))]
impl MayBePrivate for GroupError {
    fn private_kind(&self) -> Option<&'static str> {
        match self {
            Self::NotOpen { .. } => Some("the group is not open on this server"),
            Self::Propose(error) => error.private_kind(),
            Self::Read(error) => error.private_kind(),
            _ => None,
        }
    }
}

const SNAPSHOT: &str = "the state cannot be saved";
const STORAGE: &str = "the storage failed";

#[cfg(all(test, feature = "operator"))]
mod tests {
    use super::*;

    #[test]
    fn error_of_the_leader_is_private_on_a_joining_server() {
        let source = MembershipError::StateNotSaved { reason: "a stored value".to_owned() };
        let rejected = JoinError::Rejected { id: 1.into(), source: source.clone() };

        let expected = with_advice("the leader cannot save its state for a new server");
        assert_eq!(of_health(&Health::Joining(Some(rejected))), expected);
        assert_eq!(of_error(&source.into()), expected);
    }
}
