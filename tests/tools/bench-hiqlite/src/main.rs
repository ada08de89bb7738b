//! Runs three servers of hiqlite in one process, and prints the rate of durable inserts.
//!
//! The arguments are a directory, and six free addresses on loopback.

#![expect(clippy::disallowed_methods, reason = "it measures real time")]

use std::time::{Duration, Instant};

use hiqlite::{LogSync, Node, NodeConfig, Param};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (directory, addresses) = arguments.split_first().ok_or("no directory")?;
    let node = |(id, two): (u64, &[String])| Node {
        id,
        addr_raft: two[0].clone(),
        addr_api: two[1].clone(),
    };
    let nodes: Vec<Node> = (1..).zip(addresses.chunks_exact(2)).map(node).collect();
    let start = |node: &Node| {
        tokio::spawn(hiqlite::start_node(NodeConfig {
            node_id: node.id,
            nodes: nodes.clone(),
            listen_addr_api: "127.0.0.1".into(),
            listen_addr_raft: "127.0.0.1".into(),
            data_dir: format!("{directory}/{}", node.id).into(),
            // By default, it responds before its log is synced.
            wal_sync: LogSync::Immediate,
            secret_raft: "a secret of this benchmark".into(),
            secret_api: "a secret of this benchmark".into(),
            health_check_delay: Duration::ZERO,
            ..NodeConfig::default()
        }))
    };
    let mut servers = Vec::new();
    for starting in nodes.iter().map(start).collect::<Vec<_>>() {
        servers.push(starting.await??);
    }
    for server in &servers {
        server.wait_until_healthy_db().await;
    }
    let leader = &servers[0];
    let metrics = leader.metrics_db().await?;
    if !leader.is_leader_db().await || metrics.membership_config.voter_ids().count() != 3 {
        return Err("the first server does not lead three voters".into());
    }
    leader.execute("CREATE TABLE rows (id INTEGER, data BLOB)", Vec::new()).await?;
    let began = Instant::now();
    let client = |_| {
        let leader = leader.clone();
        tokio::spawn(async move {
            let mut count = 0;
            while began.elapsed() < Duration::from_secs(2) {
                let row = vec![Param::Integer(count), Param::Blob(vec![1; 248])];
                leader.execute("INSERT INTO rows VALUES ($1, $2)", row).await?;
                count += 1;
            }
            Ok::<_, hiqlite::Error>(count)
        })
    };
    let mut count = 0;
    for client in (0..64).map(client).collect::<Vec<_>>() {
        count += client.await??;
    }
    println!("{}", count as f64 / began.elapsed().as_secs_f64());
    // A clean shutdown waits for many seconds.
    std::process::exit(0)
}
