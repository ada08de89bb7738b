//! What kontiki's CLI and test tools need to know about typed values. Not part of the API.

pub use super::machine::machine_that_clones;
pub use super::print::to_json;
use super::{State, compatible, format};

/// Encodes a value of `S` as a server does before data version 10 is active. Returns `None` if no
/// format of that time keeps it.
pub fn encode_before_version_10<S: State, T>(value: &T) -> Option<Vec<u8>>
where
    T: serde::Serialize + serde::de::DeserializeOwned,
{
    if format::has_own_format::<S>() {
        return None;
    }
    compatible::encode(value, S::VERSION, usize::MAX)
}
