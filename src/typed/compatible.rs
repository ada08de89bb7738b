//! Encodes values while data version 10 is not active, and servers may read only JSON and
//! MessagePack. Each of these formats changes some values that the other one keeps.

use std::io::{BufWriter, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::format::{Depth, Format, Stored};
use super::{State, cbor};
use crate::state::machine::BoxError;

/// The snapshot from which a server has restored its state.
#[derive(Clone, Copy)]
pub(super) struct LastSnapshot {
    pub(super) format: Format,
    pub(super) bytes: usize,
}

/// Encodes a command or a response in a format that keeps it, and in which it has at most
/// `max_bytes`. Returns `None` if neither does.
pub(super) fn encode<T: Serialize + DeserializeOwned>(
    value: &T,
    writer: u32,
    max_bytes: usize,
) -> Option<Vec<u8>> {
    let tally = cbor::tally(value).ok()?;
    [Format::Json, Format::MessagePack].into_iter().find_map(|format| {
        let bytes = encode_if_kept(value, tally, format, writer, Depth::Command)?;
        (bytes.len() <= max_bytes).then_some(bytes)
    })
}

/// Encodes a state in a format that keeps it. `is_initial` says that no command has changed it.
pub(super) fn encode_state<S: State>(
    state: &S,
    last: Option<LastSnapshot>,
    is_initial: bool,
    to: &mut dyn Write,
) -> Result<(), BoxError> {
    let tally = cbor::tally(state)?;

    // The test below needs memory for another copy of the state. Spare a large state that test if
    // it stays in the format that the application has used so far, without a value that it lacks.
    if let Some(last) = last
        && last.bytes > MAX_TESTED_BYTES
        && has_every_kind(last.format, tally)
    {
        let mut to = BufWriter::new(to);
        last.format.encode(state, S::VERSION, &mut to)?;
        return Ok(to.flush()?);
    }

    let last_format = last.map(|last| last.format);
    let candidates = match last_format {
        Some(Format::MessagePack) => [Format::MessagePack, Format::Json],
        _ => [Format::Json, Format::MessagePack],
    };
    for format in candidates {
        if let Some(bytes) = encode_if_kept(state, tally, format, S::VERSION, Depth::State) {
            return Ok(to.write_all(&bytes)?);
        }
    }

    // A cluster activates the version only after it has formed, which needs the initial snapshot.
    // An older release could not have stored that state, so none has to read it.
    let mut bytes = Vec::new();
    Format::Cbor.encode(state, S::VERSION, &mut bytes)?;
    if is_initial || last_format == Some(Format::Cbor) {
        return Ok(to.write_all(&bytes)?);
    }

    // Do not blame the version for a state that no format can store.
    Stored::parse(&bytes, Depth::State)?.decode::<S>()?;
    Err(NEEDS_VERSION_10.into())
}

/// Returns the encoding of a value, if it decodes to a value with the same `tally`.
fn encode_if_kept<T: Serialize + DeserializeOwned>(
    value: &T,
    tally: cbor::Tally,
    format: Format,
    writer: u32,
    depth: Depth,
) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    format.encode(value, writer, &mut bytes).ok()?;

    let decoded: T = Stored::parse(&bytes, depth).ok()?.decode().ok()?.value;
    let is_kept = cbor::tally(&decoded).ok()? == tally;
    is_kept.then_some(bytes)
}

fn has_every_kind(format: Format, tally: cbor::Tally) -> bool {
    match format {
        Format::Cbor => true,
        Format::Json => tally.empty_somes == 0 && tally.non_finite_floats == 0,
        Format::MessagePack => tally.empty_somes == 0,
    }
}

/// The size of the last snapshot up to which each state is decoded to select its format.
const MAX_TESTED_BYTES: usize = 16 << 20;

const NEEDS_VERSION_10: &str = "it contains a value such as `Some(None)`, which the formats before \
    data version 10 would change; upgrade all servers, and release a pin with \
    `kontiki versions release`";
