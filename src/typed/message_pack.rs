//! MessagePack, which typed values may have before data version 10.
//!
//! Types write their readable form, as in JSON. Otherwise, those that have two forms could not be
//! decoded inside of tagged enums; see <https://github.com/serde-rs/serde/issues/2172>.

use std::io::Write;

use rmp_serde::config::{DefaultConfig, HumanReadableConfig};
use rmp_serde::decode::ReadRefReader;
use rmp_serde::{Deserializer, Serializer};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize as _, Serialize};

use super::format::Depth;
use crate::state::machine::BoxError;

pub(super) fn encode<T: Serialize + ?Sized>(value: &T, to: &mut dyn Write) -> Result<(), BoxError> {
    Ok(value.serialize(&mut Serializer::new(to).with_struct_map().with_human_readable())?)
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8], depth: Depth) -> Result<T, BoxError> {
    // Skip the value first, because the decoder of a type does not count nested enums for the limit
    // on the depth.
    if first_value_len(bytes, depth)? < bytes.len() {
        return Err("bytes follow the value".into());
    }
    Ok(T::deserialize(&mut decoder(bytes, depth))?)
}

pub(super) fn decoder(
    bytes: &[u8],
    depth: Depth,
) -> Deserializer<ReadRefReader<'_, [u8]>, HumanReadableConfig<DefaultConfig>> {
    let mut decoder = Deserializer::from_read_ref(bytes).with_human_readable();
    decoder.set_max_depth(depth.max_levels());
    decoder
}

/// Returns the length of the value at the beginning of `bytes`.
pub(super) fn first_value_len(bytes: &[u8], depth: Depth) -> Result<usize, BoxError> {
    let mut rest = bytes;
    let mut decoder = Deserializer::new(&mut rest);
    decoder.set_max_depth(depth.max_levels());
    IgnoredAny::deserialize(&mut decoder)?;
    Ok(bytes.len() - rest.len())
}
