//! The formats of commands, responses and states. Each value names its own, and its writer.

use std::io::{BufReader, Read, Write};

use serde::de::{DeserializeOwned, DeserializeSeed, IgnoredAny};
use serde::{Deserialize as _, Serialize};

use super::cbor::{self, Decoded, Reading};
use super::{Input, State, json, message_pack};
use crate::state::machine::BoxError;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Format {
    Cbor,
    Json,
    MessagePack,
}

/// The limit on the nesting of a value.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Depth {
    /// A command or a response, which a thread of the executor decodes on its small stack.
    Command,
    /// A state, which contains the values of commands at a deeper level.
    State,
}

/// An encoded value.
#[derive(Clone, Copy)]
pub(super) struct Stored<'a> {
    pub(super) format: Format,
    /// The [`State::VERSION`] of the release that has written the value, if it is recorded.
    pub(super) writer: Option<u32>,
    /// The bytes after the header.
    pub(super) body: &'a [u8],
    pub(super) depth: Depth,
}

impl Format {
    /// Encodes a value with its header. `writer` is the [`State::VERSION`] of this release.
    pub(super) fn encode<T: Serialize>(
        self,
        value: &T,
        writer: u32,
        to: &mut dyn Write,
    ) -> Result<(), BoxError> {
        match self {
            Self::Cbor => {
                to.write_all(&CBOR)?;
                to.write_all(&writer.to_le_bytes())?;
            }
            Self::Json => {}
            Self::MessagePack => to.write_all(&MESSAGE_PACK)?,
        }
        self.encode_body(value, to)?;

        if self == Self::Json {
            json::write_version(writer, to)?;
        }
        Ok(())
    }

    pub(super) fn encode_body<T: Serialize>(
        self,
        value: &T,
        to: &mut dyn Write,
    ) -> Result<(), BoxError> {
        match self {
            Self::Cbor => cbor::encode(value, to).map(drop),
            Self::Json => Ok(serde_json::to_writer(to, value)?),
            Self::MessagePack => message_pack::encode(value, to),
        }
    }
}

impl Depth {
    pub(super) fn max_levels(self) -> usize {
        match self {
            // The limit of JSON.
            Self::Command => 128,
            // The threads for states have 4 KiB of stack for each level.
            Self::State => 16_384,
        }
    }
}

impl<'a> Stored<'a> {
    /// Reads the header of a value. A value without one is JSON.
    #[inline]
    pub(super) fn parse(bytes: &'a [u8], depth: Depth) -> Result<Self, BoxError> {
        if let Some(rest) = bytes.strip_prefix(&CBOR)
            && let Some((writer, body)) = rest.split_first_chunk()
        {
            let writer = Some(u32::from_le_bytes(*writer));
            return Ok(Self { format: Format::Cbor, writer, body, depth });
        }
        if let Some(body) = bytes.strip_prefix(&MESSAGE_PACK) {
            return Ok(Self { format: Format::MessagePack, writer: None, body, depth });
        }
        if bytes.first() == Some(&HAS_HEADER) {
            return Err(
                "the value is corrupt, or has a format of a later release of kontiki".into()
            );
        }

        let writer = json::read_version(bytes);
        Ok(Self { format: Format::Json, writer, body: bytes.trim_ascii_end(), depth })
    }

    pub(super) fn decode<T: Serialize + DeserializeOwned>(self) -> Result<Decoded<T>, BoxError> {
        let value = match self.format {
            Format::Cbor => return cbor::decode(self.body, self.depth.max_levels()),
            Format::Json => json::decode(self.body, self.depth)?,
            Format::MessagePack => message_pack::decode(self.body, self.depth)?,
        };
        Ok(Decoded { value, may_lack_fields: true })
    }

    /// Passes the value to `seed`, which needs no type for it.
    pub(super) fn visit<S: DeserializeSeed<'a>>(self, seed: S) -> Result<S::Value, BoxError> {
        Ok(match self.format {
            Format::Cbor => seed.deserialize(&mut self.cbor_decoder())?,
            Format::Json => seed.deserialize(&mut json::decoder(self.body, self.depth))?,
            Format::MessagePack => {
                seed.deserialize(&mut message_pack::decoder(self.body, self.depth))?
            }
        })
    }

    /// Returns the length of the value with which the body begins. Other bytes may follow it.
    pub(super) fn first_value_len(self) -> Result<usize, BoxError> {
        match self.format {
            Format::Cbor => {
                let mut decoder = self.cbor_decoder();
                IgnoredAny::deserialize(&mut decoder)?;
                Ok(self.body.len() - decoder.remaining_bytes())
            }
            Format::Json => {
                let mut values = json::decoder(self.body, self.depth).into_iter::<IgnoredAny>();
                values.next().ok_or("the value is empty")??;
                Ok(values.byte_offset())
            }
            Format::MessagePack => message_pack::first_value_len(self.body, self.depth),
        }
    }

    fn cbor_decoder(self) -> cbor::Decoder<'a> {
        cbor::Decoder::new(Input::Bytes(self.body), self.depth.max_levels(), Reading::EXACT)
    }
}

/// Decodes a value in the format that it names.
pub(super) fn decode<T: Serialize + DeserializeOwned>(from: Input<'_>) -> Result<T, BoxError> {
    let mut streamed = Vec::new();
    let stored = match from {
        Input::Bytes(bytes) => Stored::parse(bytes, Depth::Command)?,
        Input::Stream(mut stream) => {
            stream.read_to_end(&mut streamed)?;
            Stored::parse(&streamed, Depth::State)?
        }
    };
    Ok(stored.decode()?.value)
}

/// Decodes a state in CBOR without keeping its bytes in memory. Unlike [`decode`], it has only one
/// attempt, so it rejects a few more types, and an error does not name the field.
pub(super) fn decode_cbor_stream<T: DeserializeOwned>(from: &mut dyn Read) -> Result<T, BoxError> {
    let mut stream = BufReader::with_capacity(STREAM_BUFFER_BYTES, from);
    stream.read_exact(&mut [0; CBOR.len() + size_of::<u32>()])?;

    let max_depth = Depth::State.max_levels();
    let mut decoder = cbor::Decoder::new(Input::Stream(stream), max_depth, Reading::EXACT);
    decoder.read_to_end().map_err(cbor::Error::into_inner)
}

/// Returns whether a state overrides [`State::encode`].
pub(super) fn has_own_format<S: State>() -> bool {
    let mut bytes = Vec::new();
    S::encode(&(), &mut bytes).is_err() || !is_cbor(&bytes)
}

pub(super) fn is_cbor(bytes: &[u8]) -> bool {
    bytes.starts_with(&CBOR)
}

/// The first byte of a value that names its format. It is valid neither in JSON nor in MessagePack.
const HAS_HEADER: u8 = 0xc1;
const MESSAGE_PACK: [u8; 2] = [HAS_HEADER, 1];
const CBOR: [u8; 2] = [HAS_HEADER, 2];

const STREAM_BUFFER_BYTES: usize = 64 << 10;
