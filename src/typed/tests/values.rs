//! Random values of serde's whole data model, in commands, responses and snapshots.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use fastrand::Rng;
use futures::io::Cursor;
use serde::{Deserialize, Serialize};

use super::snapshot_bytes;
use crate::common::id::LogId;
use crate::state::machine::Command;
use crate::storage::SnapshotMeta;
use crate::typed::{Input, State, compatible, format, machine, print};

#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
enum Any {
    Bool(bool),
    Signed(i8, i16, i32, i64),
    Unsigned(u8, u16, u32, u64),
    Wide { signed: i128, unsigned: u128 },
    Floats(#[serde(with = "f32_bits")] u32, #[serde(with = "f64_bits")] u64),
    Text(char, String),
    Bytes(Bytes, Vec<u8>, [u8; 2]),
    Unit,
    Units((), Empty, Option<()>, Option<Empty>),
    Options(Option<Option<Wrapped>>),
    List(Vec<Self>),
    Map(BTreeMap<Self, Self>),
    NumberKeys(BTreeMap<i64, Pair>),
    Internal(Box<Internal>),
    Adjacent(Box<Adjacent>),
    Untagged(Box<Untagged>),
    Flat(Box<Flat>),
}

#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
struct Empty;

#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
struct Wrapped(Option<Box<Any>>);

#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
struct Pair(Any, bool);

#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(tag = "type")]
enum Internal {
    Put { value: Any },
}

#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(tag = "type", content = "content")]
enum Adjacent {
    Put(Any),
}

#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(untagged)]
enum Untagged {
    Text(String),
    Binary(Bytes),
    Other { value: Any },
}

#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
struct Flat {
    own: bool,
    #[serde(flatten)]
    rest: BTreeMap<String, Any>,
}

/// Stores bits as a float, so that `==` also compares NaN, and the sign of zero.
macro_rules! float_bits {
    ($module:ident, $float:ty, $bits:ty) => {
        mod $module {
            use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

            pub(super) fn serialize<S: Serializer>(bits: &$bits, to: S) -> Result<S::Ok, S::Error> {
                <$float>::from_bits(*bits).serialize(to)
            }

            pub(super) fn deserialize<'de, D: Deserializer<'de>>(
                from: D,
            ) -> Result<$bits, D::Error> {
                <$float>::deserialize(from).map(<$float>::to_bits)
            }
        }
    };
}
float_bits!(f32_bits, f32, u32);
float_bits!(f64_bits, f64, u64);

struct Generator(Rng);

impl Generator {
    /// `is_buffered` says that serde's own buffer will hold the value. It has no 128-bit numbers.
    fn any(&mut self, depth: u32, is_buffered: bool) -> Any {
        let is_leaf = depth == 0 || self.0.u8(..3) == 0;
        if is_leaf { self.leaf(is_buffered) } else { self.container(depth - 1, is_buffered) }
    }

    fn leaf(&mut self, is_buffered: bool) -> Any {
        // Each length of a number has its own encoding.
        let bits = self.0.u128(..) >> self.0.u32(..128);
        let number = if self.0.bool() { bits } else { !bits };

        match self.0.u8(..9) {
            0 => Any::Bool(self.0.bool()),
            1 => Any::Signed(number as i8, number as i16, number as i32, number as i64),
            2 => Any::Unsigned(number as u8, number as u16, number as u32, number as u64),
            3 if !is_buffered => Any::Wide { signed: number as i128, unsigned: number },
            4 => Any::Floats((self.float() as f32).to_bits(), self.float().to_bits()),
            5 => Any::Text(self.0.char(..), self.text()),
            6 => Any::Bytes(self.text().into(), self.text().into(), [self.0.u8(..); 2]),
            7 => Any::Units((), Empty, self.0.bool().then_some(()), self.0.bool().then_some(Empty)),
            _ => Any::Unit,
        }
    }

