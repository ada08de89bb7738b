//! The HTTP status for each error. `docs/guide/errors.md` has the same table for commands.
//!
//! A load balancer may repeat a request after 503, so only errors without an effect have it.

use http::StatusCode;

#[cfg(feature = "backup")]
use crate::backup::{BackupError, RestoreError};
use crate::common::id::InvalidId;
use crate::error::{NoLeader, Removed, StopReason};
use crate::handle::any_error::Error;
use crate::membership::MembershipError;
#[cfg(all(feature = "storage-file", feature = "typed"))]
use crate::results::group::GroupError;
use crate::results::may_stop::MayStopError;
use crate::results::operations::{
    BootstrapError, JoinError, ProposeError, ReadError, SnapshotError, TransferError,
};
use crate::results::status::WaitError;
#[cfg(feature = "typed")]
use crate::results::subscription::SubscriptionError;
use crate::results::wire::ErrorClass;
use crate::state::sessions::NUMBER_ZERO;

impl Error {
    /// Returns the HTTP status with which a service reports this error to its client.
    ///
    /// - 503: the request had no effect. It may succeed later, or at another server.
    /// - 504: the request may have had an effect, or may still have one.
    /// - 4xx: the request had no effect, and the client must change it.
    /// - 500: any other failure. The request may have had an effect, and a retry does not help.
    ///
    /// A client cannot tell these from the statuses of a proxy, so prefer
    /// [`error_response`](super::error_response), which adds the outcome.
    #[must_use]
    pub fn http_status(&self) -> StatusCode {
        match self {
            #[cfg(feature = "backup")]
            Self::Backup(error) => error.http_status(),
            Self::Bootstrap(error) => error.http_status(),
            #[cfg(all(feature = "storage-file", feature = "typed"))]
            Self::Group(error) => error.http_status(),
            Self::Join(error) => error.http_status(),
            Self::MayStop(error) => error.http_status(),
            Self::Membership(error) => error.http_status(),
            Self::Propose(error) => error.http_status(),
            Self::Read(error) => error.http_status(),
            #[cfg(feature = "backup")]
            Self::Restore(error) => error.http_status(),
            Self::Snapshot(error) => error.http_status(),
            Self::Stopped(reason) => reason.http_status(),
            #[cfg(feature = "typed")]
            Self::Subscription(error) => error.http_status(),
            Self::Transfer(error) => error.http_status(),
            Self::Wait(error) => error.http_status(),
            Self::Other(error) if error.is::<InvalidId>() => StatusCode::BAD_REQUEST,
            Self::Other(error) if error.is::<Removed>() => NO_EFFECT,
            Self::Io(_) | Self::Other(_) | Self::Recovery(_) | Self::Skip(_) => FAILED,
            Self::Start(_) | Self::Storage(_) => FAILED,
        }
    }
}

impl ProposeError {
    /// Returns the [HTTP status](Error::http_status) for this error. It is 503 only if the command
    /// was not applied.
    #[must_use]
    pub fn http_status(&self) -> StatusCode {
        match self {
            Self::NoLeader(_) | Self::Overloaded { .. } | Self::StorageFull | Self::Superseded => {
                NO_EFFECT
            }
            Self::LogFull { .. } | Self::NotYet { .. } | Self::StateReplaced => NO_EFFECT,
            Self::Diverged | Self::Removed(_) | Self::Stopped(_) => NO_EFFECT,
            Self::Unknown => UNKNOWN,
            // A retry can never succeed. An earlier request may have had an effect.
            Self::SessionExpired => StatusCode::GONE,
            Self::Encoding { reason } if reason == NUMBER_ZERO => StatusCode::BAD_REQUEST,
            Self::AlreadyApplied | Self::Encoding { .. } | Self::InsideApply => FAILED,
            Self::Response { .. } | Self::StateMachine { .. } => FAILED,
            Self::Skipped { source, .. } => source.http_status(),
            Self::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        }
    }
}

impl ReadError {
    /// Returns the [HTTP status](Error::http_status) for this error: 503, unless a retry can never
    /// succeed.
    #[must_use]
    pub fn http_status(&self) -> StatusCode {
        match self {
            Self::ConditionNotMet | Self::NoLeader(_) | Self::Overloaded { .. } => NO_EFFECT,
            Self::Diverged | Self::Removed(_) | Self::Stopped(_) | Self::TimedOut => NO_EFFECT,
            Self::InsideApply => FAILED,
        }
    }
}

#[cfg(feature = "typed")]
impl SubscriptionError {
    /// Returns the [HTTP status](Error::http_status) for this error: 410 for missing events, and
    /// otherwise 503.
    #[must_use]
    pub fn http_status(&self) -> StatusCode {
        match self {
            Self::MissingEvents { .. } => StatusCode::GONE,
            Self::Removed(_) | Self::Stopped(_) => NO_EFFECT,
        }
    }
}

