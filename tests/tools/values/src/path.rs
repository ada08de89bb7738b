//! Finds the innermost part in which two trees differ.

use std::collections::BTreeMap;

use rmpv::Value;

use crate::describe;
use crate::tree::{Order, key, text};

/// Returns whether an array in the actual tree is a set, whose order has no meaning. The argument
/// has the child indexes that lead from the root to the array.
type IsSet<'a> = &'a dyn Fn(&[usize]) -> bool;

/// The parts of both trees that have the same name.
struct Pair<'a> {
    name: String,
    /// The part of the actual tree, and its index in its parent.
    actual: Option<(usize, &'a Value)>,
    expected: Option<&'a Value>,
}

pub(crate) fn difference(actual: &Value, expected: &Value, is_set: IsSet<'_>) -> Option<String> {
    if text(actual, Order::SortFields) == text(expected, Order::SortFields) {
        return None;
    }
    search("", &[], actual, expected, is_set)
}

/// Describes the innermost difference between two unequal subtrees of serialized values. Returns
/// `None` if they differ only in the order of set members.
///
/// `path` names the subtrees in the message, as in `.seats[7]`. Sets and lists are both serialized
/// as arrays, so `is_set` tells them apart. It takes an `index_path`: the child indexes that lead
/// from the root to `actual`.
fn search(
    path: &str,
    index_path: &[usize],
    actual: &Value,
    expected: &Value,
    is_set: IsSet<'_>,
) -> Option<String> {
    let show = |subtree: &Value| text(subtree, Order::Keep);

    // Pair the children of both subtrees, and keep the pairs that differ.
    let mut pairs = match (actual, expected) {
        (Value::Map(actual), Value::Map(expected)) => pair_fields(actual, expected),
        // With fewer than two elements, `actual` has no order that could matter.
        (Value::Array(actual), Value::Array(expected))
            if actual.len() > 1 && is_set(index_path) =>
        {
            pair_members(actual, expected)
        }
        (Value::Array(actual), Value::Array(expected)) => pair_elements(actual, expected),
        // Other values, and values of different types, are reported as a whole.
        _ => return Some(describe(path, Some(show(actual)), Some(show(expected)))),
    };
    pairs.retain(|pair| pair.differs(Order::SortFields));

    // Try last the pairs that differ only in the order of array elements. Their result depends on
    // `is_set`, which is slow and may not recognize a set.
    pairs.sort_by_cached_key(|pair| !pair.differs(Order::SortFieldsAndElements));

    // Descend into each pair, until one has a real difference or lacks one side.
    for pair in pairs {
        let child_path = format!("{path}{}", pair.name);
        let (Some((child_index, actual_child)), Some(expected_child)) =
            (pair.actual, pair.expected)
        else {
            let actual_text = pair.actual.map(|(_, child)| show(child));
            return Some(describe(&child_path, actual_text, pair.expected.map(show)));
        };

        let child_index_path = [index_path, &[child_index]].concat();
        let difference =
            search(&child_path, &child_index_path, actual_child, expected_child, is_set);
        if difference.is_some() {
            return difference;
        }
    }
    None
}

impl Pair<'_> {
    fn differs(&self, order: Order) -> bool {
        self.actual.map(|(_, part)| text(part, order))
            != self.expected.map(|part| text(part, order))
    }
}

/// Pairs the fields of two maps by name.
fn pair_fields<'a>(actual: &'a [(Value, Value)], expected: &'a [(Value, Value)]) -> Vec<Pair<'a>> {
    let named = |(name, value): &'a (Value, Value)| (format!(".{}", key(name)), value);
    let mut unpaired: BTreeMap<String, &Value> = expected.iter().map(named).collect();

    let mut pairs = Vec::new();
    for (child_index, (name, value)) in actual.iter().map(named).enumerate() {
        let expected = unpaired.remove(&name);
        pairs.push(Pair { name, actual: Some((child_index, value)), expected });
    }
    for (name, value) in unpaired {
        pairs.push(Pair { name, actual: None, expected: Some(value) });
    }
    pairs
}

/// Pairs the elements of two lists by index.
fn pair_elements<'a>(actual: &'a [Value], expected: &'a [Value]) -> Vec<Pair<'a>> {
    let pair = |index| Pair {
        name: format!("[{index}]"),
        actual: actual.get(index).map(|element| (index, element)),
        expected: expected.get(index),
    };
    (0..actual.len().max(expected.len())).map(pair).collect()
}

/// Pairs the members of two sets, regardless of their order.
fn pair_members<'a>(actual: &'a [Value], expected: &'a [Value]) -> Vec<Pair<'a>> {
    let sorted = |member| text(member, Order::SortFieldsAndElements);
    let mut unpaired: BTreeMap<String, Vec<&Value>> = BTreeMap::new();
    for member in expected {
        unpaired.entry(sorted(member)).or_default().push(member);
    }

    // Pair the members that both sets have.
    let mut pairs = Vec::new();
    for (child_index, member) in actual.iter().enumerate() {
        let expected = unpaired.get_mut(&sorted(member)).and_then(Vec::pop);
        pairs.push(Pair { name: "[]".to_owned(), actual: Some((child_index, member)), expected });
    }

    // Pair the remaining members with each other, as far as possible.
    let mut missing = unpaired.into_values().flatten();
    for pair in pairs.iter_mut().filter(|pair| pair.expected.is_none()) {
        pair.expected = missing.next();
    }
    pairs.extend(missing.map(|member| Pair {
        name: "[]".to_owned(),
        actual: None,
        expected: Some(member),
    }));
    pairs
}
