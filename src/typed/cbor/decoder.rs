//! Maps CBOR to serde's data model.

use std::borrow::Cow;

use serde::de::value::MapAccessDeserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer as _, MapAccess, SeqAccess,
    Visitor,
};

use super::items::{Item, Items};
use super::{Decoded, Error, Tally, byte_list};
use crate::typed::Input;

/// Which distinctions the decoder hides from a type, because JSON lacks them.
#[derive(Clone, Copy)]
pub(in crate::typed) struct Reading {
    /// A field with `deserialize_with` often adds the outer `Some` itself, so that null can clear a
    /// value. It then gets one `Some` too many.
    hides_somes: bool,
    /// In an untagged enum, an earlier variant with a `String` accepts bytes that are valid UTF-8.
    /// It does not accept a sequence of numbers, whereas the usual types for bytes do.
    hides_byte_strings: bool,
    /// In a tagged or flattened type, JSON passes all keys as text, so a field with
    /// `deserialize_with` may read them as such, and parse them itself.
    hides_number_keys: bool,
}

impl Reading {
    pub(in crate::typed) const EXACT: Self = Self::from_bits(0);

    /// Returns all combinations that hide something.
    pub(super) fn others() -> impl Iterator<Item = Self> {
        (1..8).map(Self::from_bits)
    }

    pub(super) fn hides_somes(self) -> bool {
        self.hides_somes
    }

    const fn from_bits(bits: u8) -> Self {
        Self {
            hides_byte_strings: bits & 1 != 0,
            hides_somes: bits & 2 != 0,
            hides_number_keys: bits & 4 != 0,
        }
    }
}

pub(in crate::typed) struct Decoder<'de> {
    items: Items<'de>,
    /// An item that was read to decide about an `Option`, and belongs to its content.
    peeked: Option<Item<'de>>,
    reading: Reading,
    /// The number of further levels that the value may have.
    remaining_depth: usize,
    /// The number of `Some`s without a tag since the last item.
    implicit_somes: u32,
    is_in_key: bool,
    /// The options and byte strings so far.
    tally: Tally,
    /// Whether a type has accepted any kind of item. serde does that to skip a field, and to buffer
    /// the content of tagged, untagged and flattened types, whose use the decoder cannot observe.
    has_untyped_items: bool,
}

/// What a type asks for, where that decides how it receives an item.
#[derive(Clone, Copy, PartialEq)]
enum Wanted {
    Any,
    Bytes,
    Integer,
    Other,
    Sequence,
    Text,
}

impl<'de> Decoder<'de> {
    pub(in crate::typed) fn new(input: Input<'de>, max_depth: usize, reading: Reading) -> Self {
        Self {
            items: Items(input),
            peeked: None,
            reading,
            remaining_depth: max_depth,
            implicit_somes: 0,
            is_in_key: false,
            tally: Tally::default(),
            has_untyped_items: false,
        }
    }

