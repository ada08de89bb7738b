fn example() {
    use kontiki::{Leadership, Node, runtime::Tokio};
    use kontiki_transport_tcp::Tcp;
    async fn job(_: Node<()>, _: Leadership) {}
    async fn run(own: &str, all: &[String]) -> Result<(), kontiki::Error> {
        let builder = Node::builder(Tokio::current(), ()).data_dir("data");
        let node = builder.transport(Tcp::listen(own)).cluster(all).exactly_once().start().await?;
        node.spawn_while_leading(job);
        Ok(())
    }
}
