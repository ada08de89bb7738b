//! Converts values to trees, and trees to text.

use rmpv::Value;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// What [`text`] sorts, so that its order does not matter in a comparison.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Order {
    Keep,
    SortFields,
    SortFieldsAndElements,
}

/// Returns the tree of a value, with the names of its fields.
pub(crate) fn of(value: &impl Serialize) -> Option<Value> {
    let mut bytes = Vec::new();
    let encoder = rmp_serde::Serializer::new(&mut bytes);
    value.serialize(&mut encoder.with_struct_map().with_human_readable()).ok()?;
    rmpv::decode::read_value(&mut &bytes[..]).ok()
}

pub(crate) fn decode<T: DeserializeOwned>(tree: &Value) -> Option<T> {
    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, tree).ok()?;
    T::deserialize(&mut rmp_serde::Deserializer::new(&bytes[..]).with_human_readable()).ok()
}

/// Returns a copy in which one array is reversed. `at` has its place at each level.
pub(crate) fn reversed(tree: &Value, at: &[usize]) -> Value {
    let mut copy = tree.clone();
    let part = at.iter().try_fold(&mut copy, |part, &place| match part {
        Value::Array(elements) => elements.get_mut(place),
        Value::Map(fields) => fields.get_mut(place).map(|(_, value)| value),
        _ => None,
    });
    if let Some(Value::Array(elements)) = part {
        elements.reverse();
    }
    copy
}

/// Returns a tree as JSON. Bytes become numbers, and all keys become strings.
pub(crate) fn text(tree: &Value, order: Order) -> String {
    match tree {
        Value::Array(elements) => {
            let mut texts: Vec<_> = elements.iter().map(|element| text(element, order)).collect();
            if order == Order::SortFieldsAndElements {
                texts.sort();
            }
            format!("[{}]", texts.join(","))
        }
        Value::Map(fields) => {
            let mut texts: Vec<_> = fields
                .iter()
                .map(|(name, value)| format!("{}:{}", quoted(&key(name)), text(value, order)))
                .collect();
            if order != Order::Keep {
                texts.sort();
            }
            format!("{{{}}}", texts.join(","))
        }
        Value::Binary(bytes) => format!("{bytes:?}").replace(' ', ""),
        Value::F32(number) => format!("{number:?}"),
        Value::F64(number) => format!("{number:?}"),
        Value::Nil => "null".to_owned(),
        scalar => match scalar.as_str() {
            Some(string) => quoted(string),
            None => scalar.to_string(),
        },
    }
}

/// Returns the name of a field, or the key of a map, without quotes.
pub(crate) fn key(key: &Value) -> String {
    match key.as_str() {
        Some(name) => name.to_owned(),
        None => text(key, Order::Keep),
    }
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
