//! Describes the first difference between two values.

use std::fmt::Debug;

use serde::Serialize;
use serde_json::Value;

/// Compares two values with `==`.
pub(crate) fn of_values<T: Debug + PartialEq + Serialize>(found: &T, wanted: &T) -> Option<String> {
    if found == wanted {
        return None;
    }
    if let (Ok(found), Ok(wanted)) = (serde_json::to_value(found), serde_json::to_value(wanted))
        && found != wanted
    {
        return Some(of_json(&found, &wanted));
    }
    // NaN is not equal to itself, but has the same text.
    let (found, wanted) = (format!("{found:?}"), format!("{wanted:?}"));
    (found != wanted).then(|| first_difference(found.as_bytes(), wanted.as_bytes()))
}

/// Compares encoded values. In JSON, the order of the fields of an object does not matter.
pub(crate) fn of_bytes(found: &[u8], wanted: &[u8]) -> Option<String> {
    if found == wanted {
        return None;
    }
    match (serde_json::from_slice::<Value>(found), serde_json::from_slice::<Value>(wanted)) {
        (Ok(one), Ok(two)) if one != two => Some(of_json(&one, &two)),
        // `Value` rounds very long numbers, so equal values must also consist of the same bytes.
        (Ok(_), Ok(_)) if visible_bytes(found) == visible_bytes(wanted) => None,
        _ => Some(first_difference(found, wanted)),
    }
}

/// Describes the first difference of two snapshots, with the bytes around it.
pub(crate) fn first_difference(found: &[u8], wanted: &[u8]) -> String {
    let at = found.iter().zip(wanted).take_while(|(one, two)| one == two).count();
    let around = |bytes: &[u8]| {
        escape(&bytes[at.saturating_sub(CONTEXT_BYTES)..bytes.len().min(at + CONTEXT_BYTES)])
    };
    format!("around byte {at}, `{}` instead of `{}`", around(found), around(wanted))
}

/// Returns the beginning of a value as text.
pub(crate) fn excerpt(bytes: &[u8]) -> String {
    match bytes.len() > EXCERPT_BYTES {
        true => escape(&bytes[..EXCERPT_BYTES]) + "...",
        false => escape(bytes),
    }
}

/// Describes the innermost part in which two different values differ, with the path to it.
fn of_json(found: &Value, wanted: &Value) -> String {
    let (mut path, mut parts) = (String::new(), (Some(found), Some(wanted)));
    while let (Some(found), Some(wanted)) = parts {
        let Some((name, inner)) = different_part(found, wanted) else { break };
        path += &name;
        parts = inner;
    }
    let show = |part: Option<&Value>| match part {
        Some(value) => format!("`{}`", excerpt(value.to_string().as_bytes())),
        None => "nothing".to_owned(),
    };
    let place = match path.strip_prefix('.').unwrap_or(&path) {
        "" => String::new(),
        path => format!("`{}` has ", excerpt(path.as_bytes())),
    };
    format!("{place}{} instead of {}", show(parts.0), show(parts.1))
}

type Parts<'a> = (Option<&'a Value>, Option<&'a Value>);

/// Returns the first field or element that differs. Prefers one that differs not only in its order,
/// because a `HashSet` has a random one.
fn different_part<'a>(found: &'a Value, wanted: &'a Value) -> Option<(String, Parts<'a>)> {
    let all: Box<dyn Iterator<Item = (String, Parts<'a>)>> = match (found, wanted) {
        (Value::Object(one), Value::Object(two)) => {
            let keys = one.keys().chain(two.keys());
            Box::new(keys.map(|key| (format!(".{key}"), (one.get(key), two.get(key)))))
        }
        (Value::Array(one), Value::Array(two)) => {
            let indexes = 0..one.len().max(two.len());
            Box::new(indexes.map(|at| (format!("[{at}]"), (one.get(at), two.get(at)))))
        }
        _ => return None,
    };
    let bytes = |part: Option<&Value>| part.map(|part| visible_bytes(part.to_string().as_bytes()));
    let mut reordered = None;
    for (name, (one, two)) in all.filter(|(_, (one, two))| one != two) {
        if bytes(one) != bytes(two) {
            return Some((name, (one, two)));
        }
        reordered.get_or_insert((name, (one, two)));
    }
    reordered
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
/// The number of bytes that a message shows of a value.
const EXCERPT_BYTES: usize = 200;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_difference_shows_both_sides() {
        let expected = r#"around byte 2, `{"b":2}` instead of `{"a":1}`"#;
        assert_eq!(first_difference(br#"{"b":2}"#, br#"{"a":1}"#), expected);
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
}
