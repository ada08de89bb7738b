//! The binary encoding of messages, memberships and logs. `docs/formats.md` describes the layouts.
//!
//! Numbers are little-endian. Lists, texts and bytes begin with their length as a `u32`. A type
//! states its layout once for both directions, with `fields!`, `variants!` or `conversions!`.
//! Decoding never panics, and never allocates memory for a length that it has not checked.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut, TryGetError};

use super::id::{ClusterId, GroupId, LogId, NodeId, RaftId, SessionId};
use super::tick::Tick;
use super::version::Version;

/// A value with an encoding. `Layout` selects an alternative to the type's usual encoding.
pub(crate) trait Field<Layout = ()>: Sized {
    fn write(&self, out: &mut Encoder);

    /// Decodes the value at the beginning of `bytes`, and removes it.
    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError>;
}

/// Collects encoded values. The result has several parts if it shares long payloads.
#[derive(Default)]
pub(crate) struct Encoder {
    parts: Vec<Bytes>,
    /// The part after `parts`.
    pub(crate) open: BytesMut,
    /// The total length of `parts`.
    parts_len: usize,
}

impl Encoder {
    /// Creates an encoder that can copy this number of bytes with one allocation.
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self { open: BytesMut::with_capacity(bytes), ..Self::default() }
    }

    pub(crate) fn put<T: Field>(&mut self, value: &T) -> &mut Self {
        value.write(self);
        self
    }

    /// Adds bytes without their length.
    #[inline]
    pub(crate) fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.open.put_slice(bytes);
        self
    }

    /// Adds the length of a list, a text or a payload.
    pub(crate) fn count(&mut self, count: usize) -> &mut Self {
        self.put(&u32::try_from(count).expect("all lengths are limited to less than 4 GiB"))
    }

    pub(crate) fn list<'a, T: Field + 'a>(&mut self, items: impl ExactSizeIterator<Item = &'a T>) {
        self.count(items.len());
        for item in items {
            item.write(self);
        }
    }

    /// Like [`raw`](Self::raw), but a long payload becomes a separate part instead of being copied.
    pub(crate) fn share(&mut self, payload: &Bytes, copy_below: usize) {
        if payload.len() < copy_below {
            self.open.put_slice(payload);
            return;
        }

        self.parts_len = self.len() + payload.len();
        let preceding = self.open.split().freeze();
        self.parts.extend([preceding, payload.clone()]);
    }

    pub(crate) fn len(&self) -> usize {
        self.parts_len + self.open.len()
    }

    /// Returns all parts except the last one, and the last one, which may be empty.
    pub(crate) fn into_parts(self) -> (Vec<Bytes>, Bytes) {
        (self.parts, self.open.freeze())
    }

    /// Returns the result, which must not [`share`](Self::share) a payload.
    pub(crate) fn into_bytes(self) -> Bytes {
        assert!(self.parts.is_empty(), "only messages and records have several parts");
        self.open.freeze()
    }
}

/// The error of decoding a message.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// A field has an invalid value.
    #[error("{field} has an invalid value")]
    Invalid {
        /// The name of the field.
        field: &'static str,
    },
    /// The message is followed by additional bytes.
    #[error("{bytes} bytes after the end of the message")]
    TrailingBytes {
        /// The number of additional bytes.
        bytes: usize,
    },
    /// The message is incomplete.
    #[error("the message is truncated")]
    Truncated,
    /// The message has an unknown format version.
    #[error("unknown format version {found}")]
    Version {
        /// The version.
        found: u8,
    },
}

impl From<TryGetError> for DecodeError {
    fn from(_: TryGetError) -> Self {
        Self::Truncated
    }
}

pub(crate) fn encode(value: &impl Field) -> Bytes {
    let mut out = Encoder::default();
    value.write(&mut out);
    out.into_bytes()
}

/// Decodes a value that no bytes may follow.
pub(crate) fn decode<T: Field>(mut bytes: Bytes) -> Result<T, DecodeError> {
    let value = read(&mut bytes)?;
    match bytes.len() {
        0 => Ok(value),
        bytes => Err(DecodeError::TrailingBytes { bytes }),
    }
}

