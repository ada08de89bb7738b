//! JSON, which typed values have before data version 10.

use std::io::Write;
use std::sync::LazyLock;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Deserializer;
use serde_json::de::SliceRead;

use super::format::Depth;
use crate::state::machine::BoxError;

/// Decodes a value. An error names the path to the invalid field.
pub(super) fn decode<T: DeserializeOwned>(json: &[u8], depth: Depth) -> Result<T, BoxError> {
    let mut from = decoder(json, depth);
    let error = match T::deserialize(&mut from) {
        Ok(value) => return Ok(from.end().map(|()| value)?),
        Err(error) => error,
    };

    // Decode the value again to find the path, so that only a failure pays for the tracking.
    let mut text = match serde_path_to_error::deserialize::<_, T>(&mut decoder(json, depth)) {
        Err(tracked) => tracked.to_string(),
        Ok(_) => error.to_string(),
    };
    if has_arbitrary_precision() {
        text.push_str(ARBITRARY_PRECISION);
    }
    Err(text.into())
}

pub(super) fn decoder(json: &[u8], depth: Depth) -> Deserializer<SliceRead<'_>> {
    let mut decoder = Deserializer::from_slice(json);
    if depth == Depth::State {
        decoder.disable_recursion_limit();
    }
    decoder
}

/// Appends the application version of the writer to a value.
///
/// Servers with 0.1.5 must be able to read the value, and they accept only white space after it. So
/// the version is a line with a tab for each binary 1, and a space for each 0.
pub(super) fn write_version(version: u32, to: &mut dyn Write) -> Result<(), BoxError> {
    if version > 1 {
        let digits = format!("\n{version:b}").replace('0', " ").replace('1', "\t");
        to.write_all(digits.as_bytes())?;
    }
    Ok(())
}

/// Returns what [`write_version`] has appended to a value.
pub(super) fn read_version(json: &[u8]) -> Option<u32> {
    let white_space = &json[json.trim_ascii_end().len()..];
    let digits = str::from_utf8(white_space).ok()?.strip_prefix('\n')?;
    u32::from_str_radix(&digits.replace(' ', "0").replace('\t', "1"), 2).ok()
}

/// Returns whether any crate of the application has enabled this feature of `serde_json`. See
/// <https://github.com/serde-rs/json/issues/721>.
fn has_arbitrary_precision() -> bool {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum JsonProbe {
        Number(#[expect(dead_code, reason = "only its decoding matters")] f64),
    }

    static FAILS: LazyLock<bool> =
        LazyLock::new(|| serde_json::from_str::<JsonProbe>("1.5").is_err());
    *FAILS
}

const ARBITRARY_PRECISION: &str = "; a dependency of this application enables \
    `serde_json/arbitrary_precision`, with which floating-point numbers in JSON cannot be decoded \
    inside of `#[serde(tag)]`, `#[serde(untagged)]` and `#[serde(flatten)]`; find it with \
    `cargo tree -e features -i serde_json`, and build the application without it";