    fn container(&mut self, depth: u32, is_buffered: bool) -> Any {
        let elements = 0..self.0.usize(..4);
        match self.0.u8(..10) {
            0 => {
                let innermost = Wrapped(Some(self.any(depth, is_buffered).into()));
                let choices = [None, Some(None), Some(Some(Wrapped(None))), Some(Some(innermost))];
                Any::Options(self.0.choice(choices).unwrap())
            }
            1 => Any::List(elements.map(|_| self.any(depth, is_buffered)).collect()),
            2 => {
                let entry = |_| (self.any(depth, is_buffered), self.any(depth, is_buffered));
                Any::Map(elements.map(entry).collect())
            }
            3 => {
                let entry = |_| (self.0.i64(..), Pair(self.any(depth, is_buffered), true));
                Any::NumberKeys(elements.map(entry).collect())
            }
            4 => Any::Internal(Internal::Put { value: self.any(depth, true) }.into()),
            5 => Any::Adjacent(Adjacent::Put(self.any(depth, is_buffered)).into()),
            6 => Any::Untagged(Untagged::Text(self.text()).into()),
            7 => Any::Untagged(Untagged::Binary(self.text().into()).into()),
            8 => Any::Untagged(Untagged::Other { value: self.any(depth, true) }.into()),
            _ => {
                let rest = elements.map(|key| (key.to_string(), self.any(depth, true))).collect();
                Any::Flat(Flat { own: self.0.bool(), rest }.into())
            }
        }
    }

    fn float(&mut self) -> f64 {
        let choices = [f64::NAN, f64::NEG_INFINITY, -0.0, f64::MIN_POSITIVE, self.0.f64() * 1e6];
        self.0.choice(choices).unwrap()
    }

    fn text(&mut self) -> String {
        let len = self.0.choice([0, 1, 30]).unwrap();
        (0..len).map(|_| self.0.char(..)).collect()
    }
}

/// Stores each command, and returns it.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
struct Echo(Vec<Any>);

impl State for Echo {
    type Command = Any;
    type Response = Any;

    fn apply(&mut self, _: LogId, value: Any) -> Any {
        self.0.push(value.clone());
        value
    }
}

fn values(seed: u64) -> Vec<Any> {
    let mut generator = Generator(Rng::with_seed(seed));
    (0..8).map(|_| generator.any(4, false)).collect()
}

#[test]
fn random_values_survive_commands_responses_and_snapshots() {
    for seed in 0..200 {
        let (mut first, _) = machine(Echo::default());
        for value in values(seed) {
            let mut command = Vec::new();
            Echo::encode(&value, &mut command).unwrap();
            serde_json::from_str::<serde::de::IgnoredAny>(&print::to_json(&command).unwrap())
                .unwrap();

            let command = Command { log_id: LogId::default(), data: command.into() };
            let responses = smol::block_on(first.apply(vec![command])).unwrap();
            assert_eq!(Echo::decode::<Any>(Input::Bytes(&responses[0])).unwrap(), value, "{seed}");
        }

        let snapshot = snapshot_bytes(&mut *first).unwrap();
        format::decode_cbor_stream::<Echo>(&mut &snapshot[..]).unwrap();
        let (mut second, state) = machine(Echo::default());
        let meta = SnapshotMeta::default();
        smol::block_on(second.restore(&meta, Box::pin(Cursor::new(snapshot)))).unwrap();
        assert_eq!(state.read(Echo::clone), Echo(values(seed)), "{seed}");
    }
}

#[test]
fn older_format_is_used_only_if_it_keeps_the_value() {
    let [mut json, mut message_pack, mut neither] = [0; 3];
    for value in (0..200).flat_map(values) {
        let Some(bytes) = compatible::encode(&value, 1, usize::MAX) else {
            neither += 1;
            continue;
        };
        assert_eq!(Echo::decode::<Any>(Input::Bytes(&bytes)).unwrap(), value);
        if bytes.starts_with(b"\xc1\x01") { message_pack += 1 } else { json += 1 }
    }
    assert!(json > 100 && message_pack > 100 && neither > 100, "{json} {message_pack} {neither}");
}

#[test]
fn state_that_no_older_format_keeps_is_not_saved_before_the_activation() {
    let (mut machine, state) = machine(Echo(vec![Any::Options(Some(None))]));
    state.progress().needs_old_formats.store(true, Ordering::Relaxed);
    assert!(format::is_cbor(&snapshot_bytes(&mut *machine).unwrap()), "a cluster must form");

    let command = Command { log_id: LogId { term: 1, index: 2 }, data: r#""Unit""#.into() };
    smol::block_on(machine.apply(vec![command])).unwrap();
    let error = snapshot_bytes(&mut *machine).unwrap_err().to_string();
    assert!(error.contains("before data version 10"), "{error}");
}
