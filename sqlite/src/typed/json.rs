//! Finds the values in typed commands and responses that JSON would change. They are JSON until
//! data version 11 is active.
//!
//! JSON has only `null` for NaN, infinity and `Some(None)`. In an `Option`, they decode as `None`
//! without an error. So these values are counted before and after a round trip.

use serde::de::DeserializeOwned;
use serde::{Serialize, Serializer, ser};
use serde_json::{Error, Result};

/// Which values must survive the round trip.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Preserve {
    Floats,
    FloatsAndOptions,
}

/// Returns an error if `json`, the encoding of `value`, loses a value that it must `preserve`.
pub(super) fn check<T: Serialize + DeserializeOwned>(
    value: &T,
    json: &[u8],
    preserve: Preserve,
) -> Result<()> {
    let count = |value: &T| {
        let mut counter = Counter { count: 0, preserve };
        value.serialize(&mut counter).map(|_| counter.count)
    };
    let before = count(value)?;
    if before == 0 {
        return Ok(());
    }

    let after = serde_json::from_slice(json).and_then(|decoded| count(&decoded));
    if after.ok() == Some(before) {
        return Ok(());
    }
    Err(ser::Error::custom("JSON cannot represent NaN, infinity or `Some(None)`"))
}

/// Counts the values that become `null` although they are something else. Each method returns
/// whether its value becomes `null`.
struct Counter {
    count: usize,
    preserve: Preserve,
}

impl Counter {
    fn add(&mut self, is_lost: bool) -> bool {
        if is_lost {
            self.count += 1;
        }
        is_lost
    }
}

type Name = &'static str;

macro_rules! leaves {
    ($is_null:literal: $($method:ident($($argument:ty),*))*) => {
        $(fn $method(self $(, _: $argument)*) -> Result<bool> { Ok($is_null) })*
    };
}

macro_rules! containers {
    ($($kind:ident $method:ident($($argument:ty),*))*) => {
        $(type $kind = Self; fn $method(self $(, _: $argument)*) -> Result<Self> { Ok(self) })*
    };
}

macro_rules! elements {
    ($($kind:ident: $($method:ident($($name:ty)?))*;)*) => {$(
        impl ser::$kind for &mut Counter {
            type Ok = bool;
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? value: &T) -> Result<()> {
                value.serialize(&mut **self).map(drop)
            })*

            fn end(self) -> Result<bool> {
                Ok(false)
            }
        }
    )*};
}

impl Serializer for &mut Counter {
    type Ok = bool;
    type Error = Error;

    leaves! { true: serialize_none() serialize_unit() serialize_unit_struct(Name) }
    leaves! { false:
        serialize_bool(bool) serialize_bytes(&[u8]) serialize_char(char) serialize_str(&str)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i128(i128) serialize_u128(u128) serialize_unit_variant(Name, u32, Name)
    }
    containers! {
        SerializeMap serialize_map(Option<usize>)
        SerializeSeq serialize_seq(Option<usize>)
        SerializeStruct serialize_struct(Name, usize)
        SerializeStructVariant serialize_struct_variant(Name, u32, Name, usize)
        SerializeTuple serialize_tuple(usize)
        SerializeTupleStruct serialize_tuple_struct(Name, usize)
        SerializeTupleVariant serialize_tuple_variant(Name, u32, Name, usize)
    }

    fn serialize_f32(self, value: f32) -> Result<bool> {
        Ok(self.add(!value.is_finite()))
    }

    fn serialize_f64(self, value: f64) -> Result<bool> {
        Ok(self.add(!value.is_finite()))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<bool> {
        let is_null = value.serialize(&mut *self)?;
        Ok(self.add(is_null && self.preserve == Preserve::FloatsAndOptions))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> Result<bool> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        _: u32,
        _: Name,
        value: &T,
    ) -> Result<bool> {
        value.serialize(self).map(|_| false)
    }
}

elements! {
    SerializeMap: serialize_key() serialize_value();
    SerializeSeq: serialize_element();
    SerializeStruct: serialize_field(Name);
    SerializeStructVariant: serialize_field(Name);
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
}
