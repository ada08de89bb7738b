//! The errors that a leader sends to other servers, with one row for each.
//!
//! An error travels as a [`Rejection::Operation`]. Its code is only unique for one kind of request,
//! and must never change. A server that does not know the code reports an unknown outcome.

mod detail;
#[cfg(test)]
mod tests;

use self::detail::Detail;
use super::operations::{ProposeError, TransferError};
use crate::common::id::NodeId;
use crate::error::NoLeader;
use crate::membership::{LostDiskStep, MembershipError};
use crate::transport::Rejection;

/// Derives the encoding and the properties of the errors of an operation. Each row has:
///
/// - the code;
/// - the [`ErrorClass`] and the [`Retry`];
/// - the variant, and for each of its fields the value of [`Detail`] that carries it.
///
/// All operations also have `NoLeader`, `Removed`, `Stopped` and `Unknown`, which need no row.
macro_rules! errors {
    ($error:ident {$(
        [$code:tt, $class:ident, $retry:ident]
        $variant:ident $({ $($field:tt: $value:ident),+ })?,
    )+}) => {
        impl $error {
            /// Returns the error that another server has reported.
            pub(crate) fn from_rejection(rejection: &Rejection) -> Self {
                let (code, detail) = match rejection {
                    Rejection::Operation { code, detail } => (code, Detail::decode(detail)),
                    Rejection::Expired { .. }
                    | Rejection::NotLeader
                    | Rejection::Overloaded { .. } => return NoLeader::default().into(),
                    Rejection::Removed(removed) => return (*removed).into(),
                    Rejection::NotApproved
                    | Rejection::StateReplaced
                    | Rejection::TooLarge { .. }
                    | Rejection::Unknown
                    | Rejection::WrongSecret => return Self::Unknown,
                };

                // `None` if the code is unknown, or a value that the variant needs is invalid.
                let decode = || match *code {
                    $($code => Some(Self::$variant $({ $($field: detail.$value?),+ })?),)+
                    _ => None,
                };
                decode().unwrap_or(Self::Unknown)
            }

            pub(crate) fn into_rejection(self) -> Rejection {
                let mut detail = Detail::default();
                let code = match self {
                    $(Self::$variant $({ $($field: $value),+ })? => {
                        $($(detail.$value = Some($value);)+)?
                        $code
                    })+
                    Self::NoLeader(_) => return Rejection::NotLeader,
                    Self::Removed(removed) => return Rejection::Removed(removed),
                    Self::Stopped(_) | Self::Unknown => return Rejection::Unknown,
                };
                Rejection::Operation { code, detail: detail.encode() }
            }

            #[cfg(feature = "http")]
            pub(crate) fn class(&self) -> ErrorClass {
                match self {
                    $(Self::$variant { .. } => ErrorClass::$class,)+
                    Self::NoLeader(_) | Self::Removed(_) | Self::Stopped(_) => {
                        ErrorClass::Unavailable
                    }
                    Self::Unknown => ErrorClass::Unknown,
                }
            }

            pub(crate) fn retry(&self) -> Retry {
                match self {
                    $(Self::$variant { .. } => Retry::$retry,)+
                    Self::NoLeader(_) => Retry::Automatic,
                    Self::Removed(_) | Self::Stopped(_) | Self::Unknown => Retry::ByCaller,
                }
            }
        }
    };
}

