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

use std::{
    env,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use async_signal::{Signal, Signals};
use futures::StreamExt as _;
use kontiki::{Chain, LogId, Node, ProposeError, State, runtime::Smol};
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

/// Adds 3 again and again, until Ctrl-C is pressed. `commands` are different ways to do so, the
/// best one first.
async fn run<S: State<Response = u64> + Default>(
    initial: S,
    commands: &[S::Command],
) -> Result<(), kontiki::Error> {
    let servers: Vec<String> = env::args().skip(2).collect();
    let node = Node::builder(Smol::new(), initial)
        .data_dir(format!("target/upgrade/{}", servers[0].replace(':', "-")))
        .transport(Tcp::listen(&servers[0]))
        .cluster(&servers)
        .start()
        .await?;
    node.ready(Duration::from_secs(60)).await?;
    let mut added = 0;
    while !STOP.load(Ordering::Relaxed) {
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
        smol::Timer::after(Duration::from_millis(20)).await;
    }
    println!("this server has added {added}");
    Ok(node.shutdown().await?)
}

static STOP: AtomicBool = AtomicBool::new(false);

fn main() -> Result<(), kontiki::Error> {
    let mut interrupts = Signals::new([Signal::Int]).expect("the system supports Ctrl-C");
    let stop = async move {
        interrupts.next().await;
        STOP.store(true, Ordering::Relaxed);
    };
    smol::spawn(stop).detach();
    smol::block_on(async {
        match env::args().nth(1).as_deref() {
            Some("1") => run(Release1::default(), &[Command1::Add(3)]).await,
            _ => run(Release2::default(), &[Command2::AddAll(vec![1, 2]), Command2::Add(3)]).await,
        }
    })
}
