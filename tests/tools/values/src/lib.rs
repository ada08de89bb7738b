//! Prints and compares values for the messages of `kontiki-conformance` and `kontiki-sim`.
//!
//! The functions for differences return a text such as "`seats.7.owner` has `1` instead of `2`", or
//! `None` for equal values.

use std::fmt::Debug;

use kontiki::typed::tools::to_json;
use serde::Serialize;
use serde::de::DeserializeOwned;

mod debug;
mod path;
mod tree;

/// Compares two values with `==`, and names the field that differs.
pub fn of_values<T>(found: &T, wanted: &T) -> Option<String>
where
    T: Debug + DeserializeOwned + PartialEq + Serialize,
{
    if found == wanted {
        return None;
    }

    if let (Some(found_tree), Some(wanted_tree)) = (tree::of(found), tree::of(wanted)) {
        // A set and a list have the same encoding. Only a set stays equal if it is reversed.
        let original = tree::decode::<T>(&found_tree);
        let is_set = |places: &[usize]| {
            original.is_some() && tree::decode(&tree::reversed(&found_tree, places)) == original
        };
        if let Some(difference) = path::difference(&found_tree, &wanted_tree, &is_set) {
            return Some(difference);
        }
    }

    // The encodings do not show the difference.
    debug::difference(found, wanted).or_else(|| {
        #[expect(clippy::eq_op, reason = "only a value with NaN differs from itself")]
        let has_nan = found != found;
        (!has_nan).then(|| "a part differs that neither the encoding nor `Debug` shows".to_owned())
    })
}

/// Compares two values that have no `==`. The order of elements does not matter, because a set and
/// a list have the same encoding.
pub fn of_unordered<T: Serialize>(found: &T, wanted: &T) -> Option<String> {
    let (Some(found_tree), Some(wanted_tree)) = (tree::of(found), tree::of(wanted)) else {
        return Some("a value cannot be encoded".to_owned());
    };
    path::difference(&found_tree, &wanted_tree, &|_| true)
}

/// Compares encoded values. In JSON and in typed values, the order of fields does not matter.
#[must_use]
pub fn of_bytes(found: &[u8], wanted: &[u8]) -> Option<String> {
    if found == wanted {
        return None;
    }

    let (Some((found_json, found_tree)), Some((wanted_json, wanted_tree))) =
        (parse(found), parse(wanted))
    else {
        return Some(first_difference(found, wanted));
    };
    if let Some(difference) = path::difference(&found_tree, &wanted_tree, &|_| false) {
        return Some(difference);
    }

    // A tree rounds very long numbers, so equal values must also consist of the same bytes.
    if visible_bytes(found_json.as_bytes()) != visible_bytes(wanted_json.as_bytes()) {
        return Some(first_difference(found, wanted));
    }
    None
}

/// Describes the first byte in which two encoded values differ, with the text around it.
#[must_use]
pub fn first_difference(found: &[u8], wanted: &[u8]) -> String {
    // Show typed values as JSON, unless that hides the difference.
    let (found, wanted) = match (to_json(found), to_json(wanted)) {
        (Some(found), Some(wanted)) if found != wanted => (found.into_bytes(), wanted.into_bytes()),
        _ => (found.to_vec(), wanted.to_vec()),
    };

    let offset = found.iter().zip(&wanted).take_while(|(found, wanted)| found == wanted).count();
    let around = |bytes: &[u8]| {
        let start = offset.saturating_sub(CONTEXT_BYTES);
        let end = bytes.len().min(offset + CONTEXT_BYTES);
        escape(&bytes[start..end])
    };
    format!("around byte {offset}, `{}` instead of `{}`", around(&found), around(&wanted))
}

/// Returns an encoded value as text. A typed value becomes JSON. In other formats, bytes other than
/// ASCII are escaped.
#[must_use]
pub fn readable(bytes: &[u8]) -> String {
    to_json(bytes).unwrap_or_else(|| escape(bytes))
}

/// Returns the beginning of [`readable`].
#[must_use]
pub fn excerpt(bytes: &[u8]) -> String {
    // One byte more than fits lets `shorten` mark the text as incomplete.
    let beginning = &bytes[..bytes.len().min(EXCERPT_CHARS + 1)];
    let text = to_json(bytes).unwrap_or_else(|| escape(beginning));
    shorten(&text)
}

