//! One error type for all operations.

use std::sync::Arc;
use std::{fmt, io};

#[cfg(feature = "backup")]
use crate::backup::{BackupError, RestoreError};
use crate::common::error_chain::Chain;
use crate::common::id::InvalidId;
use crate::config::ConfigError;
use crate::error::{Removed, StopReason};
use crate::membership::MembershipError;
use crate::recovery::{RecoveryError, SkipError};
#[cfg(all(feature = "storage-file", feature = "typed"))]
use crate::results::group::GroupError;
use crate::results::may_stop::MayStopError;
use crate::results::operations::{
    BootstrapError, JoinError, ProposeError, ReadError, SnapshotError, StartError, TransferError,
};
use crate::results::status::WaitError;
use crate::state::machine::BoxError;
use crate::storage::StorageError;
use crate::transport::BindError;

/// Any error of this library, an I/O error, or another error of the application. Useful as the
/// error type of `main`.
///
/// The operator `?` also converts texts and [`BoxError`], to which errors of other libraries can be
/// converted:
///
/// ```
/// use kontiki::BoxError;
///
/// fn count(arguments: &[String]) -> Result<u64, kontiki::Error> {
///     let first = arguments.first().ok_or("a number is missing")?;
///     Ok(first.parse::<u64>().map_err(BoxError::from)?)
/// }
/// ```
#[derive(Clone, thiserror::Error)]
#[error(transparent)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the names of the variants say which operation failed")]
pub enum Error {
    #[cfg(feature = "backup")]
    Backup(#[from] BackupError),
    Bootstrap(#[from] BootstrapError),
    Stopped(#[from] StopReason),
    #[cfg(all(feature = "storage-file", feature = "typed"))]
    Group(#[from] GroupError),
    Io(#[from] Arc<io::Error>),
    Join(#[from] JoinError),
    Membership(#[from] MembershipError),
    Propose(#[from] ProposeError),
    Read(#[from] ReadError),
    Recovery(#[from] RecoveryError),
    #[cfg(feature = "backup")]
    Restore(#[from] RestoreError),
    Skip(#[from] SkipError),
    Snapshot(#[from] SnapshotError),
    Start(#[from] StartError),
    Storage(#[from] StorageError),
    #[cfg(feature = "typed")]
    Subscription(#[from] crate::results::subscription::SubscriptionError),
    Transfer(#[from] TransferError),
    Wait(#[from] WaitError),
    Other(Arc<dyn std::error::Error + Send + Sync>),
    MayStop(#[from] MayStopError),
}

impl From<BindError> for Error {
    fn from(error: BindError) -> Self {
        Self::Start(error.into())
    }
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Self {
        Self::Start(error.into())
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Io(Arc::new(error))
    }
}

impl From<BoxError> for Error {
    fn from(error: BoxError) -> Self {
        Self::Other(error.into())
    }
}

/// Errors without a variant of their own.
macro_rules! others {
    ($($(#[$feature:meta])? $error:ty,)+) => {$(
        $(#[$feature])?
        impl From<$error> for Error {
            fn from(error: $error) -> Self {
                BoxError::from(error).into()
            }
        }
    )+};
}

others! {
    &str,
    InvalidId,
    Removed,
    String,
    std::env::VarError,
    std::net::AddrParseError,
    #[cfg(feature = "runtime-sim")]
    crate::runtime::sim::SimError,
    #[cfg(feature = "tls")]
    crate::tls::TlsError,
}

impl fmt::Debug for Error {
    /// Prints the messages of the error and its sources, because `main` prints errors this way.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Chain(self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_errors_keep_their_message_and_source() {
        let full = StorageError::io("writing the log")(io::Error::other("no space left"));
        let error = Error::from(BoxError::from(full));
        assert_eq!(error.to_string(), "writing the log failed");
        assert_eq!(format!("{error:?}"), "writing the log failed: no space left");
        assert_eq!(Error::from("there is no leader").to_string(), "there is no leader");
        let removed = Removed::new(7, false);
        assert_eq!(Error::from(removed).to_string(), removed.to_string());
    }
}
