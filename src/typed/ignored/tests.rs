//! Changes of a type that drop stored fields, and those that only seem to.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::typed::format::{Depth, Format, Stored};

/// Stores `old` in each format, and returns the fields that `New` ignores.
#[track_caller]
fn ignored_except<New: Serialize + DeserializeOwned>(old: Value, declared: &[&str]) -> Vec<String> {
    let [cbor, json, message_pack] =
        [Format::Cbor, Format::Json, Format::MessagePack].map(|format| {
            let mut bytes = Vec::new();
            format.encode(&old, 1, &mut bytes).unwrap();
            let stored = Stored::parse(&bytes, Depth::Command).unwrap();
            let decoded = stored.decode::<New>().unwrap();

            let fields = super::search(stored, &decoded.value, declared).unwrap();
            assert!(decoded.may_lack_fields || fields.is_empty(), "{format:?}");
            fields
        });
    assert_eq!([&json, &message_pack], [&cbor, &cbor]);
    cbor
}

#[track_caller]
fn ignored<New: Serialize + DeserializeOwned>(old: Value) -> Vec<String> {
    ignored_except::<New>(old, &[])
}

const NONE: [&str; 0] = [];

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Item {
    #[serde(alias = "title")]
    name: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tags: Vec<String>,
    #[serde(skip_deserializing)]
    computed: Option<u8>,
    #[serde(skip_deserializing)]
    index: BTreeMap<String, Vec<Self>>,
    #[serde(alias = "document")]
    content: Value,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Shop {
    #[serde(alias = "goods")]
    items: BTreeMap<String, Item>,
    #[serde(skip)]
    _cache: u8,
}

#[test]
fn renamed_and_skipped_fields_are_named() {
    assert_eq!(
        ignored::<Shop>(json!({"_cache": 1, "owners": {"tea": "ann"}})),
        ["_cache", "owners"]
    );
    assert_eq!(ignored::<Shop>(json!({"items": {"t\u{9b}": {"a": 3}}})), [r"items.t\u{9b}.a"]);
    assert_eq!(ignored::<Vec<Item>>(json!([{}, {"price": 0}])), ["[].price"]);
}

#[test]
fn null_is_harmless() {
    assert_eq!(ignored::<Shop>(json!({"owners": null})), NONE);
}

#[test]
fn field_that_is_read_under_another_name_or_not_written_is_kept() {
    let item = json!({"title": "tea", "tags": [], "computed": 7, "document": {"a": [1]}});
    assert_eq!(ignored::<Shop>(json!({"goods": {"tea": item}})), NONE);
}

#[test]
fn content_of_a_field_that_is_only_written_is_no_loss() {
    let item = json!({"index": {"tea": [{"name": "green"}]}});
    assert_eq!(ignored::<Vec<Item>>(json!([item, item])), NONE);
    assert_eq!(ignored::<Vec<Item>>(json!([item, {"price": 3}])), ["[].price"]);
}

#[test]
fn alias_in_one_type_hides_no_loss_in_another() {
    #[derive(Deserialize, Serialize)]
    #[serde(tag = "type")]
    enum Entry {
        Item(Item),
        Shop(Shop),
    }

    let items = Value::from_iter((0..100).map(|n| (n.to_string(), json!({"title": "tea"}))));
    let state = json!([{"items": items}, {"a": {"b": {"title": "tea"}}}]);
    type Shops = BTreeMap<String, BTreeMap<String, Shop>>;
    assert_eq!(ignored::<(Shop, Shops)>(state), ["[].a.b.title"]);

    let entries = json!([{"type": "Item", "title": "tea"}, {"type": "Shop", "title": "corner"}]);
    assert_eq!(ignored::<Vec<Entry>>(entries), ["[].title"]);
}

#[test]
fn field_of_a_composite_key_is_found() {
    #[derive(Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
    struct Key {
        id: u8,
    }

    let old_key = BTreeMap::from([("id", 1), ("tenant", 2)]);
    let mut bytes = Vec::new();
    Format::Cbor.encode(&BTreeMap::from([(old_key, 3)]), 1, &mut bytes).unwrap();
    let stored = Stored::parse(&bytes, Depth::State).unwrap();
    let decoded = stored.decode::<BTreeMap<Key, u8>>().unwrap().value;
    assert_eq!(super::find(stored, &decoded, &[]), ["[].tenant"]);
}

#[test]
fn raw_json_that_cannot_be_searched_stops_no_server() {
    let stored = Stored::parse(br#"{"b":1e999,"a":"\ud800"}"#, Depth::Command).unwrap();
    let decoded = stored.decode::<BTreeMap<String, Box<serde_json::value::RawValue>>>().unwrap();
    assert_eq!(super::find(stored, &decoded.value, &[]), NONE);
}

#[test]
fn field_below_an_alias_is_found() {
    let mut goods = Value::from_iter((0..100).map(|n| (n.to_string(), json!({"name": "x"}))));
    goods["99"]["price"] = 3.into();
    assert_eq!(ignored::<Shop>(json!({"goods": goods})), ["goods.99.price"]);
}

#[test]
fn field_that_has_moved_is_found() {
    #[derive(Default, Deserialize, Serialize)]
    #[serde(default)]
    struct Moved {
        first: Shop,
        second: Item,
    }
    assert_eq!(ignored::<Moved>(json!({"first": {"name": "tea"}, "second": {}})), ["first.name"]);
}

#[test]
fn fields_of_tagged_and_flattened_types_are_found() {
    #[derive(Deserialize, Serialize)]
    #[serde(tag = "type")]
    enum Command {
        Claim { user: Option<String> },
        Put(Item),
        Release,
    }
    #[derive(Deserialize, Serialize)]
    struct Flat {
        #[serde(flatten)]
        item: Item,
    }

    assert_eq!(ignored::<Command>(json!({"type": "Claim", "owner": "ann"})), ["owner"]);
    assert_eq!(ignored::<Command>(json!({"type": "Put", "title": "tea"})), NONE);
    let mixed = json!([{"type": "Release", "user": "ann"}, {"type": "Claim", "user": "bo"}]);
    assert_eq!(ignored::<Vec<Command>>(mixed), ["[].user"]);
    assert_eq!(ignored::<Flat>(json!({"title": "tea", "price": 3})), ["price"]);
}

#[test]
fn conversion_of_an_old_layout_drops_nothing() {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Layout {
        New { seconds: u64 },
        Old { minutes: u64 },
    }
    #[derive(Deserialize, Serialize)]
    #[serde(from = "Layout")]
    struct Lifetime {
        seconds: u64,
    }
    impl From<Layout> for Lifetime {
        fn from(layout: Layout) -> Self {
            match layout {
                Layout::New { seconds } => Self { seconds },
                Layout::Old { minutes } => Self { seconds: 60 * minutes },
            }
        }
    }

    assert_eq!(ignored::<Lifetime>(json!({"minutes": 2})), NONE);
    assert_eq!(ignored::<Lifetime>(json!({"minutes": 2, "hours": 1})), ["hours"]);
}

#[test]
fn declared_fields_may_be_dropped() {
    let old = || json!({"owners": {"tea": "ann"}, "items": {"tea": {"price": 3}}});
    assert_eq!(ignored_except::<Shop>(old(), &["owners"]), ["items.tea.price"]);
    assert_eq!(ignored_except::<Shop>(old(), &["owners", "price"]), NONE);
    assert_eq!(ignored_except::<Shop>(old(), &["owners", "tea.price"]), NONE);
    assert_eq!(ignored_except::<Shop>(old(), &["owners", "milk.price"]), ["items.tea.price"]);
}
