//! Converts the results of operations to replies for other servers, and back.

use std::time::Duration;

use bytes::Bytes;

use crate::common::codec::{Encoder, Field, Rest, conversions, encode, fields, read};
use crate::common::id::NodeId;
use crate::common::version::UnsupportedVersion;
use crate::driver::messages::{ChangeResult, ProgressResult, ReadResult, TransferResult};
use crate::error::{DecodeError, NoLeader};
use crate::membership::{LostDiskStep, Membership, MembershipError, Role};
use crate::results::operations::{ProposeError, ReadError, TransferError};
use crate::results::status::Progress;
use crate::transport::{Rejection, Reply};

/// The result of an operation that another server can request.
pub(crate) trait IntoReply {
    fn into_reply(self) -> Result<Reply, Rejection>;
}

impl IntoReply for ChangeResult {
    fn into_reply(self) -> Result<Reply, Rejection> {
        let reply = self.map(|membership| Reply::Changed { membership: membership.encode() });
        reply.map_err(change_rejection)
    }
}

impl IntoReply for ReadResult {
    fn into_reply(self) -> Result<Reply, Rejection> {
        match self {
            Ok(index) => Ok(Reply::ReadAt { index }),
            Err(ReadError::Overloaded { limit }) => Err(Rejection::Overloaded { limit }),
            Err(_) => Err(Rejection::NotLeader),
        }
    }
}

impl IntoReply for TransferResult {
    fn into_reply(self) -> Result<Reply, Rejection> {
        self.map(|()| Reply::Transferred).map_err(transfer_rejection)
    }
}

/// Decodes the reply to a membership change. The outcome of an unexpected reply is unknown.
pub(crate) fn change_result(reply: Result<Reply, Rejection>) -> ChangeResult {
    match reply {
        Ok(Reply::Changed { membership }) => {
            Membership::decode(membership).map_err(|_| MembershipError::Unknown)
        }
        Ok(_) => Err(MembershipError::Unknown),
        Err(rejection) => Err(change_error(&rejection)),
    }
}

/// Encodes [`ProposeError::LogFull`]. Servers of older releases propose the command again until its
/// deadline.
pub(crate) fn log_full(reason: &str) -> Rejection {
    let detail = Detail { text: Some(reason.to_owned()), ..Detail::default() };
    Rejection::Operation { code: 1, detail: detail.encode() }
}

/// Encodes [`MembershipError::AddressTaken`] for a server that waits for the place of the voter
/// `old`. Earlier releases ignore the step.
pub(crate) fn place_taken(address: String, old: NodeId, step: LostDiskStep) -> Rejection {
    let (kind, seconds) = match step {
        LostDiskStep::Waiting { remaining } => (1, remaining.as_secs().min(u64::MAX >> 8)),
        step => (u64::from(encode(&step)[0]), 0),
    };
    let number = Some(seconds << 8 | kind);
    let detail = Detail { server: Some(old), number, text: Some(address), ..Detail::default() };
    Rejection::Operation { code: 1, detail: detail.encode() }
}

/// Returns the step in the rejection of a request to join, if there is one.
pub(crate) fn lost_disk_step(rejection: &Rejection) -> Option<LostDiskStep> {
    let Rejection::Operation { code: 1, detail } = rejection else { return None };
    let number = Detail::decode(detail.clone()).number?;
    match number.to_le_bytes()[0] {
        1 => Some(LostDiskStep::Waiting { remaining: Duration::from_secs(number >> 8) }),
        kind => read(&mut Bytes::from(vec![kind])).ok(),
    }
}

/// Decodes the error of a command that only some rejections have.
pub(crate) fn propose_error(rejection: &Rejection) -> Option<ProposeError> {
    match rejection {
        Rejection::Operation { code: 1, detail } => {
            let reason = Detail::decode(detail.clone()).text.unwrap_or_default().into();
            Some(ProposeError::LogFull { reason })
        }
        Rejection::StateReplaced => Some(ProposeError::StateReplaced),
        _ => None,
    }
}

/// Decodes the reply to a leadership transfer. The outcome of an unexpected reply is unknown.
pub(crate) fn transfer_result(reply: Result<Reply, Rejection>) -> TransferResult {
    match reply {
        Ok(Reply::Transferred) => Ok(()),
        Ok(_) => Err(TransferError::Unknown),
        Err(rejection) => Err(transfer_error(&rejection)),
    }
}

pub(crate) fn encode_progress(progress: &[Progress]) -> Bytes {
    let mut out = Encoder::default();
    progress.iter().for_each(|peer| peer.write(&mut out));
    out.into_bytes()
}

pub(crate) fn progress_result(reply: Result<Reply, Rejection>) -> ProgressResult {
    let Ok(Reply::Progress { progress: mut bytes }) = reply else {
        return Err(NoLeader::default());
    };
    Field::<Rest>::read(&mut bytes).map_err(|_| NoLeader::default())
}

