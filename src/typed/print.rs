//! Prints an encoded value as JSON, without its type.

use std::fmt::{self, Display, Write as _};

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::format::{Depth, Format, Stored};

/// Returns a command or a response as JSON, or `None` if the bytes are no typed value.
///
/// Bytes become numbers. Keys, NaN and infinity become strings, and `Some(None)` becomes `null`.
#[must_use]
pub fn to_json(bytes: &[u8]) -> Option<String> {
    let stored = Stored::parse(bytes, Depth::Command).ok()?;
    if stored.first_value_len().ok()? < stored.body.len() {
        return None;
    }
    if stored.format == Format::Json {
        return String::from_utf8(stored.body.to_vec()).ok();
    }

    let mut json = String::new();
    stored.visit(Printer { json: &mut json, is_key: false }).ok()?;
    Some(json)
}

struct Printer<'a> {
    json: &'a mut String,
    /// Whether this value is a part of a key. Keys inside of it are not quoted again, because each
    /// level would double the escapes.
    is_key: bool,
}

impl Printer<'_> {
    fn print<E>(self, value: impl Display) -> Result<(), E> {
        // Writing to a string never fails.
        let _ = write!(self.json, "{value}");
        Ok(())
    }

    fn nested(&mut self) -> Printer<'_> {
        Printer { json: self.json, is_key: self.is_key }
    }

    /// Ends a list in which a comma follows each element.
    fn close(self, bracket: char) {
        if self.json.ends_with(',') {
            self.json.pop();
        }
        self.json.push(bracket);
    }
}

impl<'de> DeserializeSeed<'de> for Printer<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        from.deserialize_any(self)
    }
}

macro_rules! literals {
    ($($method:ident($kind:ty))*) => {
        $(fn $method<E>(self, value: $kind) -> Result<(), E> { self.print(value) })*
    };
}

macro_rules! floats {
    ($($method:ident($kind:ty))*) => {$(
        fn $method<E>(self, value: $kind) -> Result<(), E> {
            let quote = if value.is_finite() { "" } else { "\"" };
            self.print(format_args!("{quote}{value:?}{quote}"))
        }
    )*};
}

impl<'de> Visitor<'de> for Printer<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    literals! { visit_bool(bool) visit_i64(i64) visit_i128(i128) visit_u64(u64) visit_u128(u128) }
    floats! { visit_f32(f32) visit_f64(f64) }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        self.print(serde_json::Value::from(text))
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<(), E> {
        self.print(format!("{bytes:?}").replace(' ', ""))
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        self.print("null")
    }

    fn visit_some<D: Deserializer<'de>>(self, content: D) -> Result<(), D::Error> {
        self.deserialize(content)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, content: D) -> Result<(), D::Error> {
        self.deserialize(content)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<(), A::Error> {
        self.json.push('[');
        while elements.next_element_seed(self.nested())?.is_some() {
            self.json.push(',');
        }
        self.close(']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        self.json.push('{');
        let mut key = String::new();
        while entries.next_key_seed(Printer { json: &mut key, is_key: true })?.is_some() {
            if !key.starts_with('"') && !self.is_key {
                key = serde_json::Value::from(key).to_string();
            }
            self.json.extend(key.drain(..));
            self.json.push(':');

            entries.next_value_seed(self.nested())?;
            self.json.push(',');
        }
        self.close('}');
        Ok(())
    }
}
