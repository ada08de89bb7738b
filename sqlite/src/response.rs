//! The response of the state machine, which says whether the command was rejected.

use kontiki::Bytes;

use crate::{Constraint, Error};

/// The error that the proposer receives if its command is rejected.
#[derive(Debug)]
pub(crate) struct Rejection {
    pub(crate) reason: String,
    /// SQLite's extended result code, a negative code from `writer/failure.rs`, or 0 without a
    /// code.
    pub(crate) code: i32,
}

impl Rejection {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), code: 0 }
    }

    /// Encodes the response. Only the typed API gets [`Error::Constraint`]: applications of the
    /// byte API expect [`Error::Rejected`] for a violated constraint, too.
    pub(crate) fn encode(&self, is_typed: bool) -> Bytes {
        let reason = self.reason.as_bytes();
        if is_typed && Constraint::from_code(self.code).is_some() {
            [&[CONSTRAINT], &self.code.to_le_bytes()[..], reason].concat().into()
        } else {
            [&[REJECTED], reason].concat().into()
        }
    }
}

pub(crate) fn applied(response: &[u8]) -> Bytes {
    match response {
        [] => Bytes::from_static(&[APPLIED]),
        _ => [&[APPLIED], response].concat().into(),
    }
}

/// Returns the result of `apply`, given the [response](kontiki::Applied::response) of the node.
///
/// # Errors
///
/// Returns [`Error::Rejected`] if the command has failed. It has changed nothing on any server.
pub fn response(response: Bytes) -> Result<Bytes, Error> {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    match &response[..] {
        [APPLIED, ..] => Ok(response.slice(1..)),
        [REJECTED, reason @ ..] => Err(Error::Rejected(text(reason))),
        &[CONSTRAINT, a, b, c, d, ref message @ ..] => {
            let kind = Constraint::from_code(i32::from_le_bytes([a, b, c, d]));
            Err(Error::Constraint {
                kind: kind.unwrap_or(Constraint::Other),
                message: text(message),
            })
        }
        _ => Err(Error::rejected("the response comes from another state machine")),
    }
}

/// The first byte of a response.
const APPLIED: u8 = 0;
const REJECTED: u8 = 1;
const CONSTRAINT: u8 = 2;
