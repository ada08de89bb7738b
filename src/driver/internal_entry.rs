//! Internal entries of the library in the log.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::messages::StateDigest;
use crate::common::id::SessionId;
use crate::state::sessions::{SessionLimits, read_session};

/// The content of an internal log entry, except for [batches](crate::state::batch). Each upload has
/// a random number.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum InternalEntry {
    /// Advances the log time, which expires sessions.
    AdvanceTime {
        step: Duration,
    },
    /// Starts an upload, and ends any other one.
    Begin {
        upload: u64,
    },
    /// Ends an upload that has failed. With `None`, ends any upload.
    Cancel {
        upload: Option<u64>,
    },
    /// Lets the state machines of all servers check the complete state of an upload. They may keep
    /// it for `Replace`.
    Check {
        upload: u64,
    },
    /// Lets all servers compute a digest of their state.
    CompareStates,
    /// A part of the new state.
    Part {
        upload: u64,
        data: Bytes,
    },
    RegisterSession {
        session: SessionId,
        limits: SessionLimits,
    },
    /// The digest of the state of a server after the entry `at`.
    ReportState {
        server: u64,
        at: u64,
        digest: StateDigest,
    },
    /// Replaces the state by the parts of an upload.
    Replace {
        upload: u64,
    },
}

impl InternalEntry {
    pub(crate) fn encode(&self) -> Bytes {
        match self {
            Self::Begin { upload } => encoded(0, &[*upload], &[]),
            Self::Part { upload, data } => encoded(1, &[*upload], data),
            Self::Replace { upload } => encoded(2, &[*upload], &[]),
            Self::Cancel { upload } => encoded(3, &[upload.unwrap_or_default()], &[]),
            Self::RegisterSession { session, limits } => {
                let mut content = BytesMut::from(&session.to_bytes()[..]);
                limits.write(&mut content);
                encoded(4, &[], &content)
            }
            Self::AdvanceTime { step } => {
                encoded(5, &[u64::try_from(step.as_millis()).unwrap_or(u64::MAX)], &[])
            }
            Self::CompareStates => encoded(6, &[], &[]),
            Self::ReportState { server, at, digest } => encoded(7, &[*server, *at], digest),
            Self::Check { upload } => encoded(8, &[*upload], &[]),
        }
    }

    /// Returns the content of the entry that takes the place of a skipped command.
    ///
    /// A command ends an upload, so this entry does the same. The text after it has no effect.
    pub(crate) fn skipped() -> Bytes {
        [&Self::Cancel { upload: None }.encode()[..], b"skipped"].concat().into()
    }

    /// Returns `None` for an invalid entry, which has no effect on any server.
    pub(crate) fn decode(mut bytes: Bytes) -> Option<Self> {
        match bytes.try_get_u8().ok()? {
            0 => Some(Self::Begin { upload: bytes.try_get_u64_le().ok()? }),
            1 => Some(Self::Part { upload: bytes.try_get_u64_le().ok()?, data: bytes }),
            2 => Some(Self::Replace { upload: bytes.try_get_u64_le().ok()? }),
            3 => {
                let upload = bytes.try_get_u64_le().ok()?;
                Some(Self::Cancel { upload: (upload > 0).then_some(upload) })
            }
            4 => {
                let session = read_session(&mut bytes).ok()?;
                let limits = SessionLimits::read(&mut bytes).ok()?;
                Some(Self::RegisterSession { session, limits })
            }
            5 => Some(Self::AdvanceTime {
                step: Duration::from_millis(bytes.try_get_u64_le().ok()?),
            }),
            6 => Some(Self::CompareStates),
            7 => {
                let (server, at) = (bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?);
                Some(Self::ReportState { server, at, digest: bytes[..].try_into().ok()? })
            }
            8 => Some(Self::Check { upload: bytes.try_get_u64_le().ok()? }),
            _ => None,
        }
    }
}

/// Encodes the kind of an entry, its numbers, and the rest of its content.
fn encoded(kind: u8, numbers: &[u64], rest: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(kind);
    numbers.iter().for_each(|number| out.put_u64_le(*number));
    out.put_slice(rest);
    out.freeze()
}

/// The response to a part of a state that was not cancelled, and to the entry that has replaced the
/// state.
pub(crate) const EFFECTIVE: Bytes = Bytes::from_static(&[1]);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::fixture;

    #[test]
    fn skipped_command_ends_an_upload() {
        let decoded = InternalEntry::decode(InternalEntry::skipped());
        assert_eq!(decoded, Some(InternalEntry::Cancel { upload: None }));
    }

    #[test]
    fn encoding_does_not_change() {
        let limits = SessionLimits {
            timeout: Duration::from_millis(1),
            max_sessions: 2,
            max_response_bytes: 3,
        };
        let entries = [
            InternalEntry::Begin { upload: 9 },
            InternalEntry::Part { upload: 9, data: "ab".into() },
            InternalEntry::Replace { upload: 9 },
            InternalEntry::Cancel { upload: Some(9) },
            InternalEntry::Cancel { upload: None },
            InternalEntry::RegisterSession { session: SessionId::from_bytes([7; 16]), limits },
            InternalEntry::AdvanceTime { step: Duration::from_millis(4) },
            InternalEntry::CompareStates,
            InternalEntry::ReportState { server: 5, at: 6, digest: [8; 32] },
            InternalEntry::Check { upload: 9 },
        ];
        let fixtures = "
            00 0900000000000000;
            01 0900000000000000 6162;
            02 0900000000000000;
            03 0900000000000000;
            03 0000000000000000;
            04 07070707070707070707070707070707 0100000000000000 02000000 0300000000000000;
            05 0400000000000000;
            06;
            07 0500000000000000 0600000000000000
               0808080808080808080808080808080808080808080808080808080808080808;
            08 0900000000000000;";
        fixture::check(fixtures, &entries, InternalEntry::encode, InternalEntry::decode);
    }
}
