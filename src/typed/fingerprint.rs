//! Hashes a value as serde sees it. `docs/formats.md` describes the result, which servers of all
//! releases and platforms compare.
//!
//! The elements of maps and sequences are added up, so that their order has no effect. serde
//! presents a `HashSet` like a `Vec`, so this cannot be limited to the collections that need it.
//!
//! A field with an empty value has no effect either. A release that only adds a field with such a
//! default therefore has the fingerprints of the previous one.

use std::fmt::Display;

use serde::{Serialize, Serializer, ser};
use twox_hash::XxHash3_64;

/// Returns the fingerprint of a value, or the error of its `Serialize`.
pub(super) fn of<T: Serialize + ?Sized>(value: &T) -> Result<u64, Error> {
    Ok(value.serialize(Hasher)?.hash)
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Error(Box<str>);

impl ser::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        Self(message.to_string().into())
    }
}

#[derive(Clone, Copy)]
struct Hashed {
    hash: u64,
    /// Whether the value is `None`, zero, `false` or empty, or has only such fields.
    is_empty: bool,
}

/// Separates the values of different types. The numbers must never change.
#[derive(Clone, Copy)]
enum Kind {
    Bool = 1,
    Bytes = 2,
    Float = 3,
    Integer = 4,
    Map = 5,
    Negative = 6,
    None = 7,
    Sequence = 8,
    Some = 9,
    Struct = 10,
    Text = 11,
    Tuple = 12,
    Unit = 13,
    Variant = 14,
}

impl Kind {
    #[inline]
    fn with(self, word: u64, is_empty: bool) -> Hashed {
        Hashed { hash: chain(self as u64, word), is_empty }
    }

    #[inline]
    fn with_bytes(self, bytes: &[u8]) -> Hashed {
        self.with(XxHash3_64::oneshot(bytes), bytes.is_empty())
    }
}

/// Extends the hash `before` with a word. It is the output function of SplitMix64, which maps
/// different words to different results.
#[inline]
fn chain(before: u64, word: u64) -> u64 {
    let mut bits = before.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(word);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[inline]
fn of_name(name: &str) -> u64 {
    XxHash3_64::oneshot(name.as_bytes())
}

#[inline]
fn of_variant(variant: &str, content: u64) -> Hashed {
    Kind::Variant.with(chain(of_name(variant), content), false)
}

/// Hashes an integer by its value, whatever its width. `magnitude` is the distance from -1 if the
/// integer is negative.
#[inline]
#[expect(clippy::cast_possible_truncation, reason = "both halves are hashed")]
fn of_integer(kind: Kind, magnitude: u128, is_zero: bool) -> Hashed {
    let low = kind.with(magnitude as u64, is_zero);
    match (magnitude >> 64) as u64 {
        0 => low,
        high => Hashed { hash: chain(low.hash, high), is_empty: false },
    }
}

struct Hasher;

type Name = &'static str;

macro_rules! widen {
    ($($method:ident($type:ty) => $wide:ident;)*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Result<Hashed, Error> {
            self.$wide(value.into())
        }
    )*};
}

impl Serializer for Hasher {
    type Ok = Hashed;
    type Error = Error;
    type SerializeMap = Parts;
    type SerializeSeq = Parts;
    type SerializeStruct = Parts;
    type SerializeStructVariant = Parts;
    type SerializeTuple = Parts;
    type SerializeTupleStruct = Parts;
    type SerializeTupleVariant = Parts;

    widen! {
        serialize_f32(f32) => serialize_f64;
        serialize_i8(i8) => serialize_i128;
        serialize_i16(i16) => serialize_i128;
        serialize_i32(i32) => serialize_i128;
        serialize_i64(i64) => serialize_i128;
        serialize_u8(u8) => serialize_u128;
        serialize_u16(u16) => serialize_u128;
        serialize_u32(u32) => serialize_u128;
        serialize_u64(u64) => serialize_u128;
    }

    #[inline]
    fn serialize_bool(self, value: bool) -> Result<Hashed, Error> {
        Ok(Kind::Bool.with(value.into(), !value))
    }

    #[inline]
    fn serialize_i128(self, value: i128) -> Result<Hashed, Error> {
        match u128::try_from(value) {
            Ok(value) => self.serialize_u128(value),
            Err(_) => Ok(of_integer(Kind::Negative, (value + 1).unsigned_abs(), false)),
        }
    }

    #[inline]
    fn serialize_u128(self, value: u128) -> Result<Hashed, Error> {
        Ok(of_integer(Kind::Integer, value, value == 0))
    }

    #[inline]
    fn serialize_f64(self, value: f64) -> Result<Hashed, Error> {
        // The bits of a NaN depend on the processor.
        let bits = if value.is_nan() { u64::MAX } else { value.to_bits() };
        Ok(Kind::Float.with(bits, bits == 0))
    }

