//! One of two servers with a witness in S3. It counts once a second, and prints what happens.
//!
//! ```text
//! export AWS_BUCKET=witness AWS_REGION=eu-west-1 AWS_ACCESS_KEY_ID=… AWS_SECRET_ACCESS_KEY=…
//! cargo run --manifest-path examples/s3_witness/Cargo.toml -- data-a 127.0.0.1:4701 127.0.0.1:4702
//! cargo run --manifest-path examples/s3_witness/Cargo.toml -- data-b 127.0.0.1:4702 127.0.0.1:4701
//! ```
//!
//! The servers need the permissions `s3:GetObject`, `s3:PutObject` and `s3:ListBucket`. Without the
//! last one, S3 responds with 403 for a missing object, and the witness is never added.
//!
//! For a compatible store, also set `AWS_ENDPOINT`, and `AWS_ALLOW_HTTP=true` if it begins with
//! `http://`.

mod adapter;

use std::sync::Arc;
use std::time::Duration;

use kontiki::runtime::Tokio;
use kontiki::{BoxError, LogId, Node, State};
use kontiki_transport_tcp::Tcp;
use object_store::RetryConfig;
use object_store::aws::AmazonS3Builder;
use serde::{Deserialize, Serialize};

use self::adapter::ObjectWitness;

#[derive(Clone, Default, Deserialize, Serialize)]
struct Counter(u64);

impl State for Counter {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _: LogId, amount: u64) -> u64 {
        self.0 += amount;
        self.0
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [directory, own, other] = &arguments[..] else {
        return Err("usage: DIRECTORY OWN_ADDRESS OTHER_ADDRESS".into());
    };
    // The node repeats operations itself, after it has read the object again.
    let once = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    let bucket = AmazonS3Builder::from_env().with_retry(once).build()?;
    let node = Node::builder(Tokio::current(), Counter::default())
        .data_dir(directory)
        .transport(Tcp::listen(own))
        .cluster([own, other])
        .witness(ObjectWitness(Arc::new(bucket)))
        .start()
        .await?;
    loop {
        let count = node.propose(&1).await;
        let witness = node.status().witness.map(|witness| witness.to_string());
        println!("{count:?}; {}", witness.unwrap_or_default());
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
