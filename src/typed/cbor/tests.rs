//! Values that must survive the default format, and bytes that it must reject.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::io::{BufReader, Read};
use std::marker::PhantomData;
use std::net::IpAddr;

use bytes::Bytes;
use serde::de::{DeserializeOwned, Visitor};
use serde::ser::{Error as _, SerializeStruct as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use crate::state::machine::BoxError;
use crate::typed::{Input, State, format};

fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    <()>::encode(value, &mut bytes).unwrap();
    bytes
}

fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
    <()>::decode(Input::Bytes(bytes))
}

fn decode_state<T: Serialize + DeserializeOwned>(mut bytes: &[u8]) -> Result<T, BoxError> {
    <()>::decode(Input::Stream(BufReader::new(&mut bytes as &mut dyn Read)))
}

fn with_header(body: &[u8]) -> Vec<u8> {
    [b"\xc1\x02\x01\0\0\0", body].concat()
}

#[track_caller]
fn assert_kept<T: Debug + PartialEq + Serialize + DeserializeOwned>(value: T) {
    assert_eq!(decode::<T>(&encode(&value)).unwrap(), value);
}

/// serde decodes the content of this type from a buffer of its own.
#[derive(Debug, Deserialize, PartialEq, Serialize)]
#[serde(tag = "type")]
enum Tagged<T> {
    Put { value: T },
}

#[derive(Debug, Deserialize, PartialEq, Serialize)]
enum Command {
    Set { key: String, value: Bytes, list: Vec<u8>, old: Option<Option<u8>>, sum: u128 },
}

fn command() -> Command {
    let value = Bytes::from_static(b"\xff");
    Command::Set { key: "k".into(), value, list: vec![200], old: Some(None), sum: 1 << 64 }
}

#[test]
fn encoding_does_not_change() {
    let bytes = with_header(
        b"\xa1\x63Set\xbf\x63key\x61k\x65value\x41\xff\x64list\xd8\x40\x41\xc8\
          \x63old\xd9\xc1\x50\xf6\x63sum\xc2\x49\x01\0\0\0\0\0\0\0\0\xff",
    );
    assert_eq!(encode(&command()), bytes);
    assert_eq!(decode::<Command>(&bytes).unwrap(), command());
    assert_eq!(format::decode_cbor_stream::<Command>(&mut &bytes[..]).unwrap(), command());
}

#[test]
fn stored_json_and_message_pack_keep_their_meaning() {
    type Entry = BTreeMap<u8, (Bytes, Option<Option<u8>>)>;
    let entry = Entry::from([(7, (Bytes::from_static(b"\xff"), None))]);
    assert_eq!(decode::<Entry>(br#"{"7":[[255],null]}"#).unwrap(), entry);
    assert_eq!(decode::<Entry>(b"\xc1\x01\x81\x07\x92\xc4\x01\xff\xc0").unwrap(), entry);
    assert!(decode::<Entry>(b"\xc1\x01\x80\xc0").is_err());
    assert!(decode::<Entry>(b"{} {}").is_err());
}

#[test]
fn stream_may_end_its_buffer_at_any_byte() {
    let bytes = encode(&command());
    for len in 0..bytes.len() {
        let (first, rest) = bytes.split_at(len);
        let decoded = format::decode_cbor_stream::<Command>(&mut first.chain(rest));
        assert_eq!(decoded.unwrap(), command());
    }
}

#[test]
fn list_of_bytes_must_fit_into_an_array() {
    let bytes = encode(&vec![1_u8, 2, 3]);
    assert_eq!(decode::<[u8; 3]>(&bytes).unwrap(), [1, 2, 3]);
    decode::<[u8; 2]>(&bytes).unwrap_err();
    decode::<[u8; 4]>(&bytes).unwrap_err();
}

#[test]
fn list_of_bytes_takes_one_byte_for_each() {
    let list = vec![200_u8; 100_000];
    assert!(encode(&list).len() < 100_020);
    assert_kept(Tagged::Put { value: list });
}

#[test]
fn untagged_enum_tells_bytes_from_text() {
    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    #[serde(untagged)]
    enum Payload {
        Nothing(PhantomData<u8>),
        Text(String),
        Binary(Bytes),
    }

    let binary = || Payload::Binary("text".into());
    assert_kept([Payload::Nothing(PhantomData), Payload::Text("text".into()), binary()]);
    assert_kept(Tagged::Put { value: (binary(), Some(None::<u8>)) });
}

#[test]
fn type_that_accepts_only_byte_strings_survives_in_a_tagged_enum() {
    #[derive(Debug, PartialEq)]
    struct Strict(Vec<u8>);
    impl Serialize for Strict {
        fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            to.serialize_bytes(&self.0)
        }
    }
    impl<'de> Deserialize<'de> for Strict {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            from.deserialize_bytes(Self(Vec::new()))
        }
    }
    impl Visitor<'_> for Strict {
        type Value = Self;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("bytes")
        }
        fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Self, E> {
            Ok(Self(bytes.to_vec()))
        }
    }

    assert_kept(Tagged::Put { value: Strict(b"text".to_vec()) });
}

