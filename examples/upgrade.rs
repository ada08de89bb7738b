//! Two releases of a program. Its servers are upgraded one after another while they write.
//!
//! Start three servers with release 1, for example in three terminals. The first address is the
//! server's own. Then stop one after the other with Ctrl-C, and start it again with release 2:
//!
//! ```text
//! cargo run --example upgrade -- 1 127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003
//! cargo run --example upgrade -- 1 127.0.0.1:7002 127.0.0.1:7003 127.0.0.1:7001
//! cargo run --example upgrade -- 1 127.0.0.1:7003 127.0.0.1:7001 127.0.0.1:7002
//! ```
//!
//! Each server can return to release 1 until all of them run release 2.

use std::{env, time::Duration};

use kontiki::{Chain, LogId, Node, ProposeError, State, runtime::Smol};
use kontiki_examples::signals;
use kontiki_transport_tcp::Tcp;
use serde::{Deserialize, Serialize};

/// The first release adds one number at a time.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Release1 {
    sum: u64,
}

#[derive(Deserialize, Serialize)]
enum Command1 {
    Add(u64),
}

impl State for Release1 {
    type Command = Command1;
    type Response = u64;

    fn apply(&mut self, _at: LogId, Command1::Add(number): Command1) -> u64 {
        self.sum += number;
        self.sum
    }
}

/// The second release can also add many numbers at once. It reads the data of the first one.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Release2 {
    sum: u64,
}

#[derive(Deserialize, Serialize)]
enum Command2 {
    Add(u64),
    AddAll(Vec<u64>),
}

impl State for Release2 {
    type Command = Command2;
    type Response = u64;

    const VERSION: u32 = 2;

    fn needs(command: &Command2) -> u32 {
        if let Command2::AddAll(_) = command { 2 } else { 1 }
    }

    fn apply(&mut self, _at: LogId, command: Command2) -> u64 {
        self.sum += match command {
            Command2::Add(number) => number,
            Command2::AddAll(numbers) => numbers.iter().sum(),
        };
        self.sum
    }
}

/// Adds 3 again and again, until Ctrl-C or SIGTERM. `commands` are different ways to do so, the
/// best one first.
async fn run<S: State<Response = u64> + Default>(
    initial: S,
    commands: &[S::Command],
) -> Result<(), kontiki::Error> {
    let mut shutdown = kontiki::shutdown_signal()?;
    let servers: Vec<String> = env::args().skip(2).collect();
    let node = Node::builder(Smol::new(), initial)
        .data_dir(format!("target/upgrade/{}", servers[0].replace(':', "-")))
        .transport(Tcp::listen(&servers[0]))
        .cluster(&servers)
        .exactly_once()
        .start()
        .await?;

    let ready = signals::until(&mut shutdown, node.ready(Duration::from_secs(60))).await;
    let mut is_running = ready.transpose()?.is_some();
    let mut added = 0;
    while is_running {
        // Use the first command that the cluster supports.
        for command in commands {
            match node.propose(command).await {
                // Another server still has the old release.
                Err(ProposeError::NotYet { .. }) => continue,
                Err(error) => println!("not confirmed: {}", Chain(&error)),
                Ok(sum) => {
                    added += 3;
                    let version = node.raft().status().membership.version().application;
                    println!("the sum is {sum}, the version is {version}");
                }
            }
            break;
        }

        // A command is not interrupted, so that its outcome is known.
        let pause = smol::Timer::after(Duration::from_millis(20));
        is_running = signals::until(&mut shutdown, pause).await.is_some();
    }

    println!("this server has added {added}");
    Ok(node.shutdown().await?)
}

fn main() -> Result<(), kontiki::Error> {
    smol::block_on(async {
        match env::args().nth(1).as_deref() {
            Some("1") => run(Release1::default(), &[Command1::Add(3)]).await,
            _ => run(Release2::default(), &[Command2::AddAll(vec![1, 2]), Command2::Add(3)]).await,
        }
    })
}