fields! { Progress {
    id, recently_active as IsOne, snapshot as IsOne, health, silent_for, unchanged_for, matched,
    matched_term, sent_bytes, snapshot_bytes,
}}
fields! { UnsupportedVersion { active, supported } }

/// The layout of a flag that only the byte 1 sets.
struct IsOne;

conversions! { bool as IsOne => u8 { |flag| u8::from(*flag), |byte| Ok(byte == 1) } }

/// Creates the functions that convert the errors of an operation to rejections, and back.
///
/// Each line has the code of an error, and the value in [`Detail`] for each of its fields. Other
/// releases use the same codes, so they must not change.
macro_rules! error_codes {
    ($to_rejection:ident, $from_rejection:ident, $error:ident {
        $($code:literal => $variant:ident $({ $($field:tt: $value:ident),+ })?,)+
    }) => {
        fn $to_rejection(error: $error) -> Rejection {
            let mut detail = Detail::default();
            let code = match error {
                $($error::$variant $({ $($field: $value),+ })? => {
                    $($(detail.$value = Some($value);)+)?
                    $code
                })+
                $error::NoLeader(_) => return Rejection::NotLeader,
                $error::Removed(removed) => return Rejection::Removed(removed),
                $error::Stopped(_) | $error::Unknown => return Rejection::Unknown,
            };
            Rejection::Operation { code, detail: detail.encode() }
        }

        /// Returns the error that another server has reported.
        pub(crate) fn $from_rejection(rejection: &Rejection) -> $error {
            let (code, detail) = match rejection {
                Rejection::Operation { code, detail } => (*code, Detail::decode(detail.clone())),
                Rejection::NotLeader | Rejection::Overloaded { .. } | Rejection::Expired { .. } => {
                    return NoLeader::default().into();
                }
                Rejection::Removed(removed) => return (*removed).into(),
                Rejection::NotApproved
                | Rejection::StateReplaced
                | Rejection::TooLarge { .. }
                | Rejection::Unknown
                | Rejection::WrongSecret => return $error::Unknown,
            };
            let error = || match code {
                $($code => Some($error::$variant $({ $($field: detail.$value?),+ })?),)+
                _ => None,
            };
            error().unwrap_or($error::Unknown)
        }
    };
}

error_codes! {
    change_rejection, change_error, MembershipError {
        1 => AddressTaken { address: text, id: server },
        2 => InProgress,
        3 => LastVoter,
        4 => BadMember,
        5 => NotFound { id: server },
        6 => AlreadyHasRole { id: server, role: current_role },
        7 => Superseded { now: number },
        8 => UsedId { id: server },
        9 => TooLarge,
        10 => NotReady { id: server },
        11 => NameTaken { name: text, id: server },
        12 => UnsupportedVersion { 0: versions },
        13 => WouldLoseQuorum { unreachable: server },
        14 => StateNotSaved { reason: text },
        15 => Unconfirmed,
        16 => WitnessNeedsPair,
    }
}

error_codes! {
    transfer_rejection, transfer_error, TransferError {
        1 => InProgress,
        2 => NotFound { id: server },
        3 => NotVoter { id: server },
        4 => TimedOut,
    }
}

/// The values in the message of an error.
#[derive(Debug, Default)]
struct Detail {
    server: Option<NodeId>,
    number: Option<u64>,
    /// Encoded as the number.
    current_role: Option<Role>,
    versions: Option<UnsupportedVersion>,
    text: Option<String>,
}

impl Detail {
    fn encode(self) -> Bytes {
        let role = self.current_role.map(|role| role as u64);
        let versions = self.versions.map(|error| (error.active, error.supported));
        let mut out = Encoder::default();
        out.put(&self.server).put(&self.number.or(role).unwrap_or_default());
        out.put(&versions.unwrap_or_default()).raw(self.text.unwrap_or_default().as_bytes());
        out.into_bytes()
    }

    /// Decodes the values. If some are missing, all are zero, because the code alone identifies the
    /// error.
    fn decode(mut bytes: Bytes) -> Self {
        if bytes.len() < MIN_DETAIL_BYTES {
            bytes = Bytes::from_static(&[0; MIN_DETAIL_BYTES]);
        }
        let (id, (number, versions)) = read(&mut bytes).expect("the length was checked");
        Self {
            server: NodeId::from_bytes(id).ok(),
            number: Some(number),
            current_role: Some(if number == 0 { Role::Learner } else { Role::Voter }),
            versions: Some(versions),
            text: Some(String::from_utf8_lossy(&bytes).into_owned()),
        }
    }
}