#[cfg(all(feature = "storage-file", feature = "typed"))]
impl GroupError {
    /// Returns the [HTTP status](Error::http_status) for this error. It is 421 if the group is on
    /// other servers.
    #[must_use]
    pub fn http_status(&self) -> StatusCode {
        match self {
            Self::Elsewhere { .. } => StatusCode::MISDIRECTED_REQUEST,
            Self::Exists { .. } => StatusCode::CONFLICT,
            Self::Invalid { .. } | Self::UnknownKind { .. } | Self::UnknownServer { .. } => {
                StatusCode::BAD_REQUEST
            }
            Self::NotFound { .. } => StatusCode::NOT_FOUND,
            Self::NotOpen { .. } => NO_EFFECT,
            // A host also reads the catalog after it has changed it.
            Self::Pending { .. } | Self::Read(_) => UNKNOWN,
            Self::Propose(error) => error.http_status(),
            Self::WrongState { .. } => FAILED,
        }
    }
}

impl MembershipError {
    /// Returns the [HTTP status](Error::http_status) for this error. It is 409 if the change does
    /// not fit the current members.
    #[must_use]
    pub fn http_status(&self) -> StatusCode {
        self.class().http_status()
    }
}

impl ErrorClass {
    fn http_status(self) -> StatusCode {
        match self {
            Self::Conflict => StatusCode::CONFLICT,
            Self::Invalid => StatusCode::BAD_REQUEST,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::Unavailable => NO_EFFECT,
            Self::Unknown => UNKNOWN,
        }
    }
}

impl MayStopError {
    /// Returns the [HTTP status](Error::http_status) for this error: 409 if it is
    /// [permanent](Self::is_permanent), and otherwise 503.
    #[must_use]
    pub fn http_status(&self) -> StatusCode {
        if self.is_permanent() { StatusCode::CONFLICT } else { NO_EFFECT }
    }
}

impl TransferError {
    /// Returns the [HTTP status](Error::http_status) for this error.
    #[must_use]
    pub fn http_status(&self) -> StatusCode {
        self.class().http_status()
    }
}

impl BootstrapError {
    /// Returns the [HTTP status](Error::http_status) for this error.
    #[must_use]
    pub fn http_status(&self) -> StatusCode {
        match self {
            Self::Overloaded { .. } | Self::Snapshot { .. } => NO_EFFECT,
            Self::Stopped(_) | Self::Unknown => UNKNOWN,
            Self::Address { .. } | Self::Membership(_) | Self::MissingToken => {
                StatusCode::BAD_REQUEST
            }
            Self::AlreadyInitialized | Self::LostData { .. } | Self::StateWithoutLog { .. } => {
                StatusCode::CONFLICT
            }
        }
    }
}

impl JoinError {
    /// Returns the [HTTP status](Error::http_status) for this error. It is 403 if the join policy
    /// of the cluster rejects this server.
    #[must_use]
    pub fn http_status(&self) -> StatusCode {
        match self {
            Self::Overloaded { .. } => NO_EFFECT,
            // The node sends several requests, of which an earlier one may have been accepted.
            Self::CatchingUp | Self::Formation(_) | Self::NoLeader(_) => UNKNOWN,
            Self::NoResponse { .. } | Self::Refused { .. } | Self::Unreachable { .. } => UNKNOWN,
            Self::Stopped(_) => UNKNOWN,
            Self::AlreadyInitialized | Self::ExistingData | Self::LostDisk(_) => {
                StatusCode::CONFLICT
            }
            Self::Address { .. } => StatusCode::BAD_REQUEST,
            Self::NotApproved | Self::WrongSecret => StatusCode::FORBIDDEN,
            Self::Rejected { source, .. } => source.http_status(),
            Self::Snapshot { .. } => FAILED,
        }
    }
}

impl SnapshotError {
    /// Returns the [HTTP status](Error::http_status) for this error.
    #[must_use]
    pub fn http_status(&self) -> StatusCode {
        match self {
            Self::Overloaded { .. } | Self::Stopped(_) | Self::Uninitialized => NO_EFFECT,
            Self::State { .. } | Self::Storage(_) => FAILED,
        }
    }
}

#[cfg(feature = "backup")]
impl BackupError {
    /// Returns the [HTTP status](Error::http_status) for this error.
    #[must_use]
    pub fn http_status(&self) -> StatusCode {
        match self {
            Self::Io(_) | Self::Storage(_) => FAILED,
            Self::Read(error) => error.http_status(),
            Self::Snapshot(error) => error.http_status(),
        }
    }
}

#[cfg(feature = "backup")]
impl RestoreError {
    /// Returns the [HTTP status](Error::http_status) for this error.
    #[must_use]
    pub fn http_status(&self) -> StatusCode {
        match self {
            Self::Archive(_) | Self::Rejected { .. } => StatusCode::BAD_REQUEST,
            Self::Interrupted => NO_EFFECT,
            Self::NotEmpty => StatusCode::CONFLICT,
            Self::Propose(error) => error.http_status(),
            Self::Storage(_) | Self::Witness { .. } => FAILED,
        }
    }
}

/// Errors that only say that this server does not serve requests now.
macro_rules! unavailable {
    ($($error:ty),+) => {$(
        impl $error {
            /// Returns the [HTTP status](Error::http_status) for this error, which is 503.
            #[must_use]
            pub fn http_status(&self) -> StatusCode {
                NO_EFFECT
            }
        }
    )+};
}

unavailable!(NoLeader, Removed, StopReason, WaitError);

const FAILED: StatusCode = StatusCode::INTERNAL_SERVER_ERROR;
const NO_EFFECT: StatusCode = StatusCode::SERVICE_UNAVAILABLE;
const UNKNOWN: StatusCode = StatusCode::GATEWAY_TIMEOUT;
