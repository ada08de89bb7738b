//! Tests a cluster behind a real nginx that ends idle and long calls, and reloads.
//! `cargo xtask nginx` runs it.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../../../tests/examples/ports.rs"]
mod ports;
#[path = "../tests/grpc/scenario.rs"]
mod scenario;

use std::fmt::Write as _;
use std::process::{Child, Command};
use std::time::Duration;

use kontiki::Node;
use kontiki::runtime::Tokio;
use kontiki_transport_grpc::Grpc;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

/// The master process, which ends its workers when it is dropped.
struct Nginx(Child);

impl Nginx {
    fn signal(&self, name: &str) {
        let sent = Command::new("kill").args([name, &self.0.id().to_string()]).status();
        assert!(sent.is_ok_and(|status| status.success()), "nginx has ended");
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        self.signal("-TERM");
        self.0.wait().unwrap();
    }
}

#[tokio::main]
async fn main() {
    let (mut addresses, mut builders, mut proxies) = (Vec::new(), Vec::new(), String::new());
    for _ in 0..4 {
        let incoming =
            TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap().with_nodelay(Some(true));
        let (server, proxy) = (incoming.local_addr().unwrap(), ports::reserve_address().unwrap());
        writeln!(
            proxies,
            "server {{ listen {proxy} http2; location / {{ grpc_pass {server}; }} }}"
        )
        .unwrap();
        let grpc = Grpc::new("a secret of the servers").advertise(&proxy);
        tokio::spawn(Server::builder().add_service(grpc.service()).serve_with_incoming(incoming));
        builders.push(Node::builder(Tokio::current(), Default::default()).transport(grpc));
        addresses.push(proxy);
    }
    let directory = tempfile::tempdir().unwrap();
    let config = directory.path().join("nginx.conf");
    std::fs::write(&config, CONFIG.replace("PROXIES", &proxies)).unwrap();
    let mut command = Command::new("nginx");
    command.args(["-e", "error.log", "-p"]).arg(directory.path()).arg("-c").arg(config);
    let nginx = Nginx(
        command.spawn().expect("nginx is installed, for example with `apt install nginx-light`"),
    );
    // A reload ends all calls after `worker_shutdown_timeout`, also the busy ones.
    let reload = async {
        loop {
            tokio::time::sleep(Duration::from_secs(6)).await;
            nginx.signal("-HUP");
        }
    };
    let runtime = Tokio::current();
    let nodes = tokio::select! {
        nodes = scenario::run(&runtime, &addresses, builders) => nodes,
        never = reload => never,
    };
    reload_often(&nginx, &nodes).await;
}

/// Each reload closes the connections to the leader, as its crash would.
async fn reload_often(nginx: &Nginx, nodes: &[Node<scenario::Lines>]) {
    let elections = || Vec::from_iter(nodes.iter().map(|node| node.status().counters.elections));
    let connections = || nodes[0].raft().transport_stats().counters.connected;
    let (elections_before, connections_before) = (elections(), connections());
    for reload in 0..100 {
        nginx.signal("-HUP");
        tokio::time::sleep(Duration::from_millis(1_300)).await;
        nodes[reload % 3].propose(&reload.to_string()).await.unwrap();
    }
    assert!(connections() >= connections_before + 90, "the reloads have not closed connections");
    assert_eq!(elections(), elections_before);
    println!("100 reloads without an election");
}

const CONFIG: &str = "
daemon off;
pid nginx.pid;
worker_shutdown_timeout 1s;
events {}
http {
    access_log off;
    client_body_temp_path temp;
    fastcgi_temp_path temp;
    proxy_temp_path temp;
    scgi_temp_path temp;
    uwsgi_temp_path temp;
    client_max_body_size 0;
    client_body_timeout 2s;
    grpc_read_timeout 2s;
    grpc_send_timeout 2s;
    PROXIES
}
";
