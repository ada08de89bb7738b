//! Finds the innermost part in which two trees differ.

use std::collections::BTreeMap;

use rmpv::Value;

use crate::describe;
use crate::tree::{Order, key, text};

/// Returns whether the order of an array in the first tree is without meaning. The argument is the
/// place of the array at each level.
type IsSet<'a> = &'a dyn Fn(&[usize]) -> bool;

/// The parts of both trees that have the same name.
struct Pair<'a> {
    name: String,
    /// The part of the first tree, and its place in its parent.
    found: Option<(usize, &'a Value)>,
    wanted: Option<&'a Value>,
}

pub(crate) fn difference(found: &Value, wanted: &Value, is_set: IsSet<'_>) -> Option<String> {
    if text(found, Order::SortFields) == text(wanted, Order::SortFields) {
        return None;
    }
    search("", &[], found, wanted, is_set)
}

/// Describes the innermost difference between two parts of the trees. Returns `None` if only the
/// order of sets differs. `path` names the parts in the message, and `places` locates `found` in
/// its tree, with one index for each level.
fn search(
    path: &str,
    places: &[usize],
    found: &Value,
    wanted: &Value,
    is_set: IsSet<'_>,
) -> Option<String> {
    let show = |part: &Value| text(part, Order::Keep);

    // Pair the children of both parts, and keep the pairs that differ.
    let mut pairs = match (found, wanted) {
        (Value::Map(found), Value::Map(wanted)) => pair_fields(found, wanted),
        (Value::Array(found), Value::Array(wanted)) if found.len() > 1 && is_set(places) => {
            pair_members(found, wanted)
        }
        (Value::Array(found), Value::Array(wanted)) => pair_elements(found, wanted),
        _ => return Some(describe(path, Some(show(found)), Some(show(wanted)))),
    };
    pairs.retain(|pair| pair.differs(Order::SortFields));

    // Parts that differ only in their order come last, because `is_set` is slow, or may not know.
    pairs.sort_by_cached_key(|pair| !pair.differs(Order::SortFieldsAndElements));

    // Descend into each pair, until one has a real difference or lacks one side.
    for pair in pairs {
        let child_path = format!("{path}{}", pair.name);
        let (Some((place, found_child)), Some(wanted_child)) = (pair.found, pair.wanted) else {
            let found_text = pair.found.map(|(_, child)| show(child));
            return Some(describe(&child_path, found_text, pair.wanted.map(show)));
        };

        let child_places = [places, &[place]].concat();
        let difference = search(&child_path, &child_places, found_child, wanted_child, is_set);
        if difference.is_some() {
            return difference;
        }
    }
    None
}

impl Pair<'_> {
    fn differs(&self, order: Order) -> bool {
        self.found.map(|(_, part)| text(part, order)) != self.wanted.map(|part| text(part, order))
    }
}

/// Pairs the fields of two maps by name.
fn pair_fields<'a>(found: &'a [(Value, Value)], wanted: &'a [(Value, Value)]) -> Vec<Pair<'a>> {
    let named = |(name, value): &'a (Value, Value)| (format!(".{}", key(name)), value);
    let mut unpaired: BTreeMap<String, &Value> = wanted.iter().map(named).collect();

    let mut pairs = Vec::new();
    for (place, (name, value)) in found.iter().map(named).enumerate() {
        let wanted = unpaired.remove(&name);
        pairs.push(Pair { name, found: Some((place, value)), wanted });
    }
    for (name, value) in unpaired {
        pairs.push(Pair { name, found: None, wanted: Some(value) });
    }
    pairs
}

/// Pairs the elements of two lists by index.
fn pair_elements<'a>(found: &'a [Value], wanted: &'a [Value]) -> Vec<Pair<'a>> {
    let pair = |index| Pair {
        name: format!("[{index}]"),
        found: found.get(index).map(|element| (index, element)),
        wanted: wanted.get(index),
    };
    (0..found.len().max(wanted.len())).map(pair).collect()
}

/// Pairs the members of two sets, regardless of their order.
fn pair_members<'a>(found: &'a [Value], wanted: &'a [Value]) -> Vec<Pair<'a>> {
    let sorted = |member| text(member, Order::SortFieldsAndElements);
    let mut unpaired: BTreeMap<String, Vec<&Value>> = BTreeMap::new();
    for member in wanted {
        unpaired.entry(sorted(member)).or_default().push(member);
    }

    // Pair the members that both sets have.
    let mut pairs = Vec::new();
    for (place, member) in found.iter().enumerate() {
        let wanted = unpaired.get_mut(&sorted(member)).and_then(Vec::pop);
        pairs.push(Pair { name: "[]".to_owned(), found: Some((place, member)), wanted });
    }

    // Pair the remaining members with each other, as far as possible.
    let mut missing = unpaired.into_values().flatten();
    for pair in pairs.iter_mut().filter(|pair| pair.wanted.is_none()) {
        pair.wanted = missing.next();
    }
    pairs.extend(missing.map(|member| Pair {
        name: "[]".to_owned(),
        found: None,
        wanted: Some(member),
    }));
    pairs
}
