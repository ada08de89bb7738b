//! Frames for transports that use byte streams.
//!
//! A frame consists of the length of the payload (`u32`, little-endian), the CRC-32C of kind and
//! payload, the kind (one byte), the CRC-32C of these nine bytes, and the payload. The length is
//! checked before memory is allocated. Without the second checksum, a corrupt length would make the
//! reader treat megabytes of later messages as part of this payload.
//!
//! With a blocking socket, set its read timeout, and call
//! `block_on(read_frame(&mut AllowStdIo::new(&socket), max_bytes))` with the helpers of `futures`.

use std::io;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::io::{AsyncRead, AsyncReadExt as _};

/// The reason why no frame could be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The frame is corrupt.
    #[error("a frame fails its checksum")]
    Checksum,
    /// The stream ended between two frames.
    #[error("the stream has ended")]
    Closed,
    /// The stream failed, or it ended within a frame.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The payload exceeds the limit. It was not read.
    #[error("frame is {bytes} bytes long, the limit is {max_bytes}")]
    TooLong {
        /// The length of the payload.
        bytes: u64,
        /// The limit.
        max_bytes: u64,
    },
}

/// Returns the header of a frame whose payload consists of `parts`.
///
/// # Panics
///
/// Panics if the payload has 4 GiB or more.
#[must_use]
pub fn frame_head(kind: u8, parts: &[Bytes]) -> Bytes {
    let len: usize = parts.iter().map(Bytes::len).sum();
    let checksum =
        parts.iter().fold(crc32c::crc32c(&[kind]), |sum, part| crc32c::crc32c_append(sum, part));

    let mut head = BytesMut::with_capacity(FRAME_HEAD_LEN);
    head.put_u32_le(u32::try_from(len).expect("frames are limited far below 4 GiB"));
    head.put_u32_le(checksum);
    head.put_u8(kind);
    head.put_u32_le(crc32c::crc32c(&head));
    head.freeze()
}

/// Returns a whole frame in one buffer.
#[must_use]
pub fn frame(kind: u8, payload: &[u8]) -> Bytes {
    let head = frame_head(kind, &[Bytes::copy_from_slice(payload)]);
    [&head[..], payload].concat().into()
}

/// Reads a frame and returns its kind and its payload.
///
/// # Errors
///
/// See [`FrameError`]. The stream cannot be used after an error.
pub async fn read_frame(
    stream: &mut (impl AsyncRead + Unpin),
    max_bytes: u64,
) -> Result<(u8, Bytes), FrameError> {
    // Read the first byte alone, to tell the end of the stream from a truncated frame.
    let mut head = [0; FRAME_HEAD_LEN];
    let bytes_read = stream.read(&mut head[..1]).await?;
    if bytes_read == 0 {
        return Err(FrameError::Closed);
    }
    stream.read_exact(&mut head[1..]).await?;

    // Verify the header before its length is used to allocate memory.
    let mut fields = &head[..];
    let len = fields.get_u32_le();
    let payload_checksum = fields.get_u32_le();
    let kind = fields.get_u8();
    let head_checksum = fields.get_u32_le();
    if crc32c::crc32c(&head[..HEAD_FIELDS_LEN]) != head_checksum {
        return Err(FrameError::Checksum);
    }
    if u64::from(len) > max_bytes {
        return Err(FrameError::TooLong { bytes: len.into(), max_bytes });
    }

    // The checksum of the payload also covers the kind.
    let mut payload = vec![0; len as usize];
    stream.read_exact(&mut payload).await?;
    if crc32c::crc32c_append(crc32c::crc32c(&[kind]), &payload) != payload_checksum {
        return Err(FrameError::Checksum);
    }
    Ok((kind, payload.into()))
}

/// Length of the header of a frame.
pub const FRAME_HEAD_LEN: usize = HEAD_FIELDS_LEN + 4;
/// Length of the header without its own checksum.
const HEAD_FIELDS_LEN: usize = 9;

#[cfg(test)]
mod tests {
    use futures::executor::block_on;

    use super::*;

    #[test]
    fn frame_damage_is_detected() {
        let whole = frame(3, b"payload");
        let read = |bytes: &[u8], max| block_on(read_frame(&mut &bytes[..], max));
        assert_eq!(read(&whole, 7).unwrap(), (3, Bytes::from_static(b"payload")));
        assert!(matches!(read(&whole, 6), Err(FrameError::TooLong { bytes: 7, max_bytes: 6 })));
        assert!(matches!(read(b"", 7), Err(FrameError::Closed)));
        for len in 1..whole.len() {
            assert!(matches!(read(&whole[..len], 7), Err(FrameError::Io(_))), "cut to {len}");
        }
        for at in 0..whole.len() {
            let mut flipped = whole.to_vec();
            flipped[at] ^= 1;
            assert!(matches!(read(&flipped, 7), Err(FrameError::Checksum)), "byte {at}");
        }
    }
}
