//! Visits the fields of an encoded value, without its type.

use std::fmt::{self, Write as _};
use std::hash::{DefaultHasher, Hash, Hasher as _};

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::state::machine::BoxError;
use crate::typed::format::Stored;

/// One step of the path from the root of a value to one of its parts.
#[derive(Clone, Copy, Default)]
pub(super) struct Step<'a> {
    /// The key of a map, if it is text that the value contains without escapes.
    pub(super) name: Option<&'a str>,
    /// The hash of the path up to here.
    pub(super) path: u64,
    /// The same without the indexes of sequences, whose order may be that of a `HashSet`.
    pub(super) shape: u64,
    /// The hash of this key and its depth alone, which stays if an outer field is renamed.
    pub(super) local: u64,
    /// Like `shape`, but the same for all later keys of a large map, whose values have one type.
    pub(super) group: u64,
}

/// Calls `visit` with the path of each entry of a map that has a name, and with whether it is null.
pub(super) fn for_each<'a>(
    value: Stored<'a>,
    visit: &mut dyn FnMut(&[Step<'a>], bool),
) -> Result<(), BoxError> {
    value.visit(&mut Walk { path: Vec::new(), visit }).map(drop)
}

/// Returns a hash of which fields a value has. It does not depend on their order or their values.
pub(super) fn shape(value: Stored<'_>) -> Result<u64, BoxError> {
    let mut sum = 0_u64;
    for_each(value, &mut |path, is_null| {
        if let Some(field) = path.last()
            && !is_null
        {
            sum = sum.wrapping_add(field.shape);
        }
    })?;
    Ok(sum)
}

/// Returns a path for a message. Its keys may come from clients, so they are escaped and shortened.
pub(super) fn describe(path: &[Step<'_>]) -> String {
    let mut text = String::new();
    for step in path {
        let Some(name) = step.name else {
            text.push_str("[]");
            continue;
        };
        let separator = if text.is_empty() { "" } else { "." };
        let name = &name[..name.floor_char_boundary(MAX_SHOWN_BYTES)];
        // Writing to a string never fails.
        let _ = write!(text, "{separator}{}", name.escape_debug());
    }
    text
}

struct Walk<'v, 'a> {
    path: Vec<Step<'a>>,
    visit: &'v mut dyn FnMut(&[Step<'a>], bool),
}

impl<'a> Walk<'_, 'a> {
    /// Enters the element of a sequence, or a composite key.
    fn enter_element(&mut self, index: u64) {
        let outer = self.path.last().copied().unwrap_or_default();
        self.path.push(Step {
            name: None,
            path: mix(outer.path, index),
            shape: mix(outer.shape, 0),
            local: 0,
            group: mix(outer.group, 0),
        });
    }

    /// Enters the value of the entry with this `index` in its map.
    fn enter_entry(&mut self, key: &Key<'a>, index: u64) {
        let outer = self.path.last().copied().unwrap_or_default();
        let group_part = if index < MAX_SEPARATE_KEYS { key.hash } else { 0 };
        self.path.push(Step {
            name: key.name,
            path: mix(outer.path, key.hash),
            shape: mix(outer.shape, key.hash),
            local: mix(self.path.len() as u64, !key.hash),
            group: mix(outer.group, group_part),
        });
    }
}

/// The result of each part is whether it is null.
impl<'a> DeserializeSeed<'a> for &mut Walk<'_, 'a> {
    type Value = bool;

    fn deserialize<D: Deserializer<'a>>(self, from: D) -> Result<bool, D::Error> {
        from.deserialize_any(self)
    }
}

/// Implements the methods of a visitor for scalars with the function `$result`.
macro_rules! scalars {
    ($result:expr; $($method:ident($kind:ty))*) => {
        $(fn $method<E>(self, value: $kind) -> Result<Self::Value, E> { Ok($result(value)) })*
    };
}

