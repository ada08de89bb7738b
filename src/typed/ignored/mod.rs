//! Finds the fields of a stored value that its type ignores, for example after a renaming.
//!
//! The decoder cannot see them all, because serde drops the unknown fields of tagged, untagged and
//! flattened types from a buffer of its own. So the search has two steps:
//!
//! 1. The decoded value is encoded again. A stored field that is missing there is a *suspect*. It
//!    may be innocent: it can have an alias, or the type can convert it.
//! 2. The value of each suspect is replaced by a marker, and the result is decoded. The field is
//!    ignored if that has no effect.
//!
//! The second step is expensive, but only data from before a change of the type has suspects.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

mod fields;
#[cfg(test)]
mod tests;

use self::fields::Step;
use super::format::{Format, Stored};
use crate::state::machine::BoxError;

/// Returns the paths of the outermost fields of `stored` that `decoded` has ignored, except for
/// those that are null, or match one of the `declared` names.
pub(super) fn find<T: Serialize + DeserializeOwned>(
    stored: Stored<'_>,
    decoded: &T,
    declared: &[&str],
) -> Result<Vec<String>, BoxError> {
    // A state that cannot be encoded gets no snapshot, which could replace the stored one.
    let Ok((format, body)) = encode_again(decoded, stored.format) else { return Ok(Vec::new()) };
    if body == stored.body {
        return Ok(Vec::new());
    }

    let kept = Stored { format, body: &body, ..stored };
    let kept_shape = fields::shape(kept)?;
    if kept_shape == fields::shape(stored)? {
        return Ok(Vec::new());
    }
    let suspects = find_suspects(stored, kept, declared)?;
    drop(body);

    for level in suspects.into_values() {
        let mut ignored = Vec::new();
        for suspect in level.into_values() {
            if is_ignored::<T>(stored, &suspect, kept_shape)? {
                ignored.push(suspect.path);
            }
        }
        if !ignored.is_empty() {
            return Ok(ignored);
        }
    }
    Ok(Vec::new())
}

/// The fields with one name at one depth that the decoded value lacks.
struct Suspect {
    /// The path of the first one.
    path: String,
    /// For each field, the offset in the body at which its name ends.
    name_ends: Vec<usize>,
}

/// The suspects by their depth and their name.
type Suspects<'a> = BTreeMap<usize, BTreeMap<&'a str, Suspect>>;

/// Encodes a value in the format from which it was decoded, if possible, so that the keys of both
/// have the same form.
fn encode_again<T: Serialize>(value: &T, format: Format) -> Result<(Format, Vec<u8>), BoxError> {
    let mut body = Vec::new();
    match format.encode_body(value, &mut body) {
        Ok(()) => Ok((format, body)),
        Err(error) if format == Format::Cbor => Err(error),
        Err(_) => encode_again(value, Format::Cbor),
    }
}

/// Returns the fields of `stored` that `kept` lacks.
fn find_suspects<'a>(
    stored: Stored<'a>,
    kept: Stored<'_>,
    declared: &[&str],
) -> Result<Suspects<'a>, BoxError> {
    let mut kept_hashes = Vec::new();
    fields::for_each(kept, &mut |path| {
        kept_hashes.extend(path.last().into_iter().flat_map(|field| [field.path, field.local]));
    })?;
    kept_hashes.sort_unstable();
    let is_kept = |hash: u64| kept_hashes.binary_search(&hash).is_ok();

    let mut suspects = Suspects::new();
    fields::for_each(stored, &mut |path| {
        let [outer @ .., field @ Step { name: Some(name), .. }] = path else { return };
        if is_kept(field.path) || is_declared(path, declared) {
            return;
        }

        // Below a field that has an alias, all paths differ.
        let is_below_suspect = outer.iter().any(|step| step.name.is_some() && !is_kept(step.path));
        if is_below_suspect && is_kept(field.local) {
            return;
        }

        let level = suspects.entry(path.len()).or_default();
        let Some(name_end) = end_of(name, stored.body) else { return };
        if level.len() < MAX_SUSPECTS_PER_LEVEL || level.contains_key(name) {
            let new = || Suspect { path: fields::describe(path), name_ends: Vec::new() };
            level.entry(name).or_insert_with(new).name_ends.push(name_end);
        }
    })?;
    Ok(suspects)
}

/// Returns whether `path`, or a part of it, matches a declared name such as `owner` or
/// `Claim.owner`.
fn is_declared(path: &[Step<'_>], declared: &[&str]) -> bool {
    declared.iter().any(|dotted| {
        (1..=path.len()).any(|len| {
            let mut names = path[..len].iter().rev().filter_map(|step| step.name);
            dotted.rsplit('.').all(|part| names.next() == Some(part))
        })
    })
}

/// Returns the offset after `name`, if it is borrowed from `body`.
fn end_of(name: &str, body: &[u8]) -> Option<usize> {
    let start = body.element_offset(name.as_bytes().first()?)?;
    Some(start + name.len())
}

/// Returns whether `T` has the same fields, and no trace of a marker, whichever value the suspect
/// has. Few types accept both a text and a list, and those that do keep the marker.
fn is_ignored<T: Serialize + DeserializeOwned>(
    stored: Stored<'_>,
    suspect: &Suspect,
    kept_shape: u64,
) -> Result<bool, BoxError> {
    for marker in markers(stored.format)? {
        let body = replace_values(stored, suspect, &marker)?;
        let Ok(decoded) = (Stored { body: &body, ..stored }).decode::<T>() else {
            return Ok(false);
        };
        drop(body);

        let (format, body) = encode_again(&decoded.value, stored.format)?;
        let has_marker = body.windows(MARKER.len()).any(|bytes| bytes == MARKER.as_bytes());
        if has_marker || fields::shape(Stored { format, body: &body, ..stored })? != kept_shape {
            return Ok(false);
        }
    }
    Ok(true)
}

fn markers(format: Format) -> Result<[Vec<u8>; 2], BoxError> {
    let (_, list) = encode_again(&[MARKER], format)?;
    let (_, text) = encode_again(&MARKER, format)?;
    Ok([list, text])
}

/// Returns the body of `stored`, with `marker` as the value of each field of the suspect.
fn replace_values(
    stored: Stored<'_>,
    suspect: &Suspect,
    marker: &[u8],
) -> Result<Vec<u8>, BoxError> {
    let mut body = Vec::with_capacity(stored.body.len());
    let mut copied = 0;
    for &name_end in &suspect.name_ends {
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

const MARKER: &str = "kontikiprobesthisfield";
/// The maximum number of different names that are tested at one depth. A type that rewrites the
/// keys of a map makes all of them suspects, and each test decodes the whole value.
const MAX_SUSPECTS_PER_LEVEL: usize = 32;
