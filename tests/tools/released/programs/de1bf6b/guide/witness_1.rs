async fn start<S: kontiki::State>(state: S) -> Result<(), kontiki::Error> {
    use kontiki::{Node, runtime::Smol, witness::SharedFolder};
    use kontiki_transport_tcp::Tcp;

    let node = Node::builder(Smol::new(), state)
        .data_dir("/var/lib/flags")
        .transport(Tcp::listen("a.example:4647"))
        .cluster(["a.example:4647", "b.example:4647"])
        .witness(SharedFolder::new("/mnt/witness/flags"))
        .start()
        .await?;
    Ok(())
}
