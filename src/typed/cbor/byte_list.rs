//! Reads and writes a `Vec<u8>`, which serde treats as a sequence of separate numbers.

use std::any::type_name;
use std::fmt::Error;

use serde::de::value::U8Deserializer;
use serde::de::{DeserializeSeed, SeqAccess, Visitor};
use serde::ser::Impossible;
use serde::{Serialize, Serializer};

/// Returns whether the items of a sequence are bytes. serde has no specialization, and a borrowed
/// type has no `TypeId`. If a compiler spelled the name differently, the bytes would only take more
/// space.
pub(super) fn is_byte<T>() -> bool {
    type_name::<T>() == "&u8"
}

/// Returns an item for whose type [`is_byte`] holds. The compiler reduces this call to a load.
pub(super) fn to_byte(item: impl Serialize) -> u8 {
    item.serialize(OnlyByte).expect("the item is a `u8`")
}

/// Passes bytes to `visitor` as a sequence, and checks that it has read all of them.
pub(super) fn visit<'de, V: Visitor<'de>>(
    bytes: &[u8],
    visitor: V,
) -> Result<V::Value, super::Error> {
    let mut is_complete = false;
    let value = visitor.visit_seq(Elements { unread: bytes, is_complete: &mut is_complete })?;
    if is_complete { Ok(value) } else { Err(super::Error::too_many_elements()) }
}

/// The visitor owns this sequence, so that its loop keeps the position in a register. With a
/// reference to serde's `SeqDeserializer`, it stores the position after each byte.
struct Elements<'a> {
    unread: &'a [u8],
    is_complete: &'a mut bool,
}

impl<'de> SeqAccess<'de> for Elements<'_> {
    type Error = super::Error;

    #[inline]
    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Self::Error> {
        let Some(byte) = self.unread.split_off_first() else { return Ok(None) };
        seed.deserialize(U8Deserializer::new(*byte)).map(Some)
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        Some(self.unread.len())
    }
}

impl Drop for Elements<'_> {
    #[inline]
    fn drop(&mut self) {
        *self.is_complete = self.unread.is_empty();
    }
}

struct OnlyByte;

type Name = &'static str;
type Unsupported = Impossible<u8, Error>;

macro_rules! reject {
    ($output:ty: $($method:ident($($argument:ty),*))*) => {
        $(fn $method(self $(, _: $argument)*) -> Result<$output, Error> { Err(Error) })*
    };
}

impl Serializer for OnlyByte {
    type Ok = u8;
    type Error = Error;
    type SerializeMap = Unsupported;
    type SerializeSeq = Unsupported;
    type SerializeStruct = Unsupported;
    type SerializeStructVariant = Unsupported;
    type SerializeTuple = Unsupported;
    type SerializeTupleStruct = Unsupported;
    type SerializeTupleVariant = Unsupported;

    #[inline]
    fn serialize_u8(self, byte: u8) -> Result<u8, Error> {
        Ok(byte)
    }

    reject! { u8:
        serialize_bool(bool) serialize_bytes(&[u8]) serialize_char(char) serialize_str(&str)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_f32(f32) serialize_f64(f64)
        serialize_none() serialize_unit()
        serialize_unit_struct(Name) serialize_unit_variant(Name, u32, Name)
    }

    reject! { Unsupported:
        serialize_map(Option<usize>)
        serialize_seq(Option<usize>)
        serialize_struct(Name, usize)
        serialize_struct_variant(Name, u32, Name, usize)
        serialize_tuple(usize)
        serialize_tuple_struct(Name, usize)
        serialize_tuple_variant(Name, u32, Name, usize)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, _: &T) -> Result<u8, Error> {
        Err(Error)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, _: &T) -> Result<u8, Error> {
        Err(Error)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        _: u32,
        _: Name,
        _: &T,
    ) -> Result<u8, Error> {
        Err(Error)
    }
}
