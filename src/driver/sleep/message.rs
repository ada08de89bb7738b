//! The probes with which the members of a group agree to sleep.

use bytes::Bytes;

use crate::common::codec::{Encoder, Field, Rest, conversions, encode, read, variants};
use crate::common::id::{LogId, NodeId};
use crate::error::DecodeError;

/// The content of a probe between members that run in a [`Host`](crate::Host).
#[derive(Debug, PartialEq)]
pub(crate) enum SleepMessage {
    /// The leader asks whether the receiver can sleep.
    Request {
        /// The number of the attempt.
        number: u64,
        /// The last entry of the leader, whose term is the current one.
        last: LogId,
        /// The members that need not agree, because their servers have failed.
        failed: Vec<NodeId>,
    },
    Response {
        number: u64,
        /// Whether the sender sleeps now.
        agrees: bool,
    },
}

impl SleepMessage {
    /// Returns whether a probe has this format.
    pub(crate) fn is_in(content: &Bytes) -> bool {
        matches!(content.first(), Some(&(REQUEST | RESPONSE)))
    }

    pub(crate) fn encode(&self) -> Bytes {
        encode(self)
    }

    /// Decodes a probe. Returns `None` if it has another format.
    pub(crate) fn decode(mut content: Bytes) -> Option<Self> {
        read(&mut content).ok()
    }
}

variants! { SleepMessage, "probe" {
    [REQUEST, number, last, failed as Rest] => Self::Request { number, last, failed },
    [RESPONSE, number, agrees as NotZero] => Self::Response { number, agrees },
}}

/// The layout of a flag that is set by every byte except 0.
struct NotZero;

conversions! { bool as NotZero => u8 { |flag| u8::from(*flag), |byte| Ok(byte != 0) } }

/// The first byte. `peers/probes.rs` has the smaller numbers.
const REQUEST: u8 = 5;
const RESPONSE: u8 = 6;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::fixture;

    #[test]
    fn incomplete_messages_are_ignored() {
        let last = LogId { term: 3, index: 9 };
        let failed = vec![NodeId::from(1), NodeId::from(2)];
        let request = SleepMessage::Request { number: 7, last, failed };
        let response = SleepMessage::Response { number: 7, agrees: true };
        for message in [request, response] {
            let encoded = message.encode();
            assert!(SleepMessage::is_in(&encoded));
            let without_last_byte = encoded.slice(..encoded.len() - 1);
            assert_eq!(SleepMessage::decode(without_last_byte), None);
            assert_eq!(SleepMessage::decode(encoded), Some(message));
        }
        for other in [&b""[..], &[4; 17]] {
            let other = Bytes::from_static(other);
            assert!(!SleepMessage::is_in(&other) && SleepMessage::decode(other).is_none());
        }
    }

    #[test]
    fn encoding_does_not_change() {
        let last = LogId { term: 3, index: 9 };
        let messages = [
            SleepMessage::Request { number: 7, last, failed: vec![1.into(), 2.into()] },
            SleepMessage::Response { number: 7, agrees: true },
        ];
        let fixtures = "
            05 0700000000000000 0300000000000000 0900000000000000
               00000000000000010000000000000000 00000000000000020000000000000000;
            06 0700000000000000 01;";
        fixture::check(fixtures, &messages, SleepMessage::encode, SleepMessage::decode);
    }
}
