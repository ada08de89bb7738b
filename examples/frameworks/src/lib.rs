//! A cluster of one server, for the examples.

pub mod bridge;
pub mod websockets;

use std::sync::Arc;
use std::time::Duration;

use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::runtime::{Net, Runtime};
use kontiki::{LogId, Node, State};
use kontiki_transport_tcp::Tcp;

/// A number that commands increase.
#[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
pub struct Sum(pub u64);

impl State for Sum {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _: LogId, number: u64) -> u64 {
        // Clients choose the number, and a panic in `apply` would stop the node.
        self.0 = self.0.saturating_add(number);
        self.0
    }
}

/// Starts the server, and returns its operator API. Every client may use it.
pub async fn start<R: Runtime + Net + Clone>(
    runtime: R,
) -> Result<(Node<Sum>, Arc<OperatorApi>), kontiki::Error> {
    let node = Node::builder(runtime, Sum::default())
        .in_memory()
        .transport(Tcp::listen("127.0.0.1:0"))
        .name("one")
        .single_server()
        .exactly_once()
        .start()
        .await?;
    node.ready(Duration::from_secs(10)).await?;
    let raft = node.raft().clone();
    let everyone = Arc::new(AllowAll::new());
    let api = OperatorApi::new(raft, everyone, ApiConfig::default());
    Ok((node, Arc::new(api)))
}
