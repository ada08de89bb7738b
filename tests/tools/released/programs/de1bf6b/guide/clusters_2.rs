use kontiki::{Node, State, runtime::Tokio};
use kontiki_transport_tcp::Tcp;

async fn start<S: State>(state: S) -> Result<Node<S>, kontiki::Error> {
    let node = Node::builder(Tokio::current(), state)
        .data_dir("/var/lib/flags")
        .transport(Tcp::listen("127.0.0.1:4647"))
        .single_server()
        .exactly_once()
        .start()
        .await?;
    Ok(node)
}