    fn serialize_char(self, value: char) -> Result<Hashed, Error> {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    #[inline]
    fn serialize_str(self, value: &str) -> Result<Hashed, Error> {
        Ok(Kind::Text.with_bytes(value.as_bytes()))
    }

    #[inline]
    fn serialize_bytes(self, value: &[u8]) -> Result<Hashed, Error> {
        Ok(Kind::Bytes.with_bytes(value))
    }

    #[inline]
    fn serialize_none(self) -> Result<Hashed, Error> {
        Ok(Kind::None.with(0, true))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Hashed, Error> {
        Ok(Kind::Some.with(of(value)?, false))
    }

    #[inline]
    fn serialize_unit(self) -> Result<Hashed, Error> {
        Ok(Kind::Unit.with(0, false))
    }

    fn serialize_unit_struct(self, _: Name) -> Result<Hashed, Error> {
        self.serialize_unit()
    }

    #[inline]
    fn serialize_unit_variant(self, _: Name, _: u32, variant: Name) -> Result<Hashed, Error> {
        Ok(of_variant(variant, 0))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: Name,
        value: &T,
    ) -> Result<Hashed, Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        _: u32,
        variant: Name,
        value: &T,
    ) -> Result<Hashed, Error> {
        Ok(of_variant(variant, of(value)?))
    }

    #[inline]
    fn serialize_seq(self, _: Option<usize>) -> Result<Parts, Error> {
        Ok(Parts::new(Kind::Sequence, None))
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Parts, Error> {
        Ok(Parts::new(Kind::Tuple, None))
    }

    #[inline]
    fn serialize_tuple_struct(self, _: Name, _: usize) -> Result<Parts, Error> {
        Ok(Parts::new(Kind::Tuple, None))
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        _: usize,
    ) -> Result<Parts, Error> {
        Ok(Parts::new(Kind::Tuple, Some(variant)))
    }

    #[inline]
    fn serialize_map(self, _: Option<usize>) -> Result<Parts, Error> {
        Ok(Parts::new(Kind::Map, None))
    }

    #[inline]
    fn serialize_struct(self, _: Name, _: usize) -> Result<Parts, Error> {
        Ok(Parts::new(Kind::Struct, None))
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        _: usize,
    ) -> Result<Parts, Error> {
        Ok(Parts::new(Kind::Struct, Some(variant)))
    }
}

/// The elements, entries or fields of a value.
struct Parts {
    kind: Kind,
    variant: Option<Name>,
    content: u64,
    is_empty: bool,
    /// The hash of the key whose value follows.
    key: u64,
}

impl Parts {
    #[inline]
    fn new(kind: Kind, variant: Option<Name>) -> Self {
        Self { kind, variant, content: 0, is_empty: true, key: 0 }
    }

    /// Adds a part whose place among the others has no effect.
    #[inline]
    fn add(&mut self, hash: u64) {
        self.content = self.content.wrapping_add(hash);
        self.is_empty = false;
    }

    fn add_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.add(of(value)?);
        Ok(())
    }

    fn add_field<T: Serialize + ?Sized>(&mut self, name: Name, value: &T) -> Result<(), Error> {
        let value = value.serialize(Hasher)?;
        if !value.is_empty {
            self.add(chain(of_name(name), value.hash));
        }
        Ok(())
    }

    /// Adds the next part of a tuple.
    fn append<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let value = value.serialize(Hasher)?;
        self.content = chain(self.content, value.hash);
        self.is_empty &= value.is_empty;
        Ok(())
    }

    #[inline]
    fn finish(self) -> Hashed {
        let hashed = self.kind.with(self.content, self.is_empty);
        self.variant.map_or(hashed, |variant| of_variant(variant, hashed.hash))
    }
}

macro_rules! parts {
    ($($trait:ident::$method:ident($($name:ident)?) => $add:ident;)*) => {$(
        impl ser::$trait for Parts {
            type Ok = Hashed;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($name: Name,)?
                value: &T,
            ) -> Result<(), Error> {
                self.$add($($name,)? value)
            }

            #[inline]
            fn end(self) -> Result<Hashed, Error> {
                Ok(self.finish())
            }
        }
    )*};
}

parts! {
    SerializeSeq::serialize_element() => add_element;
    SerializeStruct::serialize_field(name) => add_field;
    SerializeStructVariant::serialize_field(name) => add_field;
    SerializeTuple::serialize_element() => append;
    SerializeTupleStruct::serialize_field() => append;
    SerializeTupleVariant::serialize_field() => append;
}

impl ser::SerializeMap for Parts {
    type Ok = Hashed;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key = of(key)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.add(chain(self.key, of(value)?));
        Ok(())
    }

    #[inline]
    fn end(self) -> Result<Hashed, Error> {
        Ok(self.finish())
    }
}

#[cfg(test)]
mod tests;
