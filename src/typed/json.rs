//! The default format of states, commands and responses.
//!
//! A state selects another one with methods of `State`, not with a type parameter, which would
//! appear in every signature that mentions a node.

use std::cell::Cell;
use std::io::{self, Write};
use std::sync::{LazyLock, Once};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Deserializer;
use serde_path_to_error::{Error, Track};

use super::Input;
use crate::state::machine::BoxError;

/// Encodes a value. An error names the path to the field.
pub(super) fn encode<T: Serialize>(value: &T, to: impl Write) -> Result<(), BoxError> {
    let Err(error) = serde_json::to_writer(to, value) else { return Ok(()) };
    if error.is_io() {
        return Err(error.into());
    }

    // Encode the value again to find the path, so that only a failure pays for the tracking.
    let mut track = Track::new();
    let mut encoder = serde_json::Serializer::new(io::sink());
    match value.serialize(serde_path_to_error::Serializer::new(&mut encoder, &mut track)) {
        Err(tracked_error) => Err(explain(&Error::new(track.path(), tracked_error))),
        Ok(()) => Err(error.into()),
    }
}

/// Decodes a value from JSON. An error names the path to the invalid field.
///
/// Tracking the path is costly, and a stream cannot be decoded a second time after an error. So for
/// a stream, the path is tracked only if the caller has opted in with [`with_paths`].
pub(super) fn decode<T: DeserializeOwned>(from: Input<'_>) -> Result<T, BoxError> {
    match from {
        Input::Bytes(bytes) => serde_json::from_slice(bytes).map_err(|error| {
            // Decode the value again to find the path, so that only a failure pays for it.
            let mut decoder = Deserializer::from_slice(bytes);
            match serde_path_to_error::deserialize::<_, T>(&mut decoder) {
                Err(tracked_error) => explain(&tracked_error),
                Ok(_) => error.into(),
            }
        }),
        Input::Stream(stream) => {
            let mut decoder = Deserializer::from_reader(stream);
            // A stream holds a whole state. A value that was just within the recursion limit in its
            // command is nested more deeply there, and must still be readable.
            decoder.disable_recursion_limit();

            let value = if has_paths() {
                serde_path_to_error::deserialize(&mut decoder).map_err(|error| explain(&error))?
            } else {
                T::deserialize(&mut decoder)?
            };
            decoder.end()?;
            Ok(value)
        }
    }
}

/// Calls `f`, in which errors of streams also name the path. This allocates memory for each field.
pub(super) fn with_paths<T>(f: impl FnOnce() -> T) -> T {
    struct Reset(bool);
    impl Drop for Reset {
        fn drop(&mut self) {
            WITH_PATHS.set(self.0);
        }
    }

    let _reset = Reset(WITH_PATHS.replace(true));
    f()
}

/// Returns whether this call is inside [`with_paths`].
pub(super) fn has_paths() -> bool {
    WITH_PATHS.get()
}

/// Logs a warning, once for each process, if this build cannot decode all numbers.
pub(super) fn warn_about_features() {
    static WARNING: Once = Once::new();
    if has_arbitrary_precision() {
        WARNING.call_once(|| tracing::warn!("{ARBITRARY_PRECISION}"));
    }
}

/// Returns whether any crate of the application has enabled this feature of `serde_json`. See
/// <https://github.com/serde-rs/json/issues/721>.
pub(super) fn has_arbitrary_precision() -> bool {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum JsonProbe {
        Number(#[expect(dead_code, reason = "only its decoding matters")] f64),
    }

    static FAILS: LazyLock<bool> =
        LazyLock::new(|| serde_json::from_str::<JsonProbe>("1.5").is_err());
    *FAILS
}

pub(super) const ARBITRARY_PRECISION: &str = "a dependency of this application enables \
    `serde_json/arbitrary_precision`, with which floating-point numbers in JSON cannot be decoded \
    inside of `#[serde(tag)]`, `#[serde(untagged)]` and `#[serde(flatten)]`; find it with \
    `cargo tree -e features -i serde_json`, and build the application without it";

thread_local! {
    static WITH_PATHS: Cell<bool> = const { Cell::new(false) };
}

fn explain(error: &Error<serde_json::Error>) -> BoxError {
    let mut text = error.to_string();
    if text.contains("invalid type: null, expected f") {
        text.push_str("; JSON stores NaN and infinity as null");
    }
    text.into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::{BufReader, Read};

    use super::*;

    fn decode_stream<T: DeserializeOwned>(mut json: &[u8]) -> Result<T, BoxError> {
        decode(Input::Stream(BufReader::new(&mut json as &mut dyn Read)))
    }

    #[test]
    fn errors_name_the_field() {
        type Prices = BTreeMap<String, Vec<f64>>;
        let prices = Prices::from([("tea".into(), vec![1.0, f64::NAN])]);
        let mut json = Vec::new();
        encode(&prices, &mut json).unwrap();
        let expected = "tea[1]: invalid type: null, expected f64 at line 1 column 16; \
                        JSON stores NaN and infinity as null";
        assert_eq!(decode::<Prices>(Input::Bytes(&json)).unwrap_err().to_string(), expected);
        let error = with_paths(|| decode_stream::<Prices>(&json).unwrap_err());
        assert_eq!(error.to_string(), expected);
        let tuples = BTreeMap::from([("grid", BTreeMap::from([((1, 2), 3)]))]);
        let error = encode(&tuples, Vec::new()).unwrap_err().to_string();
        assert!(error.starts_with("grid") && error.ends_with("key must be a string"), "{error}");
    }

    #[test]
    fn states_may_be_nested_deeper_than_commands() {
        let mut deep = serde_json::Value::Null;
        for _ in 0..300 {
            deep = vec![deep].into();
        }
        let json = serde_json::to_vec(&deep).unwrap();
        assert!(decode::<serde_json::Value>(Input::Bytes(&json)).is_err());
        assert_eq!(decode_stream::<serde_json::Value>(&json).unwrap(), deep);
        assert!(decode_stream::<serde_json::Value>(b"[] []").is_err());
    }
}
