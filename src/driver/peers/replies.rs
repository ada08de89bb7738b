//! Converts the results of operations to replies for other servers, and back.

use bytes::Bytes;

use crate::common::codec::{Encoder, Field, Rest, conversions, fields};
use crate::driver::responder::{ChangeResult, ProgressResult, ReadResult, TransferResult};
use crate::error::{DecodeError, NoLeader};
use crate::membership::{Membership, MembershipError};
use crate::results::operations::{ReadError, TransferError};
use crate::results::status::Progress;
use crate::transport::{Rejection, Reply};

/// The result of an operation that another server can request.
pub(crate) trait IntoReply {
    fn into_reply(self) -> Result<Reply, Rejection>;
}

impl IntoReply for ChangeResult {
    fn into_reply(self) -> Result<Reply, Rejection> {
        let reply = self.map(|membership| Reply::Changed { membership: membership.encode() });
        reply.map_err(MembershipError::into_rejection)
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
        self.map(|()| Reply::Transferred).map_err(TransferError::into_rejection)
    }
}

/// Decodes the reply to a membership change. The outcome of an unexpected reply is unknown.
pub(crate) fn change_result(reply: Result<Reply, Rejection>) -> ChangeResult {
    match reply {
        Ok(Reply::Changed { membership }) => {
            Membership::decode(membership).map_err(|_| MembershipError::Unknown)
        }
        Ok(_) => Err(MembershipError::Unknown),
        Err(rejection) => Err(MembershipError::from_rejection(&rejection)),
    }
}

/// Decodes the reply to a leadership transfer. The outcome of an unexpected reply is unknown.
pub(crate) fn transfer_result(reply: Result<Reply, Rejection>) -> TransferResult {
    match reply {
        Ok(Reply::Transferred) => Ok(()),
        Ok(_) => Err(TransferError::Unknown),
        Err(rejection) => Err(TransferError::from_rejection(&rejection)),
    }
}

pub(crate) fn encode_progress(progress: &[Progress]) -> Bytes {
    let mut out = Encoder::default();
    for peer in progress {
        peer.write(&mut out);
    }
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

/// The layout of a flag that only the byte 1 sets.
struct IsOne;

conversions! { bool as IsOne => u8 { |flag| u8::from(*flag), |byte| Ok(byte == 1) } }

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::common::fixture;
    use crate::membership::ServerHealth;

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
