//! The binary format of states, commands and responses.
//!
//! Types write their readable form, as in JSON. Otherwise, those that have two forms could not be
//! decoded inside of tagged enums; see <https://github.com/serde-rs/serde/issues/2172>.

use std::io::{BufRead as _, Write};

use rmp_serde::{Deserializer, Serializer};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Input, json};
use crate::state::machine::BoxError;

pub(super) fn encode(value: &impl Serialize, to: impl Write) -> Result<(), BoxError> {
    Ok(value.serialize(&mut Serializer::new(to).with_struct_map().with_human_readable())?)
}

/// Decodes a value. An error names the path to the field, in the same cases as for JSON.
pub(super) fn decode<T: DeserializeOwned>(from: Input<'_>) -> Result<T, BoxError> {
    match from {
        Input::Bytes(bytes) => read(Input::Bytes(bytes), MAX_DEPTH, false)
            .or_else(|_| read(Input::Bytes(bytes), MAX_DEPTH, true)),
        // A state contains values of commands at a deeper level.
        stream @ Input::Stream(_) => read(stream, u16::MAX.into(), json::has_paths()),
    }
}

fn read<T: DeserializeOwned>(
    mut from: Input<'_>,
    max_depth: usize,
    has_paths: bool,
) -> Result<T, BoxError> {
    let mut decoder = Deserializer::new(&mut from).with_human_readable();
    decoder.set_max_depth(max_depth);
    let value = match has_paths {
        true => serde_path_to_error::deserialize(&mut decoder)?,
        false => T::deserialize(&mut decoder)?,
    };
    if from.fill_buf()?.is_empty() { Ok(value) } else { Err("bytes follow the value".into()) }
}

/// The limit of JSON. Deeper commands could exceed the stack of the thread that applies them.
const MAX_DEPTH: usize = 128;
