//! Reads the items of CBOR, one at a time.

use std::borrow::Cow;
use std::io::{self, BufRead as _};

use cbor4ii::core::dec::{self, Decode, Reference};
use cbor4ii::core::types::{Array, Bytes, Map, Negative, Tag, UncheckedStr};
use cbor4ii::core::{major, marker};
use serde::de::Visitor;

use super::{Error, TAG_BYTE_LIST, TAG_EXTENSION, TAG_SOME};
use crate::typed::Input;

/// A scalar, or the beginning of a value whose content follows.
pub(super) enum Item<'de> {
    /// The length is `None` if a marker ends the array.
    Array(Option<usize>),
    Bool(bool),
    ByteList(Cow<'de, [u8]>),
    ByteString(Cow<'de, [u8]>),
    Extension,
    F32(f32),
    F64(f64),
    I64(i64),
    I128(i128),
    Map(Option<usize>),
    Null,
    Some,
    Text(Cow<'de, str>),
    U64(u64),
    U128(u128),
}

/// The items of a value. No length in the input causes a larger allocation than the bytes that
/// really follow.
pub(super) struct Items<'de>(pub(super) Input<'de>);

impl<'de> Items<'de> {
    #[inline]
    pub(super) fn next(&mut self) -> Result<Item<'de>, Error> {
        let first = self.peek()?;
        Ok(match dec::if_major(first) {
            major::UNSIGNED => Item::U64(self.unsigned()?),
            major::NEGATIVE => negative(Negative::<u64>::decode(self)?.0.into())?,
            major::BYTES => Item::ByteString(self.byte_string()?),
            major::STRING => Item::Text(self.text()?),
            major::ARRAY => Item::Array(self.begin_array()?),
            major::MAP => Item::Map(self.begin_map()?),
            major::TAG => self.tagged()?,
            _ => self.simple(first)?,
        })
    }

    /// Returns whether the next item is null, or has a tag, which may be that of `Some`.
    #[inline]
    pub(super) fn may_be_option(&mut self) -> Result<bool, Error> {
        let first = self.peek()?;
        Ok(first == marker::NULL || first == LONG_TAG)
    }

    #[inline]
    pub(super) fn is_array(&mut self) -> Result<bool, Error> {
        Ok(dec::if_major(self.peek()?) == major::ARRAY)
    }

    #[inline]
    pub(super) fn is_map(&mut self) -> Result<bool, Error> {
        Ok(dec::if_major(self.peek()?) == major::MAP)
    }

    #[inline]
    pub(super) fn is_f64(&mut self) -> Result<bool, Error> {
        Ok(self.peek()? == marker::F64)
    }

    #[inline]
    pub(super) fn is_text(&mut self) -> Result<bool, Error> {
        Ok(dec::if_major(self.peek()?) == major::STRING)
    }

    #[inline]
    pub(super) fn is_unsigned(&mut self) -> Result<bool, Error> {
        Ok(dec::if_major(self.peek()?) == major::UNSIGNED)
    }

    #[inline]
    pub(super) fn begin_array(&mut self) -> Result<Option<usize>, Error> {
        Ok(Array::len(self)?)
    }

    #[inline]
    pub(super) fn begin_map(&mut self) -> Result<Option<usize>, Error> {
        Ok(Map::len(self)?)
    }

    #[inline]
    pub(super) fn f64(&mut self) -> Result<f64, Error> {
        Ok(f64::decode(self)?)
    }

    #[inline]
    pub(super) fn unsigned(&mut self) -> Result<u64, Error> {
        Ok(u64::decode(self)?)
    }

    /// Passes a text to `visitor`. A stream lends it from its buffer if all of it is there, so that
    /// the names of fields need no allocation.
    pub(super) fn visit_text<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value, Error> {
        if let Input::Stream(stream) = &mut self.0 {
            let mut buffered = Items(Input::Bytes(stream.buffer()));
            if let Ok(text) = buffered.text() {
                let len = stream.buffer().len() - buffered.available_bytes();
                let value = visitor.visit_str(&text);
                stream.consume(len);
                return value;
            }
        }

        match self.text()? {
            Cow::Borrowed(text) => visitor.visit_borrowed_str(text),
            Cow::Owned(text) => visitor.visit_string(text),
        }
    }

    /// Reads the marker that ends an array or a map, if it is next.
    #[inline]
    pub(super) fn take_end_marker(&mut self) -> Result<bool, Error> {
        Ok(dec::is_break(self)?)
    }

    pub(super) fn is_at_end(&mut self) -> Result<bool, Error> {
        Ok(self.0.fill_buf().map_err(Error::new)?.is_empty())
    }

    /// Returns the number of unread bytes that are in memory.
    #[inline]
    pub(super) fn available_bytes(&self) -> usize {
        match &self.0 {
            Input::Bytes(bytes) => bytes.len(),
            Input::Stream(stream) => stream.buffer().len(),
        }
    }

    #[inline]
    fn peek(&mut self) -> Result<u8, Error> {
        let bytes = dec::Read::fill(self, 1).map_err(Error::new)?;
        bytes.as_ref().first().copied().ok_or_else(|| Error::new(INCOMPLETE))
    }

    #[inline]
    fn text(&mut self) -> Result<Cow<'de, str>, Error> {
        Ok(match UncheckedStr::<Cow<'de, [u8]>>::decode(self)?.0 {
            Cow::Borrowed(bytes) => str::from_utf8(bytes).map_err(Error::new)?.into(),
            Cow::Owned(bytes) => String::from_utf8(bytes).map_err(Error::new)?.into(),
        })
    }

    fn byte_string(&mut self) -> Result<Cow<'de, [u8]>, Error> {
        Ok(Bytes::<Cow<'de, [u8]>>::decode(self)?.0)
    }

    fn tagged(&mut self) -> Result<Item<'de>, Error> {
        match Tag::tag(self)? {
            TAG_POSITIVE => Ok(Item::U128(self.large_number()?)),
            TAG_NEGATIVE => negative(self.large_number()?),
            TAG_BYTE_LIST => Ok(Item::ByteList(self.byte_string()?)),
            TAG_SOME => Ok(Item::Some),
            TAG_EXTENSION => Ok(Item::Extension),
            other => Err(Error::new(format!("the value has the unknown tag {other}"))),
        }
    }

    fn large_number(&mut self) -> Result<u128, Error> {
        let digits = self.byte_string()?;
        if digits.len() > size_of::<u128>() {
            return Err(Error::new(TOO_LARGE));
        }
        Ok(digits.iter().fold(0, |number, digit| number << 8 | u128::from(*digit)))
    }

    #[inline]
    fn simple(&mut self, first: u8) -> Result<Item<'de>, Error> {
        match first {
            marker::F32 => Ok(Item::F32(f32::decode(self)?)),
            marker::F64 => Ok(Item::F64(self.f64()?)),
            marker::NULL => {
                dec::Read::advance(self, 1);
                Ok(Item::Null)
            }
            _ => Ok(Item::Bool(bool::decode(self)?)),
        }
    }
}

