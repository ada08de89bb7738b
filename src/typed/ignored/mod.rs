//! Finds the fields of a stored value that its type ignores, for example after a renaming.
//!
//! The decoder cannot see them all, because serde drops the unknown fields of tagged, untagged and
//! flattened types from a buffer of its own. So the search has two steps:
//!
//! 1. The decoded value is encoded again. A stored field that is missing there is a *suspect*. It
//!    may be innocent: it can have an alias, or the type can convert it.
//! 2. `marker.rs` replaces the value of each suspect by a marker, and decodes the result. The field
//!    is ignored if that has no effect.
//!
//! The second step is expensive, but only data from before a change of the type has suspects.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

mod fields;
mod marker;
#[cfg(test)]
mod tests;

use self::fields::Step;
use self::marker::MarkerTest;
use super::format::{Format, Stored};
use crate::state::machine::BoxError;

/// Returns the paths of some outermost fields of `stored` that `decoded` has ignored, except for
/// those that are null, or match one of the `declared` names.
///
/// The search fails for a value that cannot be encoded again, and for raw JSON that only its own
/// type can parse. Such a value counts as complete: its decoding has succeeded, and an error would
/// stop every server.
pub(super) fn find<T: Serialize + DeserializeOwned>(
    stored: Stored<'_>,
    decoded: &T,
    declared: &[&str],
) -> Vec<String> {
    search(stored, decoded, declared).unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot look for ignored fields");
        Vec::new()
    })
}

fn search<T: Serialize + DeserializeOwned>(
    stored: Stored<'_>,
    decoded: &T,
    declared: &[&str],
) -> Result<Vec<String>, BoxError> {
    let (format, body) = encode_again(decoded, stored.format)?;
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

    let mut test = MarkerTest::new::<T>(stored, kept_shape);
    for level in suspects.into_values() {
        let ignored = ignored_among(level.into_values().collect(), &mut test)?;
        if !ignored.is_empty() {
            return Ok(ignored);
        }
    }
    Ok(Vec::new())
}

/// Fields that the decoded value lacks, and that probably belong to one field of a type.
struct Suspect<'a> {
    /// The name and the path of the first one.
    name: &'a str,
    path: String,
    /// For each field, the offset in the body at which its name ends.
    name_ends: Vec<usize>,
    /// The fields around the first one that the decoded value has, from the outside in.
    outer: Vec<OuterField>,
}

struct OuterField {
    /// See [`Step::local`].
    local: u64,
    name_end: usize,
}

/// The suspects by their depth and their [group](Step::group).
type Suspects<'a> = BTreeMap<usize, BTreeMap<u64, Suspect<'a>>>;

/// Returns the paths of the first suspects that are ignored, each with another name.
fn ignored_among(
    mut suspects: Vec<Suspect<'_>>,
    test: &mut MarkerTest<'_>,
) -> Result<Vec<String>, BoxError> {
    suspects.sort_by_key(|suspect| suspect.name_ends[0]);

    let mut ignored: Vec<Suspect<'_>> = Vec::new();
    for suspect in suspects {
        let is_new = ignored.iter().all(|known| known.name != suspect.name);
        if is_new && ignored.len() < MAX_REPORTED && test.ignores(&suspect)? {
            ignored.push(suspect);
        }
    }
    Ok(ignored.into_iter().map(|suspect| suspect.path).collect())
}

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
    fields::for_each(kept, &mut |path, _| {
        kept_hashes.extend(path.last().into_iter().flat_map(|field| [field.path, field.local]));
    })?;
    kept_hashes.sort_unstable();
    let is_kept = |hash: u64| kept_hashes.binary_search(&hash).is_ok();

    let mut suspects = Suspects::new();
    fields::for_each(stored, &mut |path, is_null| {
        let [outer @ .., field @ Step { name: Some(name), .. }] = path else { return };
        if is_null || is_kept(field.path) || is_declared(path, declared) {
            return;
        }

        // Below a field that has an alias, all paths differ.
        let is_below_suspect = outer.iter().any(|step| step.name.is_some() && !is_kept(step.path));
        if is_below_suspect && is_kept(field.local) {
            return;
        }

        let level = suspects.entry(path.len()).or_default();
        let Some(name_end) = end_of(name, stored.body) else { return };
        if let Some(suspect) = level.get_mut(&field.group) {
            suspect.name_ends.push(name_end);
        } else if level.len() < MAX_SUSPECTS_PER_LEVEL {
            let outer = outer.iter().filter(|step| is_kept(step.path)).filter_map(|step| {
                Some(OuterField { local: step.local, name_end: end_of(step.name?, stored.body)? })
            });
            let path = fields::describe(path);
            let suspect = Suspect { name, path, name_ends: vec![name_end], outer: outer.collect() };
            level.insert(field.group, suspect);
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

/// The maximum number of suspects that are tested at one depth. Each test decodes the value.
const MAX_SUSPECTS_PER_LEVEL: usize = 256;
/// The maximum number of fields in one message.
const MAX_REPORTED: usize = 4;
