//! Compares the `Debug` texts of values whose encodings are equal, for example because a field has
//! `#[serde(skip)]`.

use std::collections::BTreeMap;
use std::fmt::Debug;

use crate::{describe, first_difference};

/// Describes two values that are not equal. Returns `None` if the only reason can be a NaN, which
/// is not equal to itself.
pub(crate) fn difference<T: Debug>(actual: &T, expected: &T) -> Option<String> {
    // Look for the first field whose lines differ.
    let actual_text = format!("{actual:#?}");
    let expected_text = format!("{expected:#?}");
    let actual_fields = fields(&actual_text);
    let expected_fields = fields(&expected_text);
    for path in actual_fields.keys().chain(expected_fields.keys()) {
        let actual_lines = actual_fields.get(path).map(Vec::as_slice);
        let expected_lines = expected_fields.get(path).map(Vec::as_slice);
        // The order of the lines does not count, because a `HashSet` prints them in a random order.
        if actual_lines.map(sorted) != expected_lines.map(sorted) {
            return Some(describe(path, actual_lines.map(join), expected_lines.map(join)));
        }
    }

    // No field explains the difference, so compare the whole texts.
    let actual_line = format!("{actual:?}");
    let expected_line = format!("{expected:?}");
    if actual_line.contains("NaN") {
        None
    } else if actual_line == expected_line {
        Some("they are not equal, although their encodings and `Debug` texts are".to_owned())
    } else {
        Some(first_difference(actual_line.as_bytes(), expected_line.as_bytes()))
    }
}

/// Groups the lines of a pretty `Debug` text by the path of the innermost field that contains them.
fn fields(text: &str) -> BTreeMap<String, Vec<&str>> {
    let mut lines_by_path: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    // The fields around the current line, with their indentation.
    let mut enclosing: Vec<(usize, &str)> = Vec::new();
    for line in text.lines() {
        let content = line.trim_start();
        let indent = line.len() - content.len();

        // Leave the fields that have ended. A closing bracket still belongs to its field.
        let is_end = content.starts_with([')', ']', '}']);
        enclosing.retain(|(outer, _)| *outer < indent || (*outer == indent && is_end));

        // `name: value` begins a field, unless the colon is inside a string.
        let mut value = content;
        if !is_end
            && let Some((name, rest)) = content.split_once(": ")
            && name.matches('"').count().is_multiple_of(2)
        {
            enclosing.push((indent, name.trim_matches('"')));
            value = rest;
        }

        let path = enclosing.iter().flat_map(|(_, name)| [".", name]).collect();
        lines_by_path.entry(path).or_default().push(value);
    }
    lines_by_path
}

fn sorted<'a>(lines: &[&'a str]) -> Vec<&'a str> {
    let mut lines = lines.to_vec();
    lines.sort();
    lines
}

/// Joins the lines of a pretty `Debug` text, without their trailing commas.
fn join(lines: &[&str]) -> String {
    let text = lines.concat().replace(",)", ")").replace(",]", "]").replace(",}", "}");
    text.trim_end_matches(',').to_owned()
}
