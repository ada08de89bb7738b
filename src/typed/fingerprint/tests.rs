//! What a fingerprint ignores, and what it finds.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use serde::Serialize;
use serde_json::json;

fn of(value: impl Serialize) -> u64 {
    super::of(&value).unwrap()
}

#[derive(Serialize)]
struct Account {
    balance: i64,
    limit: i64,
}

#[derive(Serialize)]
enum Shape {
    Circle(u8),
    Line(u8, u8),
    Point,
    Square { side: u8 },
}

#[test]
#[expect(clippy::disallowed_types, reason = "their order must have no effect")]
fn order_of_hash_maps_and_sets_has_no_effect() {
    let entries = || (0..100_u8).map(|key| (key, (0..key).collect::<HashSet<u8>>()));
    let sorted = entries().map(|(key, set)| (key, BTreeSet::from_iter(set)));
    assert_eq!(of(entries().collect::<HashMap<_, _>>()), of(sorted.collect::<BTreeMap<_, _>>()));
}

#[test]
fn width_of_a_number_and_bits_of_a_nan_have_no_effect() {
    assert_eq!([of(7_u8), of(7_usize), of(-7_i8)], [of(7_i128), of(7_u32), of(-7_i64)]);
    assert_eq!(of(f64::NAN), of(-f32::NAN));
}

#[test]
fn added_field_with_an_empty_value_has_no_effect() {
    #[derive(Default, Serialize)]
    struct Extended {
        note: String,
        limit: i64,
        tags: Vec<u8>,
        owner: Option<u8>,
        totals: (u64, f64, bool),
        balance: i64,
    }
    let extended = Extended { balance: 1, limit: 2, ..Extended::default() };
    assert_eq!(of(&extended), of(Account { balance: 1, limit: 2 }));
    assert_ne!(of(&extended), of(Extended { owner: Some(0), balance: 1, limit: 2, ..extended }));
}

#[test]
fn different_values_have_different_fingerprints() {
    let accounts = [(0, 0), (1, 0), (0, 1), (1, 2), (2, 1), (-1, 0)];
    let mut all = accounts.map(|(balance, limit)| of(Account { balance, limit })).to_vec();
    all.extend([None, Some(None), Some(Some(()))].map(of));
    all.extend([Shape::Circle(1), Shape::Line(1, 2), Shape::Line(2, 1), Shape::Point].map(of));
    all.extend([of(Shape::Square { side: 1 }), of(1_u128 << 64), of(i128::MIN), of(-0.0)]);
    all.extend(
        [
            json!([null, 0, 0.0, false, "", [], {}]),
            json!([1, 4]),
            json!([2, 3]),
            json!([1, 1, 4]),
            json!([[1, 2], [3]]),
            json!([[1], [2, 3]]),
            json!({ "a": 1, "b": 2 }),
            json!({ "a": 2, "b": 1 }),
            json!({ "a": "b" }),
            json!({ "b": "a" }),
            json!({ "a": null }),
            json!({}),
        ]
        .map(of),
    );
    assert_eq!(BTreeSet::from_iter(&all).len(), all.len());
}

/// Servers of different releases and platforms compare their fingerprints.
#[test]
fn fingerprint_does_not_change() {
    let value = (
        Account { balance: -1, limit: 2 },
        [Shape::Circle(1), Shape::Line(1, 2), Shape::Point, Shape::Square { side: 1 }],
        (None::<u8>, Some('ä'), u128::MAX, bytes::Bytes::from_static(b"bytes")),
        json!({ "a": [null, true, 1.5, "text"] }),
    );
    assert_eq!(of(value), 16_186_169_310_592_425_888);
}
