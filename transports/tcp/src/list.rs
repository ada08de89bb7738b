//! Several short messages in one frame.
//!
//! The groups of a host send many such messages to the same server. In a list, they share one
//! buffer, one checksum and one read.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use kontiki::transport::Frame;
use kontiki::transport::frame::frame_head;

use crate::handshake::{KIND_LIST, KIND_MESSAGE};

/// Returns the data that sends these messages in order.
pub(crate) fn frames(messages: &[Frame]) -> Vec<Bytes> {
    let mut parts = Vec::new();
    let mut rest = messages;
    while let Some(first) = rest.first() {
        let size = first_list(rest);
        if size.messages > 1 {
            let list = [encode(&rest[..size.messages], size.bytes)];
            parts.push(frame_head(KIND_LIST, &list));
            parts.extend(list);
            rest = &rest[size.messages..];
        } else {
            parts.push(frame_head(KIND_MESSAGE, &first.parts));
            parts.extend_from_slice(&first.parts);
            rest = &rest[1..];
        }
    }
    parts
}

/// Removes the first message from a list. Returns `None` if there is no complete one.
pub(crate) fn take_first(list: &mut Bytes) -> Option<Bytes> {
    let len = usize::from(list.try_get_u16_le().ok()?);
    if len > list.len() {
        return None;
    }
    Some(list.split_to(len))
}

#[derive(Default)]
struct ListSize {
    messages: usize,
    bytes: usize,
}

/// Returns how many of the first messages fit into a list, and its length.
fn first_list(messages: &[Frame]) -> ListSize {
    let mut size = ListSize::default();
    for len in messages.iter().map(Frame::len) {
        if len >= LONG_BYTES || size.bytes + LENGTH_BYTES + len > MAX_BYTES {
            break;
        }
        size.messages += 1;
        size.bytes += LENGTH_BYTES + len;
    }
    size
}

fn encode(messages: &[Frame], len: usize) -> Bytes {
    let mut list = BytesMut::with_capacity(len);
    for message in messages {
        list.put_u16_le(u16::try_from(message.len()).expect("long messages are not listed"));
        for part in &message.parts {
            list.put_slice(part);
        }
    }
    list.freeze()
}

/// The maximum length of a list. It does not depend on the settings of either server.
pub(crate) const MAX_BYTES: usize = 64 << 10;
/// Messages from this length on have a frame of their own. The receiver does not copy their
/// payloads, so one of them would keep the whole list in memory.
const LONG_BYTES: usize = 4 << 10;
const LENGTH_BYTES: usize = 2;

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use kontiki::transport::frame::read_frame;

    use super::*;

    /// Returns the number of messages in each frame, after it has checked their contents.
    fn counts(lengths: &[usize]) -> Vec<usize> {
        let bytes = |(byte, len): (u8, &usize)| Bytes::from(vec![byte; *len]);
        let sent: Vec<Bytes> = (0..=u8::MAX).cycle().zip(lengths).map(bytes).collect();
        let split = |bytes: &Bytes| Frame { parts: vec![bytes.slice(..1), bytes.slice(1..)] };
        let data = frames(&sent.iter().map(split).collect::<Vec<_>>()).concat();
        let (mut stream, mut received, mut counts) = (&data[..], Vec::new(), Vec::new());
        while let Ok((kind, mut payload)) = block_on(read_frame(&mut stream, MAX_BYTES as u64)) {
            let before = received.len();
            match kind {
                KIND_LIST => received.extend(std::iter::from_fn(|| take_first(&mut payload))),
                _ => received.push(payload),
            }
            counts.push(received.len() - before);
        }
        assert_eq!(received, sent);
        counts
    }

    #[test]
    fn short_messages_share_frames_in_order() {
        assert_eq!(counts(&[9, 9, LONG_BYTES, 9, LONG_BYTES, 9, 9, 9]), [2, 1, 1, 1, 3]);
        assert_eq!(counts(&[1_022; 130]), [64, 64, 2]);
    }
}