errors! { MembershipError {
    [ADDRESS_TAKEN, Conflict, AfterFix] AddressTaken { address: text, id: server },
    [2, Unavailable, Automatic] InProgress,
    [3, Conflict, ByCaller] LastVoter,
    [4, Invalid, AfterFix] BadMember,
    [5, NotFound, ByCaller] NotFound { id: server },
    [6, Conflict, ByCaller] AlreadyHasRole { id: server, role: current_role },
    [7, Conflict, ByCaller] Superseded { now: number },
    [8, Conflict, AfterFix] UsedId { id: server },
    [9, Invalid, AfterFix] TooLarge,
    [10, Unavailable, ByCaller] NotReady { id: server },
    [11, Conflict, AfterFix] NameTaken { name: text, id: server },
    [12, Conflict, AfterFix] UnsupportedVersion { 0: versions },
    [13, Conflict, ByCaller] WouldLoseQuorum { unreachable: server },
    [14, Unavailable, ByCaller] StateNotSaved { reason: text },
    [15, Unknown, ByCaller] Unconfirmed,
    [16, Conflict, ByCaller] WitnessNeedsPair,
    [17, Conflict, AfterFix] SingleServer,
    [18, Invalid, AfterFix] BadAddress { reason: text },
}}

errors! { TransferError {
    [1, Unavailable, ByCaller] InProgress,
    [2, NotFound, ByCaller] NotFound { id: server },
    [3, Conflict, ByCaller] NotVoter { id: server },
    [4, Unavailable, ByCaller] TimedOut,
    [5, Unavailable, ByCaller] Unreachable { id: server },
}}

/// What an error means for the client of a service. It determines the HTTP status.
#[cfg(feature = "http")]
#[derive(Clone, Copy, Debug)]
pub(crate) enum ErrorClass {
    /// The request does not fit the current members.
    Conflict,
    /// The request is wrong in every cluster.
    Invalid,
    NotFound,
    /// The request had no effect, and may succeed later.
    Unavailable,
    /// The request may have had an effect.
    Unknown,
}

/// Whether a request should be repeated after an error.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Retry {
    /// The error recurs until an operator fixes the settings or the release of a server.
    AfterFix,
    /// The library repeats the request until its deadline.
    Automatic,
    /// The caller receives the error, and decides.
    ByCaller,
}

/// The response to a server without data that wants to replace the member `old` at its address.
///
/// It is a [`MembershipError::AddressTaken`] with a step.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ReplacementPending {
    pub(crate) address: String,
    pub(crate) old: NodeId,
    pub(crate) step: LostDiskStep,
}

impl ReplacementPending {
    /// Returns `None` if the request to join was rejected for another reason.
    pub(crate) fn from_rejection(rejection: &Rejection) -> Option<Self> {
        let Rejection::Operation { code: ADDRESS_TAKEN, detail } = rejection else { return None };
        let detail = Detail::decode(detail);
        Some(Self { address: detail.text?, old: detail.server?, step: detail.step? })
    }

    pub(crate) fn into_rejection(self) -> Rejection {
        let detail = Detail {
            server: Some(self.old),
            step: Some(self.step),
            text: Some(self.address),
            ..Detail::default()
        };
        Rejection::Operation { code: ADDRESS_TAKEN, detail: detail.encode() }
    }
}

impl ProposeError {
    /// Returns the error of forwarded commands, or `None` if the rejection is not specific to
    /// commands.
    pub(crate) fn from_rejection(rejection: &Rejection) -> Option<Self> {
        match rejection {
            Rejection::Operation { code: LOG_FULL, detail } => {
                let reason = Detail::decode(detail).text.unwrap_or_default().into();
                Some(Self::LogFull { reason })
            }
            Rejection::Operation { code: STORAGE_FULL, .. } => Some(Self::StorageFull),
            Rejection::StateReplaced => Some(Self::StateReplaced),
            _ => None,
        }
    }
}

/// Encodes [`ProposeError::LogFull`].
pub(crate) fn log_full(reason: &str) -> Rejection {
    let detail = Detail { text: Some(reason.to_owned()), ..Detail::default() };
    Rejection::Operation { code: LOG_FULL, detail: detail.encode() }
}

/// Encodes [`ProposeError::StorageFull`].
pub(crate) fn storage_full() -> Rejection {
    Rejection::Operation { code: STORAGE_FULL, detail: Detail::default().encode() }
}

const ADDRESS_TAKEN: u8 = 1;
/// The codes for forwarded commands.
const LOG_FULL: u8 = 1;
const STORAGE_FULL: u8 = 2;
