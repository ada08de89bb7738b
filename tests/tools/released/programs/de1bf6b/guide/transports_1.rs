use std::io;

use kontiki::runtime::{BoxStream, Listener, Net, Smol, boxed_stream};
use kontiki::{LogId, Node, State};
use kontiki_transport_tcp::Tcp;
use smol::net::unix::{UnixListener, UnixStream};

/// An address is the path of a socket.
#[derive(Debug)]
struct UnixSockets;

#[async_trait::async_trait]
impl Net for UnixSockets {
    async fn dial(&self, path: &str) -> io::Result<BoxStream> {
        Ok(boxed_stream(UnixStream::connect(path).await?))
    }

    async fn listen(&self, path: &str) -> io::Result<Box<dyn Listener>> {
        // The file of an earlier process prevents listening.
        let _ = std::fs::remove_file(path);
        Ok(Box::new(UnixSocket(UnixListener::bind(path)?, path.to_owned())))
    }
}

struct UnixSocket(UnixListener, String);

#[async_trait::async_trait]
impl Listener for UnixSocket {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        // Clients have no address.
        Ok((boxed_stream(self.0.accept().await?.0), "a local process".to_owned()))
    }

    fn local_address(&self) -> io::Result<String> {
        Ok(self.1.clone())
    }
}

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl State for Counter {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _: LogId, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directory = tempfile::tempdir()?;
    smol::block_on(async {
        // For example /run/counter/n1.sock.
        let paths =
            ["n1", "n2", "n3"].map(|name| format!("{}/{name}.sock", directory.path().display()));
        let mut nodes = Vec::new();
        for path in &paths {
            let node = Node::builder(Smol::new(), Counter::default())
                .in_memory()
                .transport(Tcp::listen(path).over(UnixSockets))
                .cluster(&paths);
            nodes.push(node.exactly_once().start().await?);
        }
        nodes[0].ready(std::time::Duration::from_secs(60)).await?;
        assert_eq!(nodes[0].propose(&2).await?, 2);
        Ok(())
    })
}
