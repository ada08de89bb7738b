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
    let differs = text(found, Order::SortFields) != text(wanted, Order::SortFields);
    differs.then(|| search("", &[], found, wanted, is_set)).flatten()
}

/// Describes two different parts. Returns `None` if only the order of sets differs.
fn search(
    path: &str,
    at: &[usize],
    found: &Value,
    wanted: &Value,
    is_set: IsSet<'_>,
) -> Option<String> {
    let show = |part: &Value| text(part, Order::Keep);
    let mut pairs = match (found, wanted) {
        (Value::Map(one), Value::Map(two)) => fields(one, two),
        (Value::Array(one), Value::Array(two)) if one.len() > 1 && is_set(at) => members(one, two),
        (Value::Array(one), Value::Array(two)) => elements(one, two),
        _ => return Some(describe(path, Some(show(found)), Some(show(wanted)))),
    };
    pairs.retain(|pair| pair.differs(Order::SortFields));
    // Parts that differ only in their order come last, because `is_set` is slow, or may not know.
    pairs.sort_by_cached_key(|pair| !pair.differs(Order::SortFieldsAndElements));
    pairs.into_iter().find_map(|Pair { name, found, wanted }| {
        let path = format!("{path}{name}");
        match found.zip(wanted) {
            Some(((place, one), two)) => search(&path, &[at, &[place]].concat(), one, two, is_set),
            None => Some(describe(&path, found.map(|(_, one)| show(one)), wanted.map(show))),
        }
    })
}

impl Pair<'_> {
    fn differs(&self, order: Order) -> bool {
        self.found.map(|(_, one)| text(one, order)) != self.wanted.map(|two| text(two, order))
    }
}

fn fields<'a>(found: &'a [(Value, Value)], wanted: &'a [(Value, Value)]) -> Vec<Pair<'a>> {
    let named = |(name, value): &'a (Value, Value)| (format!(".{}", key(name)), value);
    let mut others: BTreeMap<String, &Value> = wanted.iter().map(named).collect();
    let pair = |(place, (name, value))| {
        let wanted = others.remove(&name);
        Pair { name, found: Some((place, value)), wanted }
    };
    let mut pairs: Vec<Pair<'a>> = found.iter().map(named).enumerate().map(pair).collect();
    pairs.extend(others.into_iter().map(|(name, two)| Pair {
        name,
        found: None,
        wanted: Some(two),
    }));
    pairs
}

fn elements<'a>(found: &'a [Value], wanted: &'a [Value]) -> Vec<Pair<'a>> {
    let pair = |at| Pair {
        name: format!("[{at}]"),
        found: found.get(at).map(|one| (at, one)),
        wanted: wanted.get(at),
    };
    (0..found.len().max(wanted.len())).map(pair).collect()
}

/// Pairs the members that only one of two sets has.
fn members<'a>(found: &'a [Value], wanted: &'a [Value]) -> Vec<Pair<'a>> {
    let sorted = |member| text(member, Order::SortFieldsAndElements);
    let mut others: BTreeMap<String, Vec<&Value>> = BTreeMap::new();
    for member in wanted {
        others.entry(sorted(member)).or_default().push(member);
    }
    let mut pairs = Vec::new();
    for (place, member) in found.iter().enumerate() {
        let wanted = others.get_mut(&sorted(member)).and_then(Vec::pop);
        pairs.push(Pair { name: "[]".to_owned(), found: Some((place, member)), wanted });
    }
    let mut missing = others.into_values().flatten();
    for pair in pairs.iter_mut().filter(|pair| pair.wanted.is_none()) {
        pair.wanted = missing.next();
    }
    pairs.extend(missing.map(|two| Pair { name: "[]".to_owned(), found: None, wanted: Some(two) }));
    pairs
}
