//! Commands and snapshots of a typed state, in all formats.
//!
//! No input may cause a panic or a large allocation, and a value that decodes must survive another
//! encoding.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::executor::block_on;
use futures::io::Cursor;
use kontiki::storage::SnapshotMeta;
use kontiki::typed::tools::to_json;
use kontiki::typed::{self, Input};
use kontiki::{Command, LogId, State};
use serde::{Deserialize, Serialize};

use crate::{Target, meter};

pub(crate) const TARGET: Target = Target {
    name: "value",
    run,
    seeds,
    words: &[b"\xc1\x01", b"\xc1\x02\x01\0\0\0", b"\xd9\xc1\x50", b"\xd9\xc1\x51", b"\xd8\x40"],
};

#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
enum Value {
    Bytes(Bytes, Vec<u8>),
    Empty,
    Map(BTreeMap<Self, Self>),
    Numbers(i128, u128, i8),
    Record {
        #[serde(alias = "title")]
        name: Option<Option<String>>,
        #[serde(flatten)]
        content: Option<Tagged>,
    },
}

#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(tag = "type")]
enum Tagged {
    Put { payloads: Vec<Payload> },
    Remove,
}

#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(untagged)]
enum Payload {
    Text(String),
    Binary(Bytes),
}

impl State for Value {
    type Command = Self;
    type Response = ();

    fn apply(&mut self, _: LogId, new: Self) {
        *self = new;
    }
}

fn run(bytes: &[u8]) {
    // serde reserves memory for each announced length, at each level of the value. Only the decoder
    // of CBOR limits that length to the size of the input.
    let is_message_pack = bytes.starts_with(b"\xc1\x01");
    let per_level = if is_message_pack { MAX_RESERVATION } else { ELEMENT_BYTES * bytes.len() };
    let max_bytes = FIXED_MEMORY + MAX_LEVELS * per_level;
    meter::within(max_bytes, || decode(bytes));
}

fn decode(bytes: &[u8]) {
    let _ = to_json(bytes);

    // The state machine also looks for ignored fields.
    let (mut machine, _) = typed::machine(Value::Empty);
    let command = Command { log_id: LogId::default(), data: Bytes::copy_from_slice(bytes) };
    let is_applied = block_on(machine.apply(vec![command])).is_ok();

    let Ok(value) = Value::decode::<Value>(Input::Bytes(bytes)) else {
        assert!(!is_applied, "a command that cannot be decoded was applied");
        return;
    };

    let (mut machine, state) = typed::machine(Value::Empty);
    let snapshot = Box::pin(Cursor::new(encode(&value)));
    block_on(machine.restore(&SnapshotMeta::default(), snapshot)).expect("the value was encoded");
    assert_eq!(state.read(Value::clone), value);
}

fn encode(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    Value::encode(value, &mut bytes).expect("each value can be encoded");
    bytes
}

fn seeds() -> Vec<Vec<u8>> {
    let payloads = vec![Payload::Text("text".into()), Payload::Binary("bytes".into())];
    let record = Value::Record { name: Some(None), content: Some(Tagged::Put { payloads }) };
    let bytes = Value::Bytes("bytes".into(), vec![1, 200]);
    let numbers = Value::Numbers(i128::MIN, u128::MAX, -1);
    let map = Value::Map([(numbers, bytes), (Value::Empty, record.clone())].into());

    vec![
        encode(&record),
        encode(&map),
        b"{\"Record\":{\"title\":\"tea\",\"type\":\"Remove\",\"owner\":[1]}}\n\t ".to_vec(),
        b"\xc1\x01\x81\xa6Record\x82\xa5title\xa3tea\xa5owner\xc4\x01\xff".to_vec(),
    ]
}

const FIXED_MEMORY: usize = 256 << 10;
const MAX_LEVELS: usize = 128;
/// The size of an entry of a map in serde's buffer.
const ELEMENT_BYTES: usize = 64;
/// What serde reserves for a collection at most.
const MAX_RESERVATION: usize = 1 << 20;
