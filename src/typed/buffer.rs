//! Encodes commands and responses.

use std::cell::Cell;
use std::io::{self, Write};

use bytes::Bytes;
use serde::Serialize;

use super::State;
use crate::results::operations::ProposeError;

/// Encodes a value, and fails as soon as it exceeds `max_bytes`.
///
/// Each thread reuses one buffer, so that a small value needs only one allocation of exactly its
/// size. A new buffer would be allocated several times while it grows, and keep unused memory until
/// the value is dropped.
pub(super) fn encode<S: State>(
    value: &impl Serialize,
    max_bytes: usize,
) -> Result<Bytes, ProposeError> {
    // Take the thread's buffer. After an error or a panic, the next value gets a new one.
    let mut limited = Limited { buffer: BUFFER.take(), max_bytes, rejected_len: None };
    let encoded = S::encode(value, &mut limited);

    // Exceeding the limit also fails the encoder, so check for this more specific error first.
    if let Some(len) = limited.rejected_len {
        return Err(ProposeError::TooLarge { bytes: len, max_bytes });
    }
    encoded.map_err(|error| ProposeError::Encoding { reason: error.to_string() })?;

    // A large value keeps the buffer, which saves a copy. Half of that buffer may be unused.
    let mut buffer = limited.buffer;
    if buffer.len() > MAX_COPIED_BYTES {
        buffer.shrink_to_fit();
        return Ok(buffer.into());
    }

    // A small value is copied, and the thread gets its buffer back.
    let bytes = Bytes::copy_from_slice(&buffer);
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

/// The maximum length of values that are copied. It also limits the memory of each thread.
const MAX_COPIED_BYTES: usize = 4 << 10;

#[cfg(test)]
mod tests {
    use serde::ser::{Error as _, SerializeSeq as _};

    use super::*;
    use crate::typed::Input;

    #[test]
    fn encoding_stops_at_the_limit() {
        struct Endless;
        impl Serialize for Endless {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_seq(std::iter::repeat(7))
            }
        }
        let endless = encode::<()>(&Endless, 10);
        assert!(
            matches!(endless, Err(ProposeError::TooLarge { max_bytes: 10, .. })),
            "{endless:?}"
        );
        assert_eq!(encode::<()>(&"123", 10).unwrap().len(), 10);
        let too_large = ProposeError::TooLarge { bytes: 11, max_bytes: 10 };
        assert_eq!(encode::<()>(&"1234", 10), Err(too_large));
    }

    #[test]
    fn values_of_a_thread_do_not_mix() {
        struct FailsLate;
        impl Serialize for FailsLate {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.serialize_seq(None)?.serialize_element(&1)?;
                Err(S::Error::custom("the second element is missing"))
            }
        }

        let long = "x".repeat(MAX_COPIED_BYTES);
        for text in ["x", &long, "y"] {
            encode::<()>(&FailsLate, usize::MAX).unwrap_err();
            let bytes = encode::<()>(&text, usize::MAX).unwrap();
            assert_eq!(<()>::decode::<String>(Input::Bytes(&bytes)).unwrap(), text);
        }
    }
}