impl<'de> dec::Read<'de> for Items<'de> {
    type Error = io::Error;

    #[inline]
    fn fill<'short>(&'short mut self, _want: usize) -> io::Result<Reference<'de, 'short>> {
        match &mut self.0 {
            Input::Bytes(bytes) => Ok(Reference::Long(bytes)),
            Input::Stream(stream) => stream.fill_buf().map(Reference::Short),
        }
    }

    #[inline]
    fn advance(&mut self, count: usize) {
        match &mut self.0 {
            Input::Bytes(bytes) => *bytes = &bytes[count..],
            Input::Stream(stream) => stream.consume(count),
        }
    }
}

impl From<dec::Error<io::Error>> for Error {
    #[cold]
    fn from(error: dec::Error<io::Error>) -> Self {
        match error {
            dec::Error::Eof { .. } => Self::new(INCOMPLETE),
            dec::Error::Read(error) => Self::new(error),
            error => Self::new(format!("the value is no valid CBOR: {error}")),
        }
    }
}

/// Returns the number that CBOR stores as its distance from -1.
fn negative<'de>(distance: u128) -> Result<Item<'de>, Error> {
    let number = -1 - i128::try_from(distance).map_err(|_| Error::new(TOO_LARGE))?;
    Ok(i64::try_from(number).map_or(Item::I128(number), Item::I64))
}

/// The first byte of a tag with 16 bits, such as [`TAG_SOME`].
const LONG_TAG: u8 = 0xd9;
/// The tags of integers beyond 64 bits (RFC 8949).
const TAG_POSITIVE: u64 = 2;
const TAG_NEGATIVE: u64 = 3;

const INCOMPLETE: &str = "the value is incomplete";
const TOO_LARGE: &str = "a number has more than 128 bits";
