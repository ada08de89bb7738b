//! Internal entries of the library in the log.

use std::time::Duration;

use bytes::Bytes;

use super::comparison_record::{Plan, Report};
use crate::common::codec::{Encoder, Field, Nanos, Rest, ZeroIsNone, encode, read, variants};
use crate::common::id::SessionId;
use crate::error::DecodeError;
use crate::state::sessions::SessionLimits;

/// The content of an internal log entry, except for [batches](crate::state::batch). Each upload has
/// a random number.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum InternalEntry {
    /// Advances the time of the state. Then calls `expire` on the state machine, if `may_expire` is
    /// set and the deadline of the state has passed.
    AdvanceStateTime {
        step: Duration,
        may_expire: bool,
    },
    /// Advances the time of the sessions, which expires them.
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
    /// Lets the members of the plan report the fingerprints of their states.
    CompareStates {
        plan: Plan,
    },
    /// A part of the new state.
    Part {
        upload: u64,
        data: Bytes,
    },
    RegisterSession {
        session: SessionId,
        limits: SessionLimits,
    },
    ReportState {
        report: Report,
    },
    /// Replaces the state by the parts of an upload.
    Replace {
        upload: u64,
    },
}

impl InternalEntry {
    pub(crate) fn encode(&self) -> Bytes {
        encode(self)
    }

    /// Returns the content of the entry that takes the place of a skipped command.
    ///
    /// A command ends an upload, so this entry does the same. The text after it has no effect.
    pub(crate) fn skipped() -> Bytes {
        let cancel = Self::Cancel { upload: None }.encode();
        [&cancel[..], b"skipped"].concat().into()
    }

    /// Returns the beginning of an uploaded state that has no sessions.
    #[cfg(any(feature = "backup", all(feature = "storage-file", feature = "typed")))]
    pub(crate) fn no_sessions() -> Vec<u8> {
        let sessions = super::sessions::table::SessionTable::default().encode();
        let length = (sessions.len() as u64).to_le_bytes();
        [&length[..], &sessions].concat()
    }

    /// Returns `None` for an invalid entry, which has no effect on any server. Trailing bytes are
    /// ignored.
    pub(crate) fn decode(mut bytes: Bytes) -> Option<Self> {
        read(&mut bytes).ok()
    }
}

variants! { InternalEntry, "internal entry" {
    [0, upload] => Self::Begin { upload },
    [1, upload, data as Rest] => Self::Part { upload, data },
    [2, upload] => Self::Replace { upload },
    [3, upload as ZeroIsNone] => Self::Cancel { upload },
    [4, session, limits] => Self::RegisterSession { session, limits },
    [5, step] => Self::AdvanceTime { step },
    // Stored logs may have the tags 6 and 7, which must stay without an effect.
    [8, upload] => Self::Check { upload },
    [10, step as Nanos, may_expire] => Self::AdvanceStateTime { step, may_expire },
    [11, plan] => Self::CompareStates { plan },
    [12, report] => Self::ReportState { report },
}}

/// The response to a part of a state that was not cancelled, and to the entry that has replaced the
/// state.
pub(crate) const EFFECTIVE: Bytes = Bytes::from_static(&[1]);

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;
    use crate::common::fixture;
    use crate::common::id::RaftId;
    use crate::driver::comparison_record::Fingerprint;
    use crate::membership::{Member, Membership};

    const SECOND: Duration = Duration::from_secs(1);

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
        let members = Membership::first([Member::voter(5.into(), "a")]);
        let fingerprint = Some(Fingerprint { version: 7, hash: 8 });
        let report = Report {
            server: RaftId(5),
            at: 6,
            fingerprint,
            is_copy: true,
            cost: Duration::from_nanos(9),
        };
        let entries = [
            InternalEntry::Begin { upload: 9 },
            InternalEntry::Part { upload: 9, data: "ab".into() },
            InternalEntry::Replace { upload: 9 },
            InternalEntry::Cancel { upload: Some(9) },
            InternalEntry::Cancel { upload: None },
            InternalEntry::RegisterSession { session: SessionId::from_bytes([7; 16]), limits },
            InternalEntry::AdvanceTime { step: Duration::from_millis(4) },
            InternalEntry::Check { upload: 9 },
            InternalEntry::AdvanceStateTime { step: Duration::from_nanos(4), may_expire: true },
            InternalEntry::CompareStates { plan: Plan::new(&members, UNIX_EPOCH + SECOND) },
            InternalEntry::ReportState { report },
        ];
        let fixtures = "
            00 0900000000000000;
            01 0900000000000000 6162;
            02 0900000000000000;
            03 0900000000000000;
            03 0000000000000000;
            04 07070707070707070707070707070707 0100000000000000 02000000 0300000000000000;
            05 0400000000000000;
            08 0900000000000000;
            0a 0400000000000000 01;
            0b 0100000000000000 ffffffffffffffff 01000000 01000000 0500000000000000 00000000;
            0c 0500000000000000 0600000000000000 01 07000000 0800000000000000 01
               0900000000000000;";
        fixture::check(fixtures, &entries, InternalEntry::encode, InternalEntry::decode);
    }
}
