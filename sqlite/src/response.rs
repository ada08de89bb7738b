//! The response of the state machine, which says whether the command was rejected.

use kontiki::Bytes;

use crate::{Constraint, Error};

/// The error that the proposer receives if its command is rejected.
#[derive(Clone, Debug)]
pub(crate) struct Rejection {
    pub(crate) reason: String,
    /// SQLite's extended result code, a negative code of this crate, or 0 without a code.
    pub(crate) code: i32,
}

impl Rejection {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), code: 0 }
    }

    /// Creates the rejection of a command that `needs` a later migration than the last one.
    pub(crate) fn for_old_schema(needs: u32, schema_version: u32) -> Self {
        let reason = format!(
            "it needs migration {needs}, but the schema has version {schema_version}, as after the \
             restore of an older backup; propose it as a new command when the migration has run"
        );
        Self { reason, code: OLD_SCHEMA_CODE }
    }

    /// Creates the rejection of a command that changes more than `max_rows` during a cleanup.
    pub(crate) fn for_too_many_rows(max_rows: u32) -> Self {
        Self { reason: max_rows.to_string(), code: TOO_MANY_ROWS_CODE }
    }

    /// Encodes the response. Only the typed API gets [`Error::Constraint`]: applications of the
    /// byte API expect [`Error::Rejected`] for a violated constraint, too.
    pub(crate) fn encode(&self, is_typed: bool) -> Bytes {
        let reason = self.reason.as_bytes();
        if self.code == OLD_SCHEMA_CODE {
            [&[OLD_SCHEMA], reason].concat().into()
        } else if self.code == TOO_MANY_ROWS_CODE {
            [&[TOO_MANY_ROWS], reason].concat().into()
        } else if is_typed && Constraint::from_code(self.code).is_some() {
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
        [OLD_SCHEMA | REJECTED, reason @ ..] => Err(Error::Rejected(text(reason))),
        [TOO_MANY_ROWS, digits @ ..] if let Ok(max_rows) = text(digits).parse() => {
            Err(Error::TooManyRows { max_rows })
        }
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

/// Returns whether a command was rejected because it needs a migration that had not run.
pub(crate) fn is_old_schema(response: &[u8]) -> bool {
    response.first() == Some(&OLD_SCHEMA)
}

/// The first byte of a response.
const APPLIED: u8 = 0;
const REJECTED: u8 = 1;
const CONSTRAINT: u8 = 2;
const OLD_SCHEMA: u8 = 3;
const TOO_MANY_ROWS: u8 = 4;

/// These follow the codes in `writer/failure.rs`.
const OLD_SCHEMA_CODE: i32 = -4;
const TOO_MANY_ROWS_CODE: i32 = -5;
