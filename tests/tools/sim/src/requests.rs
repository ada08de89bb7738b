//! Classifies requests and responses by their bytes. `docs/formats.md` describes the format.

use kontiki::transport::Message;

/// A request or a response, with the number of the request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Request {
    /// A response: the leader has appended the commands, has rejected them for another reason, or
    /// does not lead any more.
    NotOverloaded,
    /// Any other request or response.
    Other,
    /// A response: the leader is overloaded.
    Overloaded(u64),
    /// A request with commands for the leader.
    Proposal(u64),
}

impl Request {
    /// Classifies a message. Returns `None` for messages of the consensus engine.
    pub(crate) fn of(message: &Message) -> Option<Self> {
        if message.summary().is_some() {
            return None;
        }

        // The first part contains the header and the fields after it.
        let parts = message.encode().parts;
        let bytes = parts.first()?;
        let kind = kind_at(bytes)?;
        let number = bytes.get(kind + NUMBER..kind + NUMBER + 8).and_then(|n| n.try_into().ok());
        let number = number.map_or(0, u64::from_le_bytes);

        Some(match (bytes.get(kind)?, bytes.get(kind + RESULT), bytes.get(kind + OPERATION)) {
            (&REQUEST, _, Some(&PROPOSE)) => Self::Proposal(number),
            (&RESPONSE, Some(result), _) if NOT_OVERLOADED.contains(result) => Self::NotOverloaded,
            (&RESPONSE, Some(&OVERLOADED), _) => Self::Overloaded(number),
            _ => Self::Other,
        })
    }
}

/// Returns the offset of the byte that contains the kind of a message.
pub(crate) fn kind_at(bytes: &[u8]) -> Option<usize> {
    let address = bytes.get(ADDRESS..ADDRESS + 4)?;
    Some(ADDRESS + 4 + u32::from_le_bytes(address.try_into().ok()?) as usize)
}

/// The offset of the length of the sender's address.
const ADDRESS: usize = 57;
/// The kind of a request.
pub(crate) const REQUEST: u8 = 1;
const RESPONSE: u8 = 2;
/// The operation of a [`Request::Proposal`].
const PROPOSE: u8 = 0;
/// The result of a [`Request::Overloaded`].
const OVERLOADED: u8 = 129;
/// The results of a [`Request::NotOverloaded`].
const NOT_OVERLOADED: [u8; 5] = [0, 7, 128, 130, 136];
/// The offset of the request's number, after the id and the start number of its server.
const NUMBER: usize = 1 + 24;
/// The offset of the result, which follows the kind and the id of the request.
const RESULT: usize = 1 + 32;
/// The offset of the operation, after the hops, the term and the timeout.
const OPERATION: usize = RESULT + 1 + 8 + 4;
