use std::collections::BTreeMap;

use kontiki::{LogId, Node, ProposeError, State};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Stock(BTreeMap<String, i64>);

impl State for Stock {
    type Command = (String, i64); // an item, and how many arrive
    type Response = i64; // how many there are afterwards

    fn apply(&mut self, _at: LogId, (item, arriving): (String, i64)) -> i64 {
        let count = self.0.entry(item).or_default();
        *count = count.saturating_add(arriving);
        *count
    }
}

/// Adds several items in this order, and returns how many there are of each.
async fn add(node: &Node<Stock>, items: &[(String, i64)]) -> Result<Vec<i64>, ProposeError> {
    let results = node.propose_many(items).await;
    results.into_iter().map(|result| result.map(|applied| applied.response)).collect()
}