impl<'a> Visitor<'a> for &mut Walk<'_, 'a> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    scalars! { |_| false;
        visit_bool(bool) visit_bytes(&[u8]) visit_f64(f64) visit_str(&str)
        visit_i64(i64) visit_i128(i128) visit_u64(u64) visit_u128(u128)
    }

    fn visit_unit<E>(self) -> Result<bool, E> {
        Ok(true)
    }

    /// `Some(None)` is a value: in a patch, it clears a field.
    fn visit_some<D: Deserializer<'a>>(self, content: D) -> Result<bool, D::Error> {
        self.deserialize(content).map(|_| false)
    }

    fn visit_newtype_struct<D: Deserializer<'a>>(self, content: D) -> Result<bool, D::Error> {
        self.deserialize(content)
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut elements: A) -> Result<bool, A::Error> {
        for index in 0.. {
            self.enter_element(index);
            let element = elements.next_element_seed(&mut *self)?;
            self.path.pop();
            if element.is_none() {
                break;
            }
        }
        Ok(false)
    }

    fn visit_map<A: MapAccess<'a>>(self, mut entries: A) -> Result<bool, A::Error> {
        for index in 0.. {
            let Some(key) = entries.next_key_seed(KeyVisitor { walk: self, index })? else { break };
            self.enter_entry(&key, index);
            let is_null = entries.next_value_seed(&mut *self)?;
            if key.name.is_some() {
                (self.visit)(&self.path, is_null);
            }
            self.path.pop();
        }
        Ok(false)
    }
}

#[derive(Default)]
struct Key<'a> {
    name: Option<&'a str>,
    hash: u64,
}

impl Key<'_> {
    fn unnamed(scalar: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        scalar.hash(&mut hasher);
        Self { name: None, hash: hasher.finish() }
    }
}

/// Reads the key of a map, and visits the fields inside of it. Floats and composite keys all have
/// the same hash.
struct KeyVisitor<'w, 'v, 'a> {
    walk: &'w mut Walk<'v, 'a>,
    index: u64,
}

impl<'a> DeserializeSeed<'a> for KeyVisitor<'_, '_, 'a> {
    type Value = Key<'a>;

    fn deserialize<D: Deserializer<'a>>(self, from: D) -> Result<Key<'a>, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'a> Visitor<'a> for KeyVisitor<'_, '_, 'a> {
    type Value = Key<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any key")
    }

    fn visit_borrowed_str<E>(self, name: &'a str) -> Result<Key<'a>, E> {
        Ok(Key { name: Some(name), ..Key::unnamed(name) })
    }

    scalars! { Key::unnamed;
        visit_bool(bool) visit_bytes(&[u8]) visit_str(&str)
        visit_i64(i64) visit_i128(i128) visit_u64(u64) visit_u128(u128)
    }
    scalars! { |_| Key::default(); visit_f64(f64) }

    fn visit_unit<E>(self) -> Result<Key<'a>, E> {
        Ok(Key::default())
    }

    fn visit_some<D: Deserializer<'a>>(self, content: D) -> Result<Key<'a>, D::Error> {
        self.deserialize(content)
    }

    fn visit_newtype_struct<D: Deserializer<'a>>(self, content: D) -> Result<Key<'a>, D::Error> {
        self.deserialize(content)
    }

    fn visit_seq<A: SeqAccess<'a>>(self, elements: A) -> Result<Key<'a>, A::Error> {
        self.walk.enter_element(self.index);
        self.walk.visit_seq(elements)?;
        self.walk.path.pop();
        Ok(Key::default())
    }

    fn visit_map<A: MapAccess<'a>>(self, entries: A) -> Result<Key<'a>, A::Error> {
        self.walk.enter_element(self.index);
        self.walk.visit_map(entries)?;
        self.walk.path.pop();
        Ok(Key::default())
    }
}

/// Combines two hashes, so that their order matters.
fn mix(outer: u64, inner: u64) -> u64 {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    let product = (outer.wrapping_mul(ODD) ^ inner).wrapping_add(1).wrapping_mul(ODD);
    product ^ (product >> 32)
}

/// The number of keys of one map that may be the fields of a struct. Encoded, both look alike.
const MAX_SEPARATE_KEYS: u64 = 32;
/// The part of a key that a message shows.
const MAX_SHOWN_BYTES: usize = 64;