/// Returns the beginning of a text.
#[must_use]
pub fn shorten(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// Returns a typed value as JSON, and as a tree.
fn parse(bytes: &[u8]) -> Option<(String, rmpv::Value)> {
    let json = to_json(bytes)?;
    let tree = serde_json::from_str(&json).ok()?;
    Some((json, tree))
}

/// Returns the message for two different parts of values. `None` is a part that does not exist.
fn describe(path: &str, found: Option<String>, wanted: Option<String>) -> String {
    let show = |part: Option<String>| match part {
        Some(text) => format!("`{}`", shorten(&text)),
        None => "nothing".to_owned(),
    };
    let place = match path.strip_prefix('.').unwrap_or(path) {
        "" => String::new(),
        path => format!("`{}` has ", shorten(path)),
    };
    format!("{place}{} instead of {}", show(found), show(wanted))
}

/// Counts how often each byte occurs in a text, except for white space.
fn visible_bytes(text: &[u8]) -> [usize; 256] {
    let mut counts = [0; 256];
    for byte in text.iter().filter(|byte| !byte.is_ascii_whitespace()) {
        counts[usize::from(*byte)] += 1;
    }
    counts
}

fn escape(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string().replace("\\\"", "\"")
}

/// The number of bytes that a message shows before and after a difference.
const CONTEXT_BYTES: usize = 40;
/// The number of characters that a message shows of a value.
const EXCERPT_CHARS: usize = 200;

#[cfg(test)]
#[expect(clippy::disallowed_types, reason = "the states of applications contain them")]
mod tests {
    use std::collections::{BTreeMap, HashSet};

    use serde::Deserialize;

    use super::*;

    #[test]
    fn first_difference_shows_both_sides() {
        let expected = r#"around byte 2, `{"b":2}` instead of `{"a":1}`"#;
        assert_eq!(first_difference(br#"{"b":2}"#, br#"{"a":1}"#), expected);
        assert_eq!(first_difference(b"\xc1\x01\x81\xa1b\x02", b"\xc1\x01\x81\xa1a\x01"), expected);
        assert_eq!(first_difference(b"", b"\xff"), r"around byte 0, `` instead of `\xff`");
        let text = first_difference(&[b'x'; 1_000], &[b'x'; 500]);
        assert!(text.starts_with("around byte 500, ") && text.len() < 200, "{text}");
    }

    #[test]
    fn differences_in_json_have_a_path() {
        let of = |found: &str, wanted: &str| of_bytes(found.as_bytes(), wanted.as_bytes());
        assert_eq!(of(r#"{"a":1,"b":2}"#, r#"{"b":2, "a":1}"#), None);
        assert_eq!(of("1", "2").unwrap(), "`1` instead of `2`");
        assert_eq!(of("[1,2]", "[2,1]").unwrap(), "`[0]` has `1` instead of `2`");
        assert_eq!(of("{}", r#"{"a":"x"}"#).unwrap(), r#"`a` has nothing instead of `"x"`"#);
        let (found, wanted) = (r#"{"a":[1,2],"b":{"c":[5]}}"#, r#"{"a":[2,1],"b":{"c":[6]}}"#);
        assert_eq!(of(found, wanted).unwrap(), "`b.c[0]` has `5` instead of `6`");
        assert!(of(&u128::MAX.to_string(), &(u128::MAX - 1).to_string()).is_some());
    }

    #[test]
    fn values_that_json_cannot_distinguish_differ() {
        assert!(of_values(&Some(None::<u8>), &None).unwrap().contains("`Some(None)` instead of"));
        assert_eq!(of_values(&f64::NAN, &f64::NAN), None);
    }

    #[test]
    fn typed_value_is_printed_as_json() {
        let command = b"\xc1\x01\x81\xa4Hold\x83\xa4seatd\xa2by\xc4\x02\xff\x00\x92\x01\x02\xc0";
        assert_eq!(readable(command), r#"{"Hold":{"seat":100,"by":[255,0],"[1,2]":null}}"#);
        assert_eq!(readable(b"\xc1\x01\x81"), r"\xc1\x01\x81", "it is incomplete");
        assert_eq!(excerpt(&[b'x'; 201]), "x".repeat(200) + "...");
    }

    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    struct Seats {
        free: HashSet<u32>,
        ended: Vec<u32>,
        rows: BTreeMap<(u8, u8), bool>,
        #[serde(skip)]
        sold: u32,
    }

    fn seats() -> Seats {
        Seats { free: (0..50).collect(), ended: vec![1, 2], rows: BTreeMap::new(), sold: 0 }
    }

    #[test]
    fn order_of_a_set_never_hides_the_real_difference() {
        let of = |found: Seats| of_values(&found, &seats());
        assert_eq!(of(seats()), None);
        assert_eq!(
            of(Seats { ended: vec![2, 1], ..seats() }).unwrap(),
            "`ended[0]` has `2` instead of `1`"
        );
        assert_eq!(
            of(Seats { free: (1..51).collect(), ..seats() }).unwrap(),
            "`free[]` has `50` instead of `0`"
        );
        assert_eq!(of(Seats { sold: 3, ..seats() }).unwrap(), "`sold` has `3` instead of `0`");
        let rows = [((1, 2), true)].into();
        assert_eq!(
            of(Seats { rows, ..seats() }).unwrap(),
            "`rows.[1,2]` has `true` instead of nothing"
        );
    }

    #[test]
    fn values_without_equality_may_have_any_order() {
        assert_eq!(of_unordered(&[1, 2], &[2, 1]), None);
        assert_eq!(of_unordered(&[1, 2], &[3, 1]).unwrap(), "`[]` has `2` instead of `3`");
    }
}