/// Decodes the value at the beginning of `bytes`, and removes it.
pub(crate) fn read<T: Field>(bytes: &mut Bytes) -> Result<T, DecodeError> {
    T::read(bytes)
}

/// Reads the length of a list. Each element takes at least `min_bytes` bytes, so an invalid length
/// cannot cause a large allocation.
#[inline]
pub(crate) fn read_count(bytes: &mut Bytes, min_bytes: usize) -> Result<usize, DecodeError> {
    let count = bytes.try_get_u32_le()? as usize;
    if count > bytes.len() / min_bytes { Err(DecodeError::Truncated) } else { Ok(count) }
}

/// Reads the first byte of a format, which must be `expected`.
pub(crate) fn read_version(bytes: &mut Bytes, expected: u8) -> Result<(), DecodeError> {
    let found = read(bytes)?;
    if found == expected { Ok(()) } else { Err(DecodeError::Version { found }) }
}

pub(crate) fn invalid(field: &'static str) -> DecodeError {
    DecodeError::Invalid { field }
}

/// Encodes a struct as its fields, in the given order. `field as Layout` selects a layout.
macro_rules! fields {
    ($type:ty { $($field:ident $(as $layout:ty)?),+ $(,)? }) => {
        impl Field for $type {
            fn write(&self, out: &mut Encoder) {
                $(<_ as Field<$($layout)?>>::write(&self.$field, out);)+
            }

            fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
                Ok(Self { $($field: <_ as Field<$($layout)?>>::read(bytes)?),+ })
            }
        }
    };
}

/// Encodes an enum. Each line has a tag of one byte, the fields after it, and the value that they
/// form. `$name` appears in the error for other tags.
macro_rules! variants {
    ($type:ty, $name:literal {$(
        [$tag:tt $(, $field:ident $(as $layout:ty)?)*]
            => $($path:ident)::+ $({ $($named:tt)* })? $(( $($unnamed:tt)* ))?
    ),+ $(,)?}) => {
        impl Field for $type {
            fn write(&self, out: &mut Encoder) {
                match self {$(
                    $($path)::+ $({ $($named)* })? $(( $($unnamed)* ))? => {
                        out.put::<u8>(&$tag);
                        $(<_ as Field<$($layout)?>>::write($field, out);)*
                    }
                )+}
            }

            fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
                match <u8 as Field>::read(bytes)? {
                    $($tag => {
                        $(let $field = <_ as Field<$($layout)?>>::read(bytes)?;)*
                        Ok($($path)::+ $({ $($named)* })? $(( $($unnamed)* ))?)
                    })+
                    _ => Err(DecodeError::Invalid { field: $name }),
                }
            }
        }
    };
}

/// Declares an enum together with its encoding. Each variant follows its tag, and its fields are
/// encoded in their order. `field: Type as Layout` selects a layout.
macro_rules! tagged_enum {
    ($(#[$meta:meta])* $type:ident, $name:literal {$(
        $(#[$doc:meta])*
        [$tag:tt] $variant:ident $({ $($field:ident: $value:ty $(as $layout:ty)?),+ $(,)? })?,
    )+}) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq)]
        pub(crate) enum $type {
            $($(#[$doc])* $variant $({ $($field: $value),+ })?,)+
        }

        $crate::common::codec::variants! { $type, $name {
            $([$tag $($(, $field $(as $layout)?)+)?] => Self::$variant $({ $($field),+ })?,)+
        }}
    };
}

/// Encodes types as other ones. Each has a conversion to this type, and one back that may fail.
macro_rules! conversions {
    ($($type:ty $(as $layout:ty)? => $stored:ty {
        |$value:ident| $to:expr, |$raw:pat_param| $from:expr $(,)?
    })+) => {$(
        impl Field<$($layout)?> for $type {
            #[inline]
            fn write(&self, out: &mut Encoder) {
                let $value = self;
                out.put::<$stored>(&$to);
            }

            #[inline]
            fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
                let $raw = <$stored as Field>::read(bytes)?;
                $from
            }
        }
    )+};
}

pub(crate) use {conversions, fields, tagged_enum, variants};