/// This is how a patch clears a field in JSON.
#[test]
fn field_that_adds_its_own_some_survives() {
    fn some<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<T>, D::Error> {
        T::deserialize(from).map(Some)
    }
    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    #[serde(bound(deserialize = "T: Deserialize<'de>"))]
    struct Patch<T> {
        #[serde(default, deserialize_with = "some", skip_serializing_if = "Option::is_none")]
        phone: Option<Option<T>>,
    }

    assert_kept(Patch::<String> { phone: Some(None) });
    assert_kept(Patch::<Value> { phone: Some(None) });
    assert_kept(Tagged::Put { value: Patch::<String> { phone: Some(None) } });
}

#[test]
fn added_field_with_bytes_changes_no_other_field() {
    fn some<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Option<u8>>, D::Error> {
        Option::deserialize(from).map(Some)
    }
    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    #[serde(untagged)]
    enum Payload {
        Text(String),
        Binary(Bytes),
    }
    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    struct Old {
        #[serde(deserialize_with = "some")]
        age: Option<Option<u8>>,
        payload: Payload,
    }
    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    struct New {
        #[serde(flatten)]
        old: Old,
        #[serde(default)]
        photo: Bytes,
    }

    let old = || Old { age: Some(None), payload: Payload::Binary("text".into()) };
    let new = New { old: old(), photo: Bytes::new() };
    assert_eq!(decode::<Old>(&encode(&new)).unwrap(), old());
    assert_eq!(decode::<New>(&encode(&old())).unwrap(), new);
}

#[test]
fn tagged_type_may_parse_its_keys_from_text() {
    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    #[serde(from = "BTreeMap<String, u8>")]
    struct Counts(BTreeMap<u32, u8>);
    impl From<BTreeMap<String, u8>> for Counts {
        fn from(counts: BTreeMap<String, u8>) -> Self {
            Self(counts.into_iter().map(|(key, count)| (key.parse().unwrap(), count)).collect())
        }
    }

    assert_kept(Tagged::Put { value: Counts([(7, 1)].into()) });
}

#[test]
fn older_format_must_keep_the_type_of_keys() {
    let map = rmpv::Value::Map(vec![(7.into(), 1.into())]);
    let bytes = crate::typed::compatible::encode(&map, 1, usize::MAX).unwrap();
    assert_eq!(decode::<rmpv::Value>(&bytes).unwrap(), map);
}

#[test]
fn types_that_rely_on_the_habits_of_json_survive() {
    /// Announces a wrong number of fields, and is decoded through a `Value`.
    #[derive(Debug, PartialEq)]
    struct ByHand(BTreeMap<u64, u8>);
    impl Serialize for ByHand {
        fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            let mut fields = to.serialize_struct("ByHand", 3)?;
            fields.serialize_field("counts", &self.0)?;
            fields.end()
        }
    }
    impl<'de> Deserialize<'de> for ByHand {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            let mut fields = Value::deserialize(from)?;
            Ok(Self(serde_json::from_value(fields["counts"].take()).unwrap()))
        }
    }

    assert_kept(ByHand([(7, 1)].into()));
    assert_kept(Tagged::Put { value: IpAddr::from([127, 0, 0, 1]) });
    assert_kept(Some(json!({"list": [null, -1, 1.5, "text"]})));
    assert_eq!(decode::<BTreeMap<i8, u8>>(&encode(&json!({"-7": 1}))).unwrap(), [(-7, 1)].into());
}