    /// Decodes one value, and checks that no bytes follow it.
    pub(in crate::typed) fn read_to_end<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        let value = T::deserialize(&mut *self)?;
        if !self.items.is_at_end()? {
            return Err(Error::new("bytes follow the value"));
        }
        Ok(value)
    }

    /// Returns the number of unread bytes of a value in memory.
    pub(in crate::typed) fn remaining_bytes(&self) -> usize {
        self.items.available_bytes()
    }

    /// Returns the result for a `value` that this decoder has read.
    pub(super) fn decoded<T>(&self, value: T) -> Decoded<T> {
        Decoded { value, may_lack_fields: self.has_untyped_items }
    }

    pub(super) fn tally(&self) -> Tally {
        self.tally
    }

    /// Returns whether the items so far may look different with another [`Reading`].
    pub(super) fn has_other_readings(&self) -> bool {
        self.tally != Tally::default() || self.has_untyped_items
    }

    /// Returns whether a type may have accepted an item as something else.
    pub(super) fn may_have_misread(&self) -> bool {
        self.tally.empty_somes > 0 || (self.tally.byte_strings.count > 0 && self.has_untyped_items)
    }

    /// Returns the next item in the form in which a type that asks for `wanted` receives it.
    fn next(&mut self, wanted: Wanted) -> Result<Item<'de>, Error> {
        self.implicit_somes = 0;
        self.has_untyped_items |= wanted == Wanted::Any;

        let mut item = self.next_stored()?;
        // Only a type that accepts any item has a use for these tags.
        while wanted != Wanted::Any && matches!(item, Item::Extension | Item::Some) {
            item = self.next_stored()?;
        }

        Ok(match item {
            Item::ByteString(bytes)
                if self.reading.hides_byte_strings || wanted == Wanted::Sequence =>
            {
                Item::ByteList(bytes)
            }
            Item::Text(text) if wanted == Wanted::Bytes => {
                Item::ByteString(text.into_owned().into_bytes().into())
            }
            item if self.is_in_key && self.reading.hides_number_keys && wanted == Wanted::Any => {
                convert_key(item, Wanted::Text)
            }
            item if self.is_in_key && matches!(wanted, Wanted::Integer | Wanted::Text) => {
                convert_key(item, wanted)
            }
            item => item,
        })
    }

    /// Returns whether the caller can read the next item directly, because `is_expected` holds for
    /// it. Most items are what their type asks for, and [`next`](Self::next) is much slower.
    #[inline]
    fn begin_expected(
        &mut self,
        is_expected: impl FnOnce(&mut Items<'de>) -> Result<bool, Error>,
    ) -> Result<bool, Error> {
        self.implicit_somes = 0;
        Ok(self.peeked.is_none() && is_expected(&mut self.items)?)
    }

    #[inline]
    fn visit_integer<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value, Error> {
        if self.begin_expected(Items::is_unsigned)? {
            return visitor.visit_u64(self.items.unsigned()?);
        }
        self.visit(Wanted::Integer, visitor)
    }

    #[inline]
    fn visit_text<V: Visitor<'de>>(
        &mut self,
        wanted: Wanted,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if self.begin_expected(Items::is_text)? {
            return self.items.visit_text(visitor);
        }
        self.visit(wanted, visitor)
    }

    #[inline]
    fn visit_sequence<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value, Error> {
        if self.begin_expected(Items::is_array)? {
            let len = self.items.begin_array()?;
            return self.visit_content(len, |content| visitor.visit_seq(content));
        }
        self.visit(Wanted::Sequence, visitor)
    }

    #[inline]
    fn visit_map<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value, Error> {
        if self.begin_expected(Items::is_map)? {
            let len = self.items.begin_map()?;
            return self.visit_content(len, |content| visitor.visit_map(content));
        }
        self.visit(Wanted::Other, visitor)
    }

    #[inline]
    fn next_stored(&mut self) -> Result<Item<'de>, Error> {
        if let Some(item) = self.peeked.take() {
            return Ok(item);
        }
        loop {
            let item = self.items.next()?;
            match &item {
                Item::ByteString(bytes) => self.tally.byte_strings.add(bytes),
                Item::Some => {
                    self.tally.empty_somes += 1;
                    if self.reading.hides_somes {
                        continue;
                    }
                }
                _ => {}
            }
            return Ok(item);
        }
    }

    /// Reads the beginning of an `Option`, and returns whether it has a content.
    fn begin_option(&mut self) -> Result<bool, Error> {
        if self.peeked.is_some() || self.items.may_be_option()? {
            match self.next_stored()? {
                Item::Null => {
                    self.implicit_somes = 0;
                    return Ok(false);
                }
                Item::Some => {}
                content => self.peeked = Some(content),
            }
        }

        // A type such as `struct Chain(Option<Box<Chain>>)` would otherwise recurse without an end,
        // because it reads no item.
        self.implicit_somes += 1;
        if self.implicit_somes > MAX_NESTED_OPTIONS {
            return Err(too_deep());
        }
        Ok(true)
    }

    fn visit<V: Visitor<'de>>(&mut self, wanted: Wanted, visitor: V) -> Result<V::Value, Error> {
        match self.next(wanted)? {
            Item::Array(len) => self.visit_content(len, |content| visitor.visit_seq(content)),
            Item::Bool(value) => visitor.visit_bool(value),
            Item::ByteList(bytes) => byte_list::visit(&bytes, visitor),
            Item::ByteString(Cow::Borrowed(bytes)) => visitor.visit_borrowed_bytes(bytes),
            Item::ByteString(Cow::Owned(bytes)) => visitor.visit_byte_buf(bytes),
            Item::Extension => self.nested(|decoder| visitor.visit_newtype_struct(decoder)),
            Item::F32(value) => visitor.visit_f32(value),
            Item::F64(value) => visitor.visit_f64(value),
            Item::I64(value) => visitor.visit_i64(value),
            Item::I128(value) => visitor.visit_i128(value),
            Item::Map(len) => self.visit_content(len, |content| visitor.visit_map(content)),
            Item::Null => visitor.visit_unit(),
            Item::Some => self.nested(|decoder| visitor.visit_some(decoder)),
            Item::Text(Cow::Borrowed(text)) => visitor.visit_borrowed_str(text),
            Item::Text(Cow::Owned(text)) => visitor.visit_string(text),
            Item::U64(value) => visitor.visit_u64(value),
            Item::U128(value) => visitor.visit_u128(value),
        }
    }

    /// Lets `visit` read the content of an array or a map, and checks that it has read all of it.
    fn visit_content<T>(
        &mut self,
        len: Option<usize>,
        visit: impl FnOnce(&mut Content<'_, 'de>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.nested(|decoder| {
            let mut content = Content { decoder, remaining: len };
            let value = visit(&mut content)?;
            if content.has_next()? {
                return Err(Error::too_many_elements());
            }
            Ok(value)
        })
    }

    fn nested<T>(&mut self, visit: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        self.remaining_depth = self.remaining_depth.checked_sub(1).ok_or_else(too_deep)?;
        let value = visit(self);
        self.remaining_depth += 1;
        value
    }
}