macro_rules! numbers {
    ($($type:ty: $get:ident),+) => {$(
        impl Field for $type {
            #[inline]
            fn write(&self, out: &mut Encoder) {
                out.raw(&self.to_le_bytes());
            }

            #[inline]
            fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
                Ok(bytes.$get()?)
            }
        }
    )+};
}

numbers!(u8: try_get_u8, u32: try_get_u32_le, i32: try_get_i32_le, u64: try_get_u64_le);
fields! { LogId { term, index } }
fields! { Version { kontiki, application } }

/// The layout of a time in nanoseconds, instead of milliseconds.
pub(crate) struct Nanos;
/// The layout of an optional number that is never 0, and therefore needs no flag.
pub(crate) struct ZeroIsNone;

conversions! {
    bool => u8 {
        |flag| u8::from(*flag),
        |byte| if byte <= 1 { Ok(byte == 1) } else { Err(invalid("flag")) },
    }
    // A limit that exceeds the range of this system becomes the maximum.
    usize => u64 { |size| *size as u64, |size| Ok(size.try_into().unwrap_or(Self::MAX)) }
    Duration => u64 {
        |time| time.as_millis().try_into().unwrap_or(u64::MAX),
        |millis| Ok(Self::from_millis(millis)),
    }
    Duration as Nanos => u64 {
        |time| time.as_nanos().try_into().unwrap_or(u64::MAX),
        |nanos| Ok(Self::from_nanos(nanos)),
    }
    Tick => u64 { |tick| tick.0, |number| Ok(Self(number)) }
    RaftId => u64 { |id| id.0, |number| Ok(Self(number)) }
    Option<u64> as ZeroIsNone => u64 {
        |number| number.unwrap_or_default(),
        |number| Ok((number != 0).then_some(number)),
    }
    Option<RaftId> as ZeroIsNone => u64 {
        |id| id.map_or(0, |id| id.0),
        |number| Ok(RaftId::new(number)),
    }
    GroupId => u64 { |id| id.0, |number| Ok(Self(number)) }
    ClusterId => [u8; 16] { |id| id.to_bytes(), |id| Ok(Self::from_bytes(id)) }
    SessionId => [u8; 16] { |id| id.to_bytes(), |id| Ok(Self::from_bytes(id)) }
    NodeId => [u8; 16] {
        |id| id.to_bytes(),
        |id| Self::from_bytes(id).map_err(|_| invalid("id of a server")),
    }
}

impl<const N: usize> Field for [u8; N] {
    fn write(&self, out: &mut Encoder) {
        out.raw(self);
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let mut array = [0; N];
        bytes.try_copy_to_slice(&mut array)?;
        Ok(array)
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn write(&self, out: &mut Encoder) {
        out.put(&self.0).put(&self.1);
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        Ok((read(bytes)?, read(bytes)?))
    }
}

/// The decoded value shares the memory of the input.
impl Field for Bytes {
    fn write(&self, out: &mut Encoder) {
        out.count(self.len()).raw(self);
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let len = read_count(bytes, 1)?;
        Ok(bytes.split_to(len))
    }
}

impl Field for String {
    fn write(&self, out: &mut Encoder) {
        out.count(self.len()).raw(self.as_bytes());
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        Self::from_utf8(read::<Bytes>(bytes)?.into()).map_err(|_| invalid("text"))
    }
}

/// The list grows with each decoded element, so its length needs no check.
impl<T: Field> Field for Vec<T> {
    fn write(&self, out: &mut Encoder) {
        out.list(self.iter());
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let count: u32 = read(bytes)?;
        let mut items = Self::new();
        for _ in 0..count {
            items.push(read(bytes)?);
        }
        Ok(items)
    }
}

/// The layout of a last field, which has no length and takes all remaining bytes.
pub(crate) struct Rest;

impl Field<Rest> for Bytes {
    fn write(&self, out: &mut Encoder) {
        out.raw(self);
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        Ok(std::mem::take(bytes))
    }
}

impl<T: Field> Field<Rest> for Vec<T> {
    fn write(&self, out: &mut Encoder) {
        for item in self {
            item.write(out);
        }
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let mut items = Self::new();
        while !bytes.is_empty() {
            items.push(read(bytes)?);
        }
        Ok(items)
    }
}
