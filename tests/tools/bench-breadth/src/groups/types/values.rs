//! Values that take different paths through serde.

use fastrand::Rng;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::store;

/// A type of which the benchmark can create values.
pub(super) trait Sample:
    Clone + DeserializeOwned + Send + Serialize + Sync + 'static
{
    /// Returns a value that depends only on `number`, so that all servers create the same one.
    fn sample(number: u64) -> Self;
}

/// An internally tagged enum. serde buffers its fields before it decodes them.
#[derive(Clone, Deserialize, Serialize)]
#[serde(tag = "type")]
pub(super) enum Event {
    Ordered { customer: String, items: Vec<u32> },
    Paid { cents: u64, signature: Vec<u8> },
    Shipped { carrier: String, is_express: bool },
}

impl Sample for Event {
    fn sample(number: u64) -> Self {
        match number % 3 {
            0 => Self::Ordered { customer: format!("customer-{number}"), items: vec![7, 300, 9] },
            1 => Self::Paid { cents: number * 100, signature: store::binary_data(32) },
            _ => Self::Shipped { carrier: "parcel service".to_owned(), is_express: true },
        }
    }
}

/// A nested document without a schema.
impl Sample for serde_json::Value {
    fn sample(number: u64) -> Self {
        json!({
            "id": number,
            "title": format!("document {number}"),
            "score": number as f64 / 7.0,
            "tags": ["draft", "internal", "shared"],
            "author": { "name": "Ada", "is_active": true, "manager": null },
            "revisions": [{ "number": 1, "words": 120 }, { "number": 2, "words": 450 }],
        })
    }
}

/// A plain struct with named fields.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Account {
    name: String,
    email: Option<String>,
    balance: i64,
    is_active: bool,
}

impl Sample for Account {
    fn sample(number: u64) -> Self {
        Self {
            name: format!("user-{number}"),
            email: Some(format!("user-{number}@example.com")),
            balance: number.cast_signed() * 37 - 5_000,
            is_active: !number.is_multiple_of(10),
        }
    }
}

/// 10,000 numbers that need their full precision.
impl Sample for Vec<f64> {
    fn sample(number: u64) -> Self {
        let mut random = Rng::with_seed(number);
        (0..10_000).map(|_| random.f64()).collect()
    }
}

/// A `Vec<u8>` of this size, without any attribute that tells serde that it contains bytes.
#[derive(Clone, Deserialize, Serialize)]
#[serde(transparent)]
pub(super) struct Blob<const BYTES: u32>(Vec<u8>);

impl<const BYTES: u32> Sample for Blob<BYTES> {
    fn sample(_: u64) -> Self {
        Self(store::binary_data(BYTES))
    }
}
