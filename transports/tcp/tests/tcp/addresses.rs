//! The address that a server announces to the others.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use kontiki::runtime::sim::SimProcess;
use kontiki::runtime::{BoxStream, Listener, Net};
use kontiki::transport::Bind as _;
use kontiki_transport_tcp::Tcp;

use crate::in_sim;

/// Sockets that report the IP address of the server, as those of the system do.
#[derive(Debug)]
struct Resolving(Arc<SimProcess>);

#[async_trait]
impl Net for Resolving {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        self.0.dial(address).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(Resolved(self.0.listen(address).await?)))
    }
}

struct Resolved(Box<dyn Listener>);

#[async_trait]
impl Listener for Resolved {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        self.0.accept().await
    }

    fn local_address(&self) -> io::Result<String> {
        Ok("10.0.0.1:4647".to_owned())
    }
}

/// The IP address may be another one after a restart.
#[test]
fn other_servers_know_a_server_by_its_name() {
    in_sim(|sim| async move {
        let process = sim.process(1);
        for (listen, expected) in [("db-1:4647", "db-1:4647"), ("db-1:0", "10.0.0.1:4647")] {
            let tcp = Box::new(Tcp::listen(listen).over(Resolving(process.clone())));
            let bound = tcp.bind(process.clone(), process.clone()).await.unwrap();
            assert_eq!(bound.address, expected);
        }
    });
}
