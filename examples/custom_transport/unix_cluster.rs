//! Forms a cluster of three servers over Unix sockets:
//! `cargo test --package kontiki-examples --test unix_cluster`.
#![cfg(unix)]

mod unix_sockets;

use self::unix_sockets::UnixSockets;

#[test]
fn cluster_forms_over_unix_sockets() -> Result<(), Box<dyn std::error::Error>> {
    let directory = tempfile::tempdir()?;
    smol::block_on(async {
        // For example /run/counter/n1.sock.
        let paths =
            ["n1", "n2", "n3"].map(|name| format!("{}/{name}.sock", directory.path().display()));
        let mut nodes = Vec::new();
        for path in &paths {
            // `Streams` is another name for `Tcp`.
            let transport = kontiki_transport_tcp::Streams::listen(path).over(UnixSockets);
            let node = kontiki::Node::builder(kontiki::runtime::Smol::new(), ()).in_memory();
            nodes.push(node.transport(transport).cluster(&paths).start().await?);
        }
        nodes[0].ready(std::time::Duration::from_secs(60)).await?;
        Ok(())
    })
}
