//! Tests whether a type uses a stored field, by giving the field another value.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Suspect, encode_again, fields};
use crate::state::machine::BoxError;
use crate::typed::format::{Format, Stored};

pub(super) struct MarkerTest<'a> {
    stored: Stored<'a>,
    /// The [shape](fields::shape) of the value that `stored` decodes to.
    kept_shape: u64,
    round_trip: RoundTrip,
    /// Whether the type ignores an outer field, by its [`local`](fields::Step::local) hash.
    ignores_outer: BTreeMap<u64, bool>,
}

/// Decodes a value with the type, and encodes it again.
type RoundTrip = fn(Stored<'_>) -> Result<(Format, Vec<u8>), BoxError>;

impl<'a> MarkerTest<'a> {
    pub(super) fn new<T: Serialize + DeserializeOwned>(
        stored: Stored<'a>,
        kept_shape: u64,
    ) -> Self {
        let round_trip =
            |stored: Stored<'_>| encode_again(&stored.decode::<T>()?.value, stored.format);
        Self { stored, kept_shape, round_trip, ignores_outer: BTreeMap::new() }
    }

    /// Returns whether the type ignores any field of a suspect by mistake.
    pub(super) fn ignores(&mut self, suspect: &Suspect<'_>) -> Result<bool, BoxError> {
        if self.is_in_write_only_field(suspect)? {
            return Ok(false);
        }

        // The fields may belong to several variants of an enum, and one that is used hides the
        // others. So test them separately, as far as the size of the value permits.
        let parts = (MAX_PROBED_BYTES / self.stored.body.len()).clamp(1, MAX_PARTS);
        for name_ends in suspect.name_ends.chunks(suspect.name_ends.len().div_ceil(parts)) {
            if self.ignores_all(name_ends)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the suspect is inside of a field that the type writes, but does not read, as
    /// with `#[serde(skip_deserializing)]`. The release would otherwise refuse its own snapshots.
    fn is_in_write_only_field(&mut self, suspect: &Suspect<'_>) -> Result<bool, BoxError> {
        for outer in &suspect.outer {
            let is_ignored = match self.ignores_outer.get(&outer.local) {
                Some(is_ignored) => *is_ignored,
                None => self.ignores_all(&[outer.name_end])?,
            };
            self.ignores_outer.insert(outer.local, is_ignored);
            if is_ignored {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the type has the same fields, and no trace of a marker, whichever value the
    /// fields have whose names end at these offsets. Few types accept both a list and a text, and
    /// those that do keep the marker.
    fn ignores_all(&self, name_ends: &[usize]) -> Result<bool, BoxError> {
        let (_, list) = encode_again(&[MARKER], self.stored.format)?;
        let (_, text) = encode_again(&MARKER, self.stored.format)?;

        for marker in [list, text] {
            let changed = self.replace_values(name_ends, &marker)?;
            let Ok((format, body)) = (self.round_trip)(Stored { body: &changed, ..self.stored })
            else {
                return Ok(false);
            };

            let has_marker = body.windows(MARKER.len()).any(|bytes| bytes == MARKER.as_bytes());
            let shape = fields::shape(Stored { format, body: &body, ..self.stored })?;
            if has_marker || shape != self.kept_shape {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the stored body, with `marker` as the value of each field whose name ends at one of
    /// these ascending offsets.
    fn replace_values(&self, name_ends: &[usize], marker: &[u8]) -> Result<Vec<u8>, BoxError> {
        let stored = self.stored;
        let mut body = Vec::with_capacity(stored.body.len());
        let mut copied = 0;
        for &name_end in name_ends {
            let mut start = name_end;
            if stored.format == Format::Json {
                let colon = stored.body[name_end..].iter().position(|byte| *byte == b':');
                start += colon.ok_or("a key has no value")? + 1;
            }

            body.extend_from_slice(&stored.body[copied..start]);
            body.extend_from_slice(marker);
            copied = start + Stored { body: &stored.body[start..], ..stored }.first_value_len()?;
        }
        body.extend_from_slice(&stored.body[copied..]);
        Ok(body)
    }
}

const MARKER: &str = "kontikiprobesthisfield";
/// The maximum number of separate tests for one suspect, and the bytes that they decode together.
const MAX_PARTS: usize = 64;
const MAX_PROBED_BYTES: usize = 256 << 10;
