//! Maps serde's data model to CBOR.

use std::convert::Infallible;
use std::io::{self, Write};

use cbor4ii::core::dec::if_major;
use cbor4ii::core::enc::{self, Encode};
use cbor4ii::core::major;
use cbor4ii::core::types::{Array, Bytes, Map, Nothing, Null, Tag};
use serde::{Serialize, Serializer, ser};

use super::{Error, TAG_BYTE_LIST, TAG_EXTENSION, TAG_SOME, byte_list};

/// Counts the parts of a value that JSON or MessagePack may change without an error.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(in crate::typed) struct Tally {
    /// Each `Some` around a null, as in `Some(None)` and `Some(())`.
    pub(in crate::typed) empty_somes: u64,
    pub(super) byte_strings: ByteStrings,
    pub(in crate::typed) non_finite_floats: u64,
    /// The keys of maps that are no text.
    other_keys: u64,
}

#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct ByteStrings {
    pub(super) count: u64,
    total_len: u64,
}

impl ByteStrings {
    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.count += 1;
        self.total_len += bytes.len() as u64;
    }
}

pub(super) struct Encoder<'a> {
    /// Collects small items, so that they need neither a call of `sink` nor a check for errors.
    buffer: Buffer,
    sink: &'a mut dyn Write,
    flushed_bytes: u64,
    /// The number of nested `Some`s whose content begins at the offset `somes_at`. They are written
    /// only if that content is null.
    somes: u64,
    somes_at: u64,
    tally: Tally,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(sink: &'a mut dyn Write) -> Self {
        let buffer = Buffer(Vec::with_capacity(FIRST_CAPACITY));
        Self { buffer, sink, flushed_bytes: 0, somes: 0, somes_at: 0, tally: Tally::default() }
    }

    pub(super) fn finish(mut self) -> io::Result<Tally> {
        self.flush()?;
        Ok(self.tally)
    }

    #[inline]
    fn put(&mut self, item: impl Encode) -> Result<(), Error> {
        Ok(item.encode(&mut self.buffer)?)
    }

    /// Writes an element of a sequence or a map.
    #[inline]
    fn element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        if self.buffer.0.len() >= FLUSH_BYTES {
            self.flush().map_err(Error::new)?;
        }
        value.serialize(self)
    }

    #[inline]
    fn key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        // A key is never flushed before its value, unless it has elements.
        let start = self.offset();
        self.element(key)?;

        let index = start.checked_sub(self.flushed_bytes);
        let first = index.and_then(|index| self.buffer.0.get(index as usize));
        let is_text = first.is_some_and(|first| if_major(*first) == major::STRING);
        self.tally.other_keys += u64::from(!is_text);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.sink.write_all(&self.buffer.0)?;
        self.flushed_bytes += self.buffer.0.len() as u64;
        self.buffer.0.clear();
        Ok(())
    }

    #[inline]
    fn offset(&self) -> u64 {
        self.flushed_bytes + self.buffer.0.len() as u64
    }

    /// Begins a map with one entry, whose key is the name of a variant.
    #[inline]
    fn begin_variant(&mut self, variant: &str) -> Result<(), Error> {
        Map::bounded(1, &mut self.buffer)?;
        self.put(variant)
    }

    /// Begins an array that a marker ends. A hand-written `Serialize` may announce a wrong length,
    /// because JSON ignores it.
    #[inline]
    fn begin_array(&mut self) -> Result<&mut Self, Error> {
        Array::unbounded(&mut self.buffer)?;
        Ok(self)
    }

    /// Like [`begin_array`](Self::begin_array), for a map.
    #[inline]
    fn begin_map(&mut self) -> Result<&mut Self, Error> {
        Map::unbounded(&mut self.buffer)?;
        Ok(self)
    }

    /// Writes the marker that ends an array or a map.
    #[inline]
    fn end_container(&mut self) -> Result<(), Error> {
        Ok(Array::end(&mut self.buffer)?)
    }

    /// Ends a collection that has `written` elements, and whose header has the length `announced`.
    #[inline]
    fn end_collection(&mut self, announced: Option<usize>, written: usize) -> Result<(), Error> {
        match announced {
            None => self.end_container(),
            Some(len) if len == written => Ok(()),
            Some(_) => Err(Error::new("an iterator has announced a wrong length")),
        }
    }

    fn put_byte_list(
        &mut self,
        len: usize,
        items: impl Iterator<Item: Serialize>,
    ) -> Result<(), Error> {
        self.put(Tag(TAG_BYTE_LIST, Nothing))?;
        Bytes::bounded(len, &mut self.buffer)?;

        let start = self.buffer.0.len();
        self.buffer.0.extend(items.map(byte_list::to_byte));
        self.end_collection(Some(len), self.buffer.0.len() - start)
    }
}

macro_rules! scalars {
    ($($method:ident($kind:ty))*) => {$(
        #[inline]
        fn $method(self, value: $kind) -> Result<(), Error> {
            self.put(value)
        }
    )*};
}

