//! Compares the `Debug` texts of values whose encodings are equal, for example because a field has
//! `#[serde(skip)]`.

use std::collections::BTreeMap;
use std::fmt::Debug;

use crate::{describe, first_difference};

/// Describes two values that are not equal. Returns `None` if the only reason can be a NaN, which
/// is not equal to itself.
pub(crate) fn difference<T: Debug>(found: &T, wanted: &T) -> Option<String> {
    let texts = (format!("{found:#?}"), format!("{wanted:#?}"));
    let (one, two) = (fields(&texts.0), fields(&texts.1));
    // The order of the lines does not count, because that of a `HashSet` is random.
    let sorted = |lines: Option<&Vec<&str>>| {
        let mut lines: Vec<String> = lines?.iter().map(|line| (*line).to_owned()).collect();
        lines.sort();
        Some(lines)
    };
    let mut paths = one.keys().chain(two.keys());
    if let Some(path) = paths.find(|path| sorted(one.get(*path)) != sorted(two.get(*path))) {
        return Some(describe(
            path,
            one.get(path).map(|it| join(it)),
            two.get(path).map(|it| join(it)),
        ));
    }
    let (found, wanted) = (format!("{found:?}"), format!("{wanted:?}"));
    if found.contains("NaN") {
        return None;
    }
    Some(match found == wanted {
        true => "they are not equal, although their encodings and `Debug` texts are".to_owned(),
        false => first_difference(found.as_bytes(), wanted.as_bytes()),
    })
}

/// Groups the lines of a pretty `Debug` text by the path of the innermost field that contains them.
fn fields(text: &str) -> BTreeMap<String, Vec<&str>> {
    let mut all: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    // The fields around the current line, with their indentation.
    let mut open: Vec<(usize, &str)> = Vec::new();
    for line in text.lines() {
        let content = line.trim_start();
        let indent = line.len() - content.len();
        let is_end = content.starts_with([')', ']', '}']);
        open.retain(|(outer, _)| *outer < indent || *outer == indent && is_end);
        let is_name = |name: &str| name.matches('"').count().is_multiple_of(2) && !is_end;
        let field = content.split_once(": ").filter(|(name, _)| is_name(name));
        open.extend(field.map(|(name, _)| (indent, name.trim_matches('"'))));
        let path = open.iter().flat_map(|(_, name)| [".", name]).collect();
        all.entry(path).or_default().push(field.map_or(content, |(_, value)| value));
    }
    all
}

fn join(lines: &[&str]) -> String {
    let text = lines.concat().replace(",)", ")").replace(",]", "]").replace(",}", "}");
    text.trim_end_matches(',').to_owned()
}