macro_rules! forward {
    ($wanted:ident: $($method:ident($($argument:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(
            self,
            $(_: $argument,)*
            visitor: V,
        ) -> Result<V::Value, Error> {
            self.visit(Wanted::$wanted, visitor)
        }
    )*};
}

macro_rules! direct {
    ($visit:ident: $($method:ident($($argument:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(
            self,
            $(_: $argument,)*
            visitor: V,
        ) -> Result<V::Value, Error> {
            self.$visit(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = Error;

    forward! { Any: deserialize_any() deserialize_ignored_any() }
    forward! { Bytes: deserialize_byte_buf() deserialize_bytes() }
    forward! { Other:
        deserialize_bool() deserialize_char() deserialize_f32()
        deserialize_unit() deserialize_unit_struct(Name)
    }
    direct! { visit_map: deserialize_map() deserialize_struct(Name, &'static [Name]) }
    direct! { visit_sequence:
        deserialize_seq() deserialize_tuple(usize) deserialize_tuple_struct(Name, usize)
    }
    direct! { visit_integer:
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64()
    }

    #[inline]
    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.begin_expected(Items::is_f64)? {
            return visitor.visit_f64(self.items.f64()?);
        }
        self.visit(Wanted::Other, visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.visit_text(Wanted::Other, visitor)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.visit_text(Wanted::Text, visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.visit_text(Wanted::Text, visitor)
    }

    /// Passes small numbers with 128 bits, too, because a visitor may accept nothing else.
    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.next(Wanted::Integer)? {
            Item::I64(value) => visitor.visit_i128(value.into()),
            Item::U64(value) => visitor.visit_i128(value.into()),
            Item::U128(value) => visitor.visit_i128(value.try_into().map_err(Error::new)?),
            other => {
                self.peeked = Some(other);
                self.visit(Wanted::Integer, visitor)
            }
        }
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.next(Wanted::Integer)? {
            Item::U64(value) => visitor.visit_u128(value.into()),
            other => {
                self.peeked = Some(other);
                self.visit(Wanted::Integer, visitor)
            }
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.begin_option()? { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: Name,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if name == RAW_JSON {
            return self.visit(Wanted::Other, visitor);
        }
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: Name,
        _: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let item = if self.begin_expected(Items::is_map)? {
            Item::Map(self.items.begin_map()?)
        } else {
            self.next(Wanted::Other)?
        };
        match item {
            Item::Map(len) => self.visit_content(len, |content| {
                visitor.visit_enum(MapAccessDeserializer::new(content))
            }),
            Item::Text(variant) => visitor.visit_enum(variant.into_deserializer()),
            _ => Err(Error::new("the value is no variant of an enum")),
        }
    }
}

/// The elements of an array, or the entries of a map.
struct Content<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    /// `None` until the marker that ends the container, if it has no length.
    remaining: Option<usize>,
}

impl Content<'_, '_> {
    #[inline]
    fn has_next(&mut self) -> Result<bool, Error> {
        match &mut self.remaining {
            Some(0) => return Ok(false),
            Some(remaining) => *remaining -= 1,
            None if self.decoder.items.take_end_marker()? => {
                self.remaining = Some(0);
                return Ok(false);
            }
            None => {}
        }
        Ok(true)
    }

    /// Each element takes at least one byte, so a corrupt length cannot reserve more memory.
    #[inline]
    fn plausible_len(&self) -> Option<usize> {
        Some(self.remaining?.min(self.decoder.items.available_bytes()))
    }
}

impl<'de> SeqAccess<'de> for Content<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        if !self.has_next()? {
            return Ok(None);
        }
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        self.plausible_len()
    }
}

impl<'de> MapAccess<'de> for Content<'_, 'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        self.decoder.is_in_key = true;
        let key = self.next_element_seed(seed);
        self.decoder.is_in_key = false;
        key
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(&mut *self.decoder)
    }

    fn size_hint(&self) -> Option<usize> {
        self.plausible_len()
    }
}

/// Converts between numbers and text in the key of a map, as JSON does. A type that passes through
/// a `serde_json::Value` depends on that.
fn convert_key(key: Item<'_>, wanted: Wanted) -> Item<'_> {
    match (key, wanted) {
        (Item::I64(number), Wanted::Text) => Item::Text(number.to_string().into()),
        (Item::U64(number), Wanted::Text) => Item::Text(number.to_string().into()),
        (Item::Text(text), Wanted::Integer) => {
            let number = text.parse().map(Item::U64).or_else(|_| text.parse().map(Item::I64));
            number.unwrap_or(Item::Text(text))
        }
        (key, _) => key,
    }
}

fn too_deep() -> Error {
    Error::new("the value is nested too deeply")
}

type Name = &'static str;

/// The name of `serde_json::value::RawValue`. It is written as a struct with its text, and its
/// visitor expects the same.
const RAW_JSON: Name = "$serde_json::private::RawValue";
/// The maximum number of options that directly contain each other.
const MAX_NESTED_OPTIONS: u32 = 128;
