//! Selects the format of commands, responses and states. Each value names its own.

use std::io::{BufRead as _, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Input, State, json, message_pack};
use crate::common::version::Version;
use crate::state::machine::{BoxError, MESSAGE_PACK};

/// The format in which a [`State`] writes its commands, responses and snapshots.
///
/// Every server reads all formats, so [`State::FORMAT`] can change while the cluster runs. Until
/// all servers support version 3 of kontiki's data, JSON is written instead. This includes the
/// initial state of a new cluster.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
#[non_exhaustive]
pub enum Format {
    /// JSON, unless the state overrides [`State::encode`]. Each byte of a byte string takes up to
    /// four.
    #[default]
    Json,
    /// [MessagePack](https://msgpack.org), a binary format. Fields and variants keep their names,
    /// as in JSON.
    ///
    /// It stores [`Bytes`](crate::Bytes) unchanged, and a `Vec<u8>` with up to two bytes for each.
    /// Unlike JSON, it supports NaN, and maps with any keys.
    MessagePack,
}

impl Format {
    /// The version that a cluster needs for other formats than JSON.
    pub(super) const NEEDS: Version = Version { kontiki: Version::TIME, application: 0 };

    /// Returns the format that a state writes while this version is active.
    pub(super) fn of<S: State>(active: Version) -> Self {
        if active.includes(Self::NEEDS) { S::FORMAT } else { Self::Json }
    }

    /// Encodes a command, a response or a state of `S`, so that [`State::decode`] can read it.
    ///
    /// # Errors
    ///
    /// Returns an error if the value cannot be encoded, or if writing fails.
    pub fn encode<S: State>(
        self,
        value: &impl Serialize,
        mut to: impl Write,
    ) -> Result<(), BoxError> {
        if self == Self::Json {
            return S::encode(value, to);
        }
        to.write_all(&MESSAGE_PACK)?;
        message_pack::encode(value, to)
    }
}