/// Types keep their human-readable form, which is serde's default. Otherwise, those that have two
/// forms could not be decoded inside of tagged enums; see
/// <https://github.com/serde-rs/serde/issues/2172>.
impl Serializer for &mut Encoder<'_> {
    type Ok = ();
    type Error = Error;
    type SerializeMap = Self;
    type SerializeSeq = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;

    scalars! {
        serialize_bool(bool) serialize_str(&str)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i128(i128) serialize_u128(u128)
    }

    #[inline]
    fn serialize_f32(self, value: f32) -> Result<(), Error> {
        self.tally.non_finite_floats += u64::from(!value.is_finite());
        self.put(value)
    }

    #[inline]
    fn serialize_f64(self, value: f64) -> Result<(), Error> {
        self.tally.non_finite_floats += u64::from(!value.is_finite());
        self.put(value)
    }

    fn serialize_char(self, value: char) -> Result<(), Error> {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<(), Error> {
        self.tally.byte_strings.add(value);
        self.put(Bytes(value))
    }

    #[inline]
    fn serialize_unit(self) -> Result<(), Error> {
        if self.somes_at == self.offset() {
            for _ in 0..self.somes {
                self.tally.empty_somes += 1;
                self.put(Tag(TAG_SOME, Nothing))?;
            }
        }
        self.put(Null)
    }

    #[inline]
    fn serialize_none(self) -> Result<(), Error> {
        self.serialize_unit()
    }

    /// Adds no bytes to other contents than null, so that a later release can make a field
    /// optional.
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        if self.somes_at != self.offset() {
            self.somes_at = self.offset();
            self.somes = 0;
        }
        self.somes += 1;
        value.serialize(self)
    }

    fn serialize_unit_struct(self, _: Name) -> Result<(), Error> {
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: Name, _: u32, variant: Name) -> Result<(), Error> {
        self.put(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: Name,
        value: &T,
    ) -> Result<(), Error> {
        if name == rmp_serde::MSGPACK_EXT_STRUCT_NAME {
            self.put(Tag(TAG_EXTENSION, Nothing))?;
        }
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        _: u32,
        variant: Name,
        value: &T,
    ) -> Result<(), Error> {
        self.begin_variant(variant)?;
        value.serialize(self)
    }

    #[inline]
    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        self.begin_array()
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        self.begin_array()
    }

    #[inline]
    fn serialize_tuple_struct(self, _: Name, _: usize) -> Result<Self, Error> {
        self.begin_array()
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        _: usize,
    ) -> Result<Self, Error> {
        self.begin_variant(variant)?;
        self.begin_array()
    }

    #[inline]
    fn serialize_map(self, _: Option<usize>) -> Result<Self, Error> {
        self.begin_map()
    }

    #[inline]
    fn serialize_struct(self, _: Name, _: usize) -> Result<Self, Error> {
        self.begin_map()
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        _: usize,
    ) -> Result<Self, Error> {
        self.begin_variant(variant)?;
        self.begin_map()
    }

    /// Writes the length first if it is known, so that the decoder can reserve the memory.
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<(), Error> {
        let items = items.into_iter();
        let len = exact_len(&items);
        match len {
            Some(len) if byte_list::is_byte::<I::Item>() => return self.put_byte_list(len, items),
            Some(len) => Array::bounded(len, &mut self.buffer)?,
            None => Array::unbounded(&mut self.buffer)?,
        }

        let mut written = 0;
        for item in items {
            self.element(&item)?;
            written += 1;
        }
        self.end_collection(len, written)
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> Result<(), Error> {
        let entries = entries.into_iter();
        let len = exact_len(&entries);
        match len {
            Some(len) => Map::bounded(len, &mut self.buffer)?,
            None => Map::unbounded(&mut self.buffer)?,
        }

        let mut written = 0;
        for (key, value) in entries {
            self.key(&key)?;
            self.element(&value)?;
            written += 1;
        }
        self.end_collection(len, written)
    }
}

/// Implements the traits for the content of containers. A method with a `name` writes a field.
macro_rules! containers {
    ($($kind:ident: $method:ident($($name:ident)?);)*) => {$(
        impl ser::$kind for &mut Encoder<'_> {
            type Ok = ();
            type Error = Error;

            #[inline]
            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($name: Name,)?
                value: &T,
            ) -> Result<(), Error> {
                $(self.put($name)?;)?
                self.element(value)
            }

            #[inline]
            fn end(self) -> Result<(), Error> {
                self.end_container()
            }
        }
    )*};
}

containers! {
    SerializeSeq: serialize_element();
    SerializeStruct: serialize_field(name);
    SerializeStructVariant: serialize_field(name);
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
}

impl ser::SerializeMap for &mut Encoder<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.element(value)
    }

    fn end(self) -> Result<(), Error> {
        self.end_container()
    }
}

fn exact_len(items: &impl Iterator) -> Option<usize> {
    let (min, max) = items.size_hint();
    (max == Some(min)).then_some(min)
}

struct Buffer(Vec<u8>);

impl enc::Write for Buffer {
    type Error = Infallible;

    #[inline]
    fn push(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

impl From<enc::Error<Infallible>> for Error {
    #[inline]
    fn from(error: enc::Error<Infallible>) -> Self {
        Self::new(error)
    }
}

type Name = &'static str;

/// Enough for most commands.
const FIRST_CAPACITY: usize = 512;
/// The length from which on the buffer is passed to the sink.
const FLUSH_BYTES: usize = 64 << 10;
