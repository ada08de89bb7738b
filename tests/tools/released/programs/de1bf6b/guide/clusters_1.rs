use std::time::Duration;

use kontiki::{Node, State, runtime::Tokio};
use kontiki_transport_tcp::Tcp;

async fn start<S: State>(state: S, own: &str, all: &[String]) -> Result<Node<S>, kontiki::Error> {
    let node = Node::builder(Tokio::current(), state)
        .data_dir("/var/lib/flags")
        .transport(Tcp::listen("0.0.0.0:4647").advertise(own))
        .cluster(all)
        .exactly_once()
        .start()
        .await?;
    node.ready(Duration::from_secs(60)).await?;
    Ok(node)
}