/// Decodes a value in the format that it names. Without a name, it is JSON.
pub(super) fn decode<S: State, T: DeserializeOwned>(mut from: Input<'_>) -> Result<T, BoxError> {
    let [format_marker, message_pack_tag] = MESSAGE_PACK;
    if from.fill_buf()?.first() != Some(&format_marker) {
        return json::decode(from);
    }
    from.consume(1);

    if from.fill_buf()?.first() != Some(&message_pack_tag) {
        return Err("the value is corrupt, or has a format of a later release of kontiki".into());
    }
    from.consume(1);

    // Tracking the path to a field doubles the code of a decoder, and that of MessagePack is the
    // largest. Applications that write JSON read MessagePack only while the format changes.
    if const { matches!(S::FORMAT, Format::MessagePack) } {
        message_pack::decode::<T, true>(from)
    } else {
        message_pack::decode::<T, false>(from)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::{BufReader, Read};
    use std::net::IpAddr;

    use serde::Deserialize;

    use super::*;
    use crate::common::id::LogId;

    #[derive(Clone, Deserialize, Serialize)]
    struct Binary;

    impl State for Binary {
        const FORMAT: Format = Format::MessagePack;
        type Command = ();
        type Response = ();
        fn apply(&mut self, _: LogId, (): ()) {}
    }

    fn decode<T: DeserializeOwned>(from: Input<'_>) -> Result<T, BoxError> {
        Binary::decode(from)
    }

    fn encoded(value: &impl Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        Format::MessagePack.encode::<Binary>(value, &mut bytes).unwrap();
        bytes
    }

    fn decode_stream<T: DeserializeOwned>(mut bytes: &[u8]) -> Result<T, BoxError> {
        decode(Input::Stream(BufReader::with_capacity(1, &mut bytes as &mut dyn Read)))
    }

    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    enum Command {
        Set { key: String, value: bytes::Bytes },
    }

    #[test]
    fn encoding_does_not_change() {
        let command = Command::Set { key: "k".into(), value: vec![0xff, 0].into() };
        let bytes = b"\xc1\x01\x81\xa3Set\x82\xa3key\xa1k\xa5value\xc4\x02\xff\x00";
        assert_eq!(encoded(&command), bytes);
        assert_eq!(decode::<Command>(Input::Bytes(bytes)).unwrap(), command);
        assert_eq!(decode_stream::<Command>(bytes).unwrap(), command);
        let json = br#"{"Set":{"key":"k","value":[255,0]}}"#;
        assert_eq!(decode_stream::<Command>(json).unwrap(), command);
    }

    #[test]
    fn state_that_writes_json_reads_message_pack() {
        let command = Command::Set { key: "k".into(), value: "v".into() };
        let bytes = encoded(&command);
        assert_eq!(<()>::decode::<Command>(Input::Bytes(&bytes)).unwrap(), command);
        let mut stream = &bytes[..];
        let stream = Input::Stream(BufReader::new(&mut stream as &mut dyn Read));
        assert_eq!(json::with_paths(|| <()>::decode::<Command>(stream)).unwrap(), command);
        assert!(<()>::decode::<Command>(Input::Bytes(&bytes[..bytes.len() - 1])).is_err());
    }

    /// serde decodes tagged enums from a buffer that always expects the readable form of a value.
    #[test]
    fn attributes_of_serde_work_as_in_json() {
        #[derive(Debug, Deserialize, PartialEq, Serialize)]
        #[serde(tag = "type")]
        enum Peer {
            Known {
                address: IpAddr,
                key: Vec<u8>,
                #[serde(default, skip_serializing)]
                added_later: u8,
                #[serde(flatten)]
                others: BTreeMap<String, u8>,
            },
        }
        let (address, others) = ([127, 0, 0, 1].into(), [("a".to_owned(), 1)].into());
        let peer = Peer::Known { address, key: vec![200], added_later: 0, others };
        assert_eq!(decode::<Peer>(Input::Bytes(&encoded(&peer))).unwrap(), peer);
    }

    #[test]
    fn invalid_bytes_are_errors() {
        let bytes = encoded(&Command::Set { key: "k".into(), value: "v".into() });
        for len in 0..bytes.len() {
            assert!(decode::<Command>(Input::Bytes(&bytes[..len])).is_err(), "{len}");
        }
        let error = |bytes: &[u8]| decode::<Command>(Input::Bytes(bytes)).unwrap_err().to_string();
        for byte in 0..=u8::MAX {
            assert!(error(&[&bytes[..], &[byte]].concat()).contains("follow the value"), "{byte}");
        }
        assert!(error(b"\xc1\x02\xc0").contains("a later release"));
        assert!(error(b"\xc1\x01\x81\xa3Set\x81\xa3key\x07").starts_with("Set.key: "));
        // This length must not cause an allocation.
        assert!(decode_stream::<bytes::Bytes>(b"\xc1\x01\xc6\xff\xff\xff\xff").is_err());
    }

    #[test]
    fn states_may_be_nested_deeper_than_commands() {
        let deep = [&MESSAGE_PACK[..], &[0x91; 200], &[0xc0]].concat();
        assert!(decode::<serde_json::Value>(Input::Bytes(&deep)).is_err());
        assert!(decode_stream::<serde_json::Value>(&deep).is_ok());
    }

    #[test]
    fn deeply_nested_enum_is_no_command() {
        #[derive(Clone, Deserialize, Serialize)]
        enum Rule {
            Always,
            Not(Box<Self>),
        }
        impl State for Rule {
            const FORMAT: Format = Format::MessagePack;
            type Command = Self;
            type Response = ();
            fn apply(&mut self, _: LogId, _: Self) {}
        }
        let nested = |depth| (0..depth).fold(Rule::Always, |rule, _| Rule::Not(Box::new(rule)));
        let decoder = crate::typed::machine(Rule::Always).0.decoder().unwrap();
        assert!(decoder.check_command(&encoded(&nested(100))).is_ok());
        assert!(decoder.check_command(&encoded(&nested(200))).is_err());
    }
}
