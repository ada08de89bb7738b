//! Encodes commands and responses.

use std::cell::Cell;
use std::io::{self, Write};

use bytes::Bytes;
use serde::Serialize;

use super::{Format, State};
use crate::results::operations::ProposeError;
use crate::state::machine::MESSAGE_PACK;

/// Encodes a value, and fails as soon as it exceeds `max_bytes`.
///
/// Each thread reuses one buffer, so that a small value needs only one allocation of exactly its
/// size. A new buffer would be allocated several times while it grows, and keep unused memory until
/// the value is dropped.
pub(super) fn encode<S: State>(
    format: Format,
    value: &impl Serialize,
    max_bytes: usize,
) -> Result<Bytes, ProposeError> {
    // Take the thread's buffer. After an error or a panic, the next value gets a new one.
    let mut limited = Limited { buffer: BUFFER.take(), max_bytes, rejected_len: None };
    let encoded = format.encode::<S>(value, &mut limited);

    // Exceeding the limit also fails the encoder, so check for this more specific error first.
    if let Some(len) = limited.rejected_len {
        return Err(ProposeError::TooLarge { bytes: len, max_bytes });
    }
    encoded.map_err(|error| ProposeError::Encoding { reason: error.to_string() })?;

    // A large value keeps the buffer, which saves a copy.
    let mut buffer = limited.buffer;
    if buffer.len() > MAX_COPIED_BYTES {
        return Ok(buffer.into());
    }

    // A small value is copied, and the thread gets its buffer back.
    let bytes = match &buffer[..] {
        // The most common responses need no allocation: booleans, and `()`, which is `null` in JSON
        // and `NIL` in MessagePack.
        b"null" => Bytes::from_static(b"null"),
        b"true" => Bytes::from_static(b"true"),
        b"false" => Bytes::from_static(b"false"),
        NIL => Bytes::from_static(NIL),
        short => Bytes::copy_from_slice(short),
    };
    buffer.clear();
    BUFFER.set(buffer);
    Ok(bytes)
}

/// A buffer that rejects bytes beyond a limit.
struct Limited {
    buffer: Vec<u8>,
    max_bytes: usize,
    /// The length that it would have after the first rejected write.
    rejected_len: Option<usize>,
}

impl Write for Limited {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        let len = self.buffer.len() + bytes.len();
        if len > self.max_bytes {
            self.rejected_len.get_or_insert(len);
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

thread_local! {
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// `()` in MessagePack.
const NIL: &[u8] = &[MESSAGE_PACK[0], MESSAGE_PACK[1], 0xc0];
/// The maximum length of values that are copied. It also limits the memory of each thread.
const MAX_COPIED_BYTES: usize = 4 << 10;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;
    use crate::common::id::LogId;

    #[derive(Clone, Deserialize, Serialize)]
    struct Empty;

    impl State for Empty {
        type Command = ();
        type Response = ();
        fn apply(&mut self, _: LogId, (): ()) {}
    }

    fn json(value: &impl Serialize) -> Result<Bytes, ProposeError> {
        encode::<Empty>(Format::Json, value, usize::MAX)
    }

    #[test]
    fn encoding_stops_at_the_limit() {
        struct Endless;
        impl Serialize for Endless {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_seq(std::iter::repeat(7).filter(|_| true))
            }
        }
        let too_large = ProposeError::TooLarge { bytes: 11, max_bytes: 10 };
        assert_eq!(encode::<Empty>(Format::Json, &Endless, 10), Err(too_large));
        assert_eq!(encode::<Empty>(Format::Json, &"12345678", 10).unwrap().len(), 10);
    }

    #[test]
    fn values_of_a_thread_do_not_mix() {
        let long = "x".repeat(MAX_COPIED_BYTES);
        // In JSON, keys are strings. The encoder has already written the first one.
        let invalid = BTreeMap::from([("a", BTreeMap::from([((1, 2), 3)]))]);
        for _ in 0..2 {
            assert_eq!(json(&()).unwrap(), "null");
            assert_eq!(json(&7).unwrap(), "7");
            json(&invalid).unwrap_err();
            assert_eq!(json(&"x").unwrap(), "\"x\"");
            assert_eq!(json(&long).unwrap(), format!("\"{long}\""));
        }
    }
}
