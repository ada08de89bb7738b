//! Runs a job on one of several servers. If that server fails, another one takes the job.
//!
//! Start it three times, for example in three terminals. The first address is the server's own.
//! Then kill the server that runs the job:
//!
//! ```text
//! cargo run --example leader_election -- 127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003
//! cargo run --example leader_election -- 127.0.0.1:7002 127.0.0.1:7003 127.0.0.1:7001
//! cargo run --example leader_election -- 127.0.0.1:7003 127.0.0.1:7001 127.0.0.1:7002
//! ```

use std::{env, time::Duration};

use kontiki::{Leadership, Node, runtime::Tokio};
use kontiki_transport_tcp::Tcp;

async fn job(_node: Node<()>, leadership: Leadership) {
    loop {
        println!("this server runs the job in term {}", leadership.term);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::main]
async fn main() -> Result<(), kontiki::Error> {
    let servers: Vec<String> = env::args().skip(1).collect();
    let own = servers.first().ok_or("pass the addresses of all servers, this one first")?;
    let node = Node::builder(Tokio::current(), ())
        .data_dir(format!("target/leader_election/{}", own.replace(':', "-")))
        .transport(Tcp::listen(own))
        .cluster(&servers)
        .exactly_once()
        .start()
        .await?;
    node.spawn_while_leading(job);
    Ok(node.run_until(kontiki::shutdown_signal()?).await?) // Ctrl-C hands the job over
}
