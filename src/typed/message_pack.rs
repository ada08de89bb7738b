//! The binary format of states, commands and responses.
//!
//! Types write their readable form, as in JSON. Otherwise, those that have two forms could not be
//! decoded inside of tagged enums; see <https://github.com/serde-rs/serde/issues/2172>.

use std::io::{ErrorKind, Write};

use rmp_serde::decode::{Error, ReadSlice};
use rmp_serde::{Deserializer, Serializer};
use serde::de::DeserializeOwned;
use serde::{Deserialize as _, Serialize};

use super::{Input, json};
use crate::state::machine::BoxError;

pub(super) fn encode(value: &impl Serialize, to: impl Write) -> Result<(), BoxError> {
    Ok(value.serialize(&mut Serializer::new(to).with_struct_map().with_human_readable())?)
}

/// Decodes a value. With `PATHS`, an error names the path to the field, in the same cases as for
/// JSON.
pub(super) fn decode<T: DeserializeOwned, const PATHS: bool>(
    from: Input<'_>,
) -> Result<T, BoxError> {
    match from {
        Input::Bytes(bytes) => {
            let attempt =
                |paths| read::<T, PATHS>(Deserializer::from_read_ref(bytes), MAX_DEPTH, paths);
            match attempt(Paths::Ignore) {
                // Decode the value again to find the path, so that only a failure pays for it.
                Err(_) if PATHS => attempt(Paths::Track),
                result => result,
            }
        }
        Input::Stream(stream) => {
            // A state contains values of commands at a deeper level.
            let max_depth = u16::MAX.into();
            let paths = if json::has_paths() { Paths::Track } else { Paths::Ignore };
            read::<T, PATHS>(Deserializer::new(stream), max_depth, paths)
        }
    }
}

/// Returns whether enough bytes look like the beginning of a map or an array to exceed the limit on
/// the depth. Counting them is much faster than decoding.
pub(super) fn may_be_too_deep(bytes: &[u8]) -> bool {
    let is_marker = |byte: &u8| u8::from(matches!(byte, 0x80..=0x9f | 0xdc..=0xdf));
    // The compiler adds many bytes at once if the sum is a byte, too.
    let count = |chunk: &[u8]| usize::from(chunk.iter().map(is_marker).sum::<u8>());
    bytes.chunks(128).map(count).sum::<usize>() >= MAX_DEPTH
}

/// Whether a decoder records the path to the current field, for its errors.
#[derive(Clone, Copy, PartialEq)]
enum Paths {
    Ignore,
    Track,
}

/// Decodes one value, and checks that no bytes follow it.
fn read<'a, T: DeserializeOwned, const PATHS: bool>(
    decoder: Deserializer<impl ReadSlice<'a>>,
    max_depth: usize,
    paths: Paths,
) -> Result<T, BoxError> {
    let mut decoder = decoder.with_human_readable();
    decoder.set_max_depth(max_depth);
    let value = if PATHS && paths == Paths::Track {
        serde_path_to_error::deserialize(&mut decoder)?
    } else {
        T::deserialize(&mut decoder)?
    };

    // Try to read another value, because the decoder reveals the end of its input only as an error.
    match bool::deserialize(&mut decoder) {
        Err(Error::InvalidMarkerRead(end)) if end.kind() == ErrorKind::UnexpectedEof => Ok(value),
        Err(Error::InvalidMarkerRead(error)) => Err(error.into()),
        _ => Err("bytes follow the value".into()),
    }
}

/// The limit of JSON. Deeper commands could exceed the stack of the thread that applies them.
const MAX_DEPTH: usize = 128;
