//! The service on the wire. `docs/formats.md` in kontiki's repository has its definition.

use bytes::{Buf, BufMut, Bytes};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

pub(crate) const SERVICE: &str = "kontiki.v1.Transport";
pub(crate) const METHOD: &str = "/kontiki.v1.Transport/Connect";
/// The limit for received messages, also from unknown clients. Servers send at most 64 KiB of data.
pub(crate) const MAX_MESSAGE_BYTES: usize = 128 << 10;

/// Encodes `google.protobuf.BytesValue`, a message whose only field has the number 1.
#[derive(Clone, Copy)]
pub(crate) struct BytesValue;

impl Codec for BytesValue {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for BytesValue {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, data: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        encode(&data, to);
        Ok(())
    }
}

impl Decoder for BytesValue {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let invalid = || Status::invalid_argument("the message is no google.protobuf.BytesValue");
        decode(from).ok_or_else(invalid).map(Some)
    }
}

fn encode(data: &[u8], to: &mut impl BufMut) {
    // Protocol Buffers omit an empty field.
    if data.is_empty() {
        return;
    }
    to.put_u8(FIELD);

    // The length is a varint: seven bits in each byte, the lowest first.
    let mut len = data.len();
    while len >= usize::from(CONTINUES) {
        to.put_u8(len as u8 | CONTINUES);
        len >>= 7;
    }
    to.put_u8(len as u8);

    to.put_slice(data);
}

/// Returns the data in a message, or `None` if the message is invalid.
fn decode(from: &mut impl Buf) -> Option<Bytes> {
    match from.try_get_u8() {
        Err(_) => return Some(Bytes::new()),
        Ok(FIELD) => {}
        Ok(_) => return None,
    }

    let mut len = 0;
    // The length is a varint. Three bytes are sufficient for the longest message.
    for shift in [0, 7, 14] {
        let byte = from.try_get_u8().ok()?;
        len |= usize::from(byte & !CONTINUES) << shift;
        if byte & CONTINUES == 0 {
            if len != from.remaining() {
                return None;
            }
            return Some(from.copy_to_bytes(len));
        }
    }
    None
}

/// The key of field 1, with a length.
const FIELD: u8 = 0x0a;
/// The bit in a byte of a varint that says that another byte follows.
const CONTINUES: u8 = 0x80;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_is_that_of_protocol_buffers() {
        let heads: [(usize, &[u8]); 5] = [
            (0, b""),
            (1, b"\x0a\x01"),
            (127, b"\x0a\x7f"),
            (128, b"\x0a\x80\x01"),
            (65_536, b"\x0a\x80\x80\x04"),
        ];
        for (len, head) in heads {
            let (data, mut encoded) = (vec![7; len], Vec::new());
            encode(&data, &mut encoded);
            assert_eq!(encoded, [head, &data].concat());
            assert_eq!(decode(&mut &encoded[..]), Some(data.into()));
        }
    }

    #[test]
    fn other_messages_are_rejected() {
        let all: [&[u8]; 5] =
            [b"\x0a", b"\x0a\x02x", b"\x0a\x01xy", b"\x12\x01x", b"\x0a\xff\xff\xff\x01"];
        for mut message in all {
            assert_eq!(decode(&mut message), None);
        }
    }
}
