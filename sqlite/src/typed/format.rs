//! Encodes and decodes typed commands and responses.
//!
//! From data version 11 on, they are in kontiki's default format, which keeps every value. Before
//! that, they are JSON, because a member with an older release reads nothing else.

use std::fmt::Display;

use kontiki::typed::Input;
use kontiki::{BoxError, Chain, State};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::json::{self, Preserve};
use crate::Error;

/// Encodes a command in the default format. Fails if no server could decode it.
pub(super) fn encode_command<C: Serialize + DeserializeOwned>(
    command: &C,
) -> Result<Vec<u8>, Error> {
    let bytes = encode(command)?;
    decode::<C>(&bytes).map_err(|error| encoding_error(Chain(&*error)))?;
    Ok(bytes)
}

/// Encodes a command as JSON. Fails if that would change it, or if no server could decode it.
pub(super) fn encode_json_command<C: Serialize + DeserializeOwned>(
    command: &C,
) -> Result<Vec<u8>, Error> {
    let json = serde_json::to_vec(command).map_err(encoding_error)?;
    json::check(command, &json, Preserve::FloatsAndOptions).map_err(encoding_error)?;
    serde_json::from_slice::<C>(&json).map_err(encoding_error)?;
    Ok(json)
}

/// Encodes a value in the default format.
pub(super) fn encode(value: &impl Serialize) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    <() as State>::encode(value, &mut bytes).map_err(|error| encoding_error(Chain(&*error)))?;
    Ok(bytes)
}

/// Decodes a value in the default format, or in JSON.
pub(super) fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
    <() as State>::decode(Input::Bytes(bytes))
}

/// Returns whether a value is in the default format, and not JSON.
pub(super) fn is_default(bytes: &[u8]) -> bool {
    bytes.first() == Some(&MARKER)
}

pub(super) fn encoding_error(error: impl Display) -> Error {
    Error::Encoding(error.to_string())
}

/// The first byte of the default format. No JSON begins with it.
const MARKER: u8 = 0xc1;