/// The length of all values without the text.
const MIN_DETAIL_BYTES: usize = 40;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::fixture;
    use crate::common::version::Version;
    use crate::error::Removed;
    use crate::membership::ServerHealth;

    /// Returns the code of an error in messages, or 0 if all operations have this error.
    fn code(rejection: &Rejection) -> u8 {
        if let Rejection::Operation { code, .. } = rejection { *code } else { 0 }
    }

    #[test]
    fn errors_survive_encoding() {
        let id = NodeId::from(7);
        let versions = UnsupportedVersion {
            active: Version { kontiki: 2, application: 3 },
            supported: Version { kontiki: 1, application: 4 },
        };
        let errors = [
            (0, MembershipError::NoLeader(NoLeader::default())),
            (0, MembershipError::Removed(Removed::new(9, true))),
            (0, MembershipError::Unknown),
            (1, MembershipError::AddressTaken { address: "a".into(), id }),
            (2, MembershipError::InProgress),
            (3, MembershipError::LastVoter),
            (4, MembershipError::BadMember),
            (5, MembershipError::NotFound { id }),
            (6, MembershipError::AlreadyHasRole { id, role: Role::Learner }),
            (6, MembershipError::AlreadyHasRole { id, role: Role::Voter }),
            (7, MembershipError::Superseded { now: 9 }),
            (8, MembershipError::UsedId { id }),
            (9, MembershipError::TooLarge),
            (10, MembershipError::NotReady { id }),
            (11, MembershipError::NameTaken { name: "n1".into(), id }),
            (12, versions.into()),
            (13, MembershipError::WouldLoseQuorum { unreachable: id }),
            (14, MembershipError::StateNotSaved { reason: "x: invalid type".into() }),
            (15, MembershipError::Unconfirmed),
            (16, MembershipError::WitnessNeedsPair),
        ];
        for (number, error) in errors {
            let rejection = change_rejection(error.clone());
            assert_eq!((code(&rejection), change_error(&rejection)), (number, error));
        }
        let errors = [
            (0, TransferError::NoLeader(NoLeader::default())),
            (0, TransferError::Removed(Removed::new(9, true))),
            (0, TransferError::Unknown),
            (1, TransferError::InProgress),
            (2, TransferError::NotFound { id }),
            (3, TransferError::NotVoter { id }),
            (4, TransferError::TimedOut),
        ];
        for (number, error) in errors {
            let rejection = transfer_rejection(error.clone());
            assert_eq!((code(&rejection), transfer_error(&rejection)), (number, error));
        }
        let error = ProposeError::LogFull { reason: "x: invalid type".into() };
        assert_eq!(propose_error(&log_full("x: invalid type")), Some(error));
    }

    /// Other releases read these bytes.
    #[test]
    fn values_of_an_error_have_a_fixed_place() {
        let id = NodeId::from(7);
        let text = change_rejection(MembershipError::NameTaken { name: "n1".into(), id });
        let detail = [&id.to_bytes()[..], &[0; 24], b"n1"].concat().into();
        assert_eq!(text, Rejection::Operation { code: 11, detail });
        let role = change_rejection(MembershipError::AlreadyHasRole { id, role: Role::Voter });
        let detail = [&id.to_bytes()[..], &[1], &[0; 23]].concat().into();
        assert_eq!(role, Rejection::Operation { code: 6, detail });
        // Missing values do not matter if the error has none.
        let short = Rejection::Operation { code: 2, detail: Bytes::new() };
        assert_eq!(change_error(&short), MembershipError::InProgress);
        let short = Rejection::Operation { code: 5, detail: Bytes::new() };
        assert_eq!(change_error(&short), MembershipError::Unknown);
    }

    #[test]
    fn encoding_of_versions_does_not_change() {
        let versions = UnsupportedVersion {
            active: Version { kontiki: 2, application: 3 },
            supported: Version { kontiki: 1, application: 4 },
        };
        let encode = |error: &MembershipError| match change_rejection(error.clone()) {
            Rejection::Operation { detail, .. } => detail,
            other => panic!("{other:?}"),
        };
        let decode = |detail| Some(change_error(&Rejection::Operation { code: 12, detail }));
        let fixtures = "
            00000000000000000000000000000000 0000000000000000 02000000 03000000 01000000 04000000;";
        fixture::check(fixtures, &[versions.into()], encode, decode);
    }

    #[test]
    fn encoding_of_progress_does_not_change() {
        let peer = |recently_active: bool, health| Progress {
            id: 7.into(),
            recently_active,
            snapshot: !recently_active,
            health,
            silent_for: Duration::from_millis(1),
            unchanged_for: Duration::from_millis(2),
            matched: 3,
            matched_term: 4,
            sent_bytes: 5,
            snapshot_bytes: 6,
        };
        let peers = vec![peer(true, ServerHealth::Silent), peer(false, ServerHealth::Behind)];
        let decode = |progress| progress_result(Ok(Reply::Progress { progress })).ok();
        let fixtures = "
            00000000000000070000000000000000 01 00 02 0100000000000000 0200000000000000
            0300000000000000 0400000000000000 0500000000000000 0600000000000000
            00000000000000070000000000000000 00 01 00 0100000000000000 0200000000000000
            0300000000000000 0400000000000000 0500000000000000 0600000000000000;";
        fixture::check(fixtures, &[peers], |peers| encode_progress(peers), decode);
    }
}
