//! The content of a message.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

/// A message between the two ends of a connection.
///
/// It consists of the kind (one byte), the side of the sender (one byte: 1 if it has opened the
/// connection), the id of the connection (16), the number (`u64`), the address of the sender
/// (length `u16`, text), and the data. Integers are little-endian.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Packet {
    pub(crate) kind: Kind,
    pub(crate) key: Key,
    /// The number of the message among those with data. For a credit, the number of bytes that the
    /// sender has read so far.
    pub(crate) number: u64,
    /// The address of the sender.
    pub(crate) from: String,
    pub(crate) data: Bytes,
}

/// Identifies one end of a connection.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Key {
    pub(crate) connection: u128,
    /// `true` for the end that has opened the connection.
    pub(crate) is_dialer: bool,
}

impl Key {
    pub(crate) fn other_end(self) -> Self {
        Self { is_dialer: !self.is_dialer, ..self }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Kind {
    /// The sender will send no more data. `number` follows that of the last data.
    Close = 0,
    /// The sender has read some bytes, so the receiver may send more.
    Credit = 1,
    Data = 2,
    Open = 3,
    /// The connection does not exist.
    Reset = 4,
}

impl Packet {
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(HEAD_LEN + self.from.len() + self.data.len());
        bytes.put_u8(self.kind as u8);
        bytes.put_u8(self.key.is_dialer.into());
        bytes.put_u128_le(self.key.connection);
        bytes.put_u64_le(self.number);

        let len = u16::try_from(self.from.len()).expect("addresses have at most 1,024 bytes");
        bytes.put_u16_le(len);
        bytes.put_slice(self.from.as_bytes());
        bytes.put_slice(&self.data);
        bytes.freeze()
    }

    /// Returns `None` if the message is invalid.
    pub(crate) fn decode(mut bytes: Bytes) -> Option<Self> {
        let kinds = [Kind::Close, Kind::Credit, Kind::Data, Kind::Open, Kind::Reset];
        let kind = *kinds.get(usize::from(bytes.try_get_u8().ok()?))?;
        let is_dialer = match bytes.try_get_u8().ok()? {
            0 => false,
            1 => true,
            _ => return None,
        };
        let connection = bytes.try_get_u128_le().ok()?;
        let number = bytes.try_get_u64_le().ok()?;

        let len = usize::from(bytes.try_get_u16_le().ok()?);
        if len > bytes.len() {
            return None;
        }
        let from = String::from_utf8(bytes.split_to(len).into()).ok()?;

        Some(Self { kind, key: Key { connection, is_dialer }, number, from, data: bytes })
    }
}

/// The length of everything except the address and the data.
pub(crate) const HEAD_LEN: usize = 1 + 1 + 16 + 8 + 2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_survive_encoding() {
        let key = Key { connection: 7, is_dialer: true };
        let data = Bytes::from_static(b"data");
        let packet = Packet { kind: Kind::Data, key, number: 9, from: "topic-1".into(), data };
        assert_eq!(Packet::decode(packet.encode()), Some(packet.clone()));
        for len in 0..HEAD_LEN + packet.from.len() {
            assert_eq!(Packet::decode(packet.encode().slice(..len)), None, "{len} bytes");
        }
        let mut unknown = packet.encode().to_vec();
        unknown[0] = 5;
        assert_eq!(Packet::decode(unknown.into()), None);
    }
}