#[test]
fn raw_json_survives() {
    let raw = serde_json::value::RawValue::from_string(r#"{"a": 1.0}"#.into()).unwrap();
    let decoded = decode::<Box<serde_json::value::RawValue>>(&encode(&raw)).unwrap();
    assert_eq!(decoded.get(), raw.get());
}

#[test]
fn extension_of_message_pack_survives() {
    assert_kept(rmpv::Value::Array(vec![rmpv::Value::Ext(5, vec![1]), b"text"[..].into()]));
}

#[test]
fn later_release_may_make_a_field_optional_or_wider() {
    let bytes = encode(&(7_u8, 0.5_f32, vec![1_u8], "text"));
    let later: (Option<u128>, f64, Bytes, Option<String>) = decode(&bytes).unwrap();
    assert_eq!(later, (Some(7), 0.5, vec![1].into(), Some("text".into())));
}

#[test]
fn errors_name_the_field() {
    struct Poisoned;
    impl Serialize for Poisoned {
        fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
            Err(S::Error::custom("poisoned"))
        }
    }
    let error = <()>::encode(&BTreeMap::from([("tea", [Poisoned])]), Vec::new()).unwrap_err();
    assert_eq!(error.to_string(), "tea[0]: poisoned");

    let prices = json!({"tea": [1, "two"]});
    for bytes in [encode(&prices), serde_json::to_vec(&prices).unwrap()] {
        let error = decode_state::<BTreeMap<String, Vec<f64>>>(&bytes).unwrap_err().to_string();
        assert!(error.starts_with("tea[1]: invalid type: string"), "{error}");
    }
}

#[test]
fn invalid_bytes_are_errors() {
    let bytes = encode(&command());
    for len in 0..bytes.len() {
        assert!(decode::<Command>(&bytes[..len]).is_err(), "{len}");
    }

    let error = |bytes: &[u8]| decode::<Command>(bytes).unwrap_err().to_string();
    for byte in 0..=u8::MAX {
        assert!(error(&[&bytes[..], &[byte]].concat()).contains("follow the value"), "{byte}");
    }
    assert!(error(b"\xc1\x03\xf6").contains("a later release"));
    assert!(decode::<(u8, u8)>(&encode(&(1, 2, 3))).is_err());
}

#[test]
fn huge_length_causes_no_allocation() {
    for kind in [0x5b, 0x7b, 0x9b, 0xbb] {
        let bytes = with_header(&[kind, 0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff]);
        assert!(decode::<rmpv::Value>(&bytes).is_err());
        assert!(format::decode_cbor_stream::<rmpv::Value>(&mut &bytes[..]).is_err());
    }
}

#[test]
fn states_may_be_nested_deeper_than_commands() {
    #[derive(Deserialize, Serialize)]
    enum Rule {
        Always,
        Not(Box<Self>),
    }
    let nested = |depth| (0..depth).fold(Rule::Always, |rule, _| Rule::Not(Box::new(rule)));

    for format in [format::Format::Cbor, format::Format::Json, format::Format::MessagePack] {
        let encode = |depth| {
            let mut bytes = Vec::new();
            format.encode(&nested(depth), 1, &mut bytes).unwrap();
            bytes
        };
        assert!(decode::<Rule>(&encode(127)).is_ok(), "{format:?}");
        assert!(decode::<Rule>(&encode(129)).is_err(), "{format:?}");
        assert!(decode_state::<Rule>(&encode(200)).is_ok(), "{format:?}");
    }
}

#[test]
fn recursive_option_does_not_overflow_the_stack() {
    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    struct Chain(Option<Box<Self>>);

    assert_kept(Chain(Some(Box::new(Chain(Some(Box::new(Chain(None))))))));
    assert!(decode::<Chain>(&encode(&5)).is_err());
    let endless = with_header(&b"\xd9\xc1\x50".repeat(100_000));
    assert!(decode::<Chain>(&endless).is_err());
    assert!(decode::<Value>(&endless).is_err());
}
