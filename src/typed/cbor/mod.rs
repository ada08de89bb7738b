//! The default format of states, commands and responses: [CBOR](https://cbor.io), with a tag for
//! each distinction of serde that CBOR lacks. `docs/formats.md` describes the bytes.
//!
//! `cbor4ii` reads and writes the items. Like that of other formats, its own mapping of serde turns
//! `Some(None)` into `None`, so `encoder.rs` and `decoder.rs` replace it.

use std::fmt::Display;
use std::io::{self, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_path_to_error::Track;

mod byte_list;
mod decoder;
mod encoder;
mod items;
#[cfg(test)]
mod tests;

pub(super) use self::decoder::{Decoder, Reading};
use self::encoder::Encoder;
pub(super) use self::encoder::Tally;
use super::Input;
use crate::state::machine::BoxError;

/// A decoded value.
pub(super) struct Decoded<T> {
    pub(super) value: T,
    /// If this is `false`, the value has used all stored fields.
    pub(super) may_lack_fields: bool,
}

/// Encodes a value. An error names the path to the field.
pub(super) fn encode<T: Serialize + ?Sized>(
    value: &T,
    to: &mut dyn Write,
) -> Result<Tally, BoxError> {
    let mut encoder = Encoder::new(to);
    let error = match value.serialize(&mut encoder) {
        Ok(()) => return Ok(encoder.finish()?),
        Err(Error(error)) if error.is::<io::Error>() => return Err(*error),
        Err(error) => error,
    };

    // Encode the value again to find the path, so that only a failure pays for the tracking.
    let mut track = Track::new();
    let mut sink = io::sink();
    let mut encoder = Encoder::new(&mut sink);
    match value.serialize(serde_path_to_error::Serializer::new(&mut encoder, &mut track)) {
        Err(error) => Err(serde_path_to_error::Error::new(track.path(), error).into()),
        Ok(()) => Err(error.into()),
    }
}

/// Counts the parts of a value that other formats lose, without storing its bytes.
pub(super) fn tally<T: Serialize>(value: &T) -> Result<Tally, BoxError> {
    encode(value, &mut io::sink())
}

/// Decodes a value. An error names the path to the field.
///
/// Some types keep their values only because JSON lacks a distinction; see [`Reading`]. Nothing in
/// serde's interface reveals such a type. So if the exact reading fails, or its result lacks
/// options or byte strings that were stored, this function tries the others.
pub(super) fn decode<T: Serialize + DeserializeOwned>(
    bytes: &[u8],
    max_depth: usize,
) -> Result<Decoded<T>, BoxError> {
    let mut decoder = Decoder::new(Input::Bytes(bytes), max_depth, Reading::EXACT);
    let best = match decoder.read_to_end::<T>() {
        Ok(value) if !decoder.may_have_misread() => return Ok(decoder.decoded(value)),
        Ok(value) => Ok(Candidate::new(value, &decoder)),
        Err(error) => Err(error),
    };

    let best = if decoder.has_other_readings() { improve(best, bytes, max_depth) } else { best };
    match best {
        Ok(candidate) => Ok(candidate.decoded),
        Err(error) => Err(with_path::<T>(bytes, max_depth).unwrap_or_else(|| error.into())),
    }
}

/// The result of one [`Reading`].
struct Candidate<T> {
    decoded: Decoded<T>,
    stored: Tally,
    kept: Tally,
}

impl<T: Serialize> Candidate<T> {
    fn new(value: T, decoder: &Decoder<'_>) -> Self {
        let kept = tally(&value).unwrap_or_default();
        Self { decoded: decoder.decoded(value), stored: decoder.tally(), kept }
    }

    fn has_all_somes(&self) -> bool {
        self.kept.empty_somes == self.stored.empty_somes
    }

    fn is_complete(&self) -> bool {
        self.has_all_somes() && self.kept.byte_strings == self.stored.byte_strings
    }

    /// No candidate is complete if a release has added or removed a field with bytes. That changes
    /// all of them alike, whereas a wrong reading only loses byte strings.
    fn rank(&self) -> impl Ord + use<T> {
        (self.has_all_somes(), self.kept.byte_strings)
    }
}

/// Returns the result of another reading, if that is better than the `exact` one.
fn improve<T: Serialize + DeserializeOwned>(
    exact: Result<Candidate<T>, Error>,
    bytes: &[u8],
    max_depth: usize,
) -> Result<Candidate<T>, Error> {
    let mut best = exact;
    for reading in Reading::others() {
        if best.as_ref().is_ok_and(Candidate::is_complete) {
            break;
        }

        let mut decoder = Decoder::new(Input::Bytes(bytes), max_depth, reading);
        let Ok(value) = decoder.read_to_end::<T>() else { continue };
        let candidate = Candidate::new(value, &decoder);

        // An error is better than a `Some(None)` that becomes `None`.
        let is_lossy = reading.hides_somes() && !candidate.has_all_somes();
        let is_better = best.as_ref().ok().is_none_or(|best| candidate.rank() > best.rank());
        if is_better && !is_lossy {
            best = Ok(candidate);
        }
    }
    best
}

/// Decodes a value again to find the path of its error, so that only a failure pays for that.
fn with_path<T: DeserializeOwned>(bytes: &[u8], max_depth: usize) -> Option<BoxError> {
    let mut decoder = Decoder::new(Input::Bytes(bytes), max_depth, Reading::EXACT);
    let error = serde_path_to_error::deserialize::<_, T>(&mut decoder).err()?;
    Some(error.into())
}

/// An error of the encoder or the decoder. It is one pointer, because each item returns a `Result`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Error(Box<BoxError>);

impl Error {
    pub(super) fn into_inner(self) -> BoxError {
        *self.0
    }

    #[cold]
    fn new(error: impl Into<BoxError>) -> Self {
        Self(Box::new(error.into()))
    }

    fn too_many_elements() -> Self {
        Self::new("the value has more elements than its type")
    }
}

impl serde::ser::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        Self::new(message.to_string())
    }
}

impl serde::de::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        Self::new(message.to_string())
    }
}

/// Marks a byte string as a sequence of `u8` (RFC 8746).
const TAG_BYTE_LIST: u64 = 64;
/// Marks a `Some` whose content is null, or has this tag itself.
const TAG_SOME: u64 = 49_488;
/// Marks an extension value of MessagePack, which only its name distinguishes from a tuple.
const TAG_EXTENSION: u64 = 49_489;
