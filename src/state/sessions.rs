//! Sessions, in which a repeated command is applied once.

use std::time::Duration;

use bytes::Bytes;

use crate::common::codec::{Encoder, Field, fields, read};
use crate::common::id::SessionId;
use crate::error::DecodeError;

/// Identifies a command. If it is proposed again with the same id, it is applied once.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "typed", derive(serde::Deserialize, serde::Serialize))]
#[expect(clippy::exhaustive_structs, reason = "a session and a number identify a command")]
pub struct CommandId {
    /// The session of the client.
    pub session: SessionId,
    /// The number of the command in the session. The first command has the number 1, and each
    /// further one the next number. The session expires about 65,000 commands after a number that
    /// is never applied.
    pub number: u64,
}

fields! { CommandId { session, number } }

/// Limits of the sessions of a cluster.
///
/// Every registration replicates the limits of its server, so all servers use the same ones.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "users set fields with the update syntax")]
pub struct SessionLimits {
    /// The time after which an unused session expires. Default: one hour. It may take up to 20 %
    /// longer.
    pub timeout: Duration,
    /// The maximum number of sessions. Default: 10,000. When it is reached, a new session replaces
    /// the one that was unused for the longest time.
    pub max_sessions: u32,
    /// The maximum total size of stored responses in bytes. Default: 16 MiB. Each response counts
    /// 128 bytes more than its size. The oldest ones are dropped first.
    pub max_response_bytes: u64,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(3600),
            max_sessions: 10_000,
            max_response_bytes: 16 << 20,
        }
    }
}

impl SessionLimits {
    /// Returns the interval at which the leader advances the log time.
    pub(crate) fn step(&self) -> Duration {
        self.timeout / 10
    }
}

fields! { SessionLimits { timeout, max_sessions, max_response_bytes } }

pub(crate) fn encode_command(id: CommandId, command: &[u8]) -> Bytes {
    let mut out = Encoder::default();
    out.open.reserve(COMMAND_HEAD_BYTES + command.len());
    out.put(&id).raw(command);
    out.into_bytes()
}

pub(crate) fn decode_command(mut bytes: Bytes) -> Result<(CommandId, Bytes), DecodeError> {
    let id = read(&mut bytes)?;
    Ok((id, bytes))
}

/// The result of a command of a session.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Outcome {
    /// The command was applied before, and its response is not stored any more.
    AlreadyApplied,
    /// The session does not exist, or does not remember the number. The command was not applied.
    Expired,
    /// The response of the state machine.
    Response(Bytes),
}

impl Outcome {
    /// Precedes the response of the state machine in an encoded outcome.
    pub(crate) const RESPONSE_HEAD: [u8; 1] = [RESPONSE];

    pub(crate) fn encode(&self) -> Bytes {
        match self {
            Self::Response(response) => [&Self::RESPONSE_HEAD[..], response].concat().into(),
            Self::AlreadyApplied => Bytes::from_static(&[ALREADY_APPLIED]),
            Self::Expired => Bytes::from_static(&[EXPIRED]),
        }
    }

    pub(crate) fn decode(response: &Bytes) -> Self {
        match response.first() {
            Some(&RESPONSE) => Self::Response(response.slice(1..)),
            Some(&ALREADY_APPLIED) => Self::AlreadyApplied,
            _ => Self::Expired,
        }
    }
}

/// The reason why a command with the number 0 is rejected.
pub(crate) const NUMBER_ZERO: &str = "the first command of a session has the number 1";
/// The length of the id before a command.
pub(crate) const COMMAND_HEAD_BYTES: usize = 24;
/// The first byte of a response. The response of the state machine follows.
const RESPONSE: u8 = 0;
const ALREADY_APPLIED: u8 = 1;
const EXPIRED: u8 = 2;
