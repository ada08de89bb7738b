//! A key-value store in 64 shards on four servers, which all run in this process.
//!
//! `cargo run --example shards` starts the servers, and creates a Raft group for each shard, with a
//! replica on three of the servers. Then 256 users write and read. During this time, a shard moves
//! to another server, and a server is shut down and started again. At the end, the program compares
//! the content of all shards with what the users have written.
//!
//! Almost every program needs only one group. The page `groups` of the guide explains why.

mod servers;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{try_join, try_join_all};
use kontiki::host::{GroupError, Host};
use kontiki::runtime::{Runtime as _, Smol};
use kontiki::{Error, GroupId, LogId, Node, NodeId, State};
use kontiki_examples::signals;

use self::servers::{Servers, retry};

/// The content of a shard.
#[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
struct Shard(BTreeMap<String, u64>);

impl State for Shard {
    type Command = (String, u64);
    type Response = ();

    fn apply(&mut self, _at: LogId, (key, value): (String, u64)) {
        self.0.insert(key, value);
    }
}

/// Returns the shard of a key such as `user-7/42`. All keys of a user are in the same shard, so one
/// command could change several of them.
///
/// The result must never change. `DefaultHasher` may differ in the next release of Rust, so this
/// function uses FNV-1a.
fn shard_of(key: &str) -> GroupId {
    let user = key.split('/').next().unwrap_or(key);
    let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    GroupId(1 + user.bytes().fold(0xcbf2_9ce4_8422_2325, add) % SHARDS)
}

fn shards() -> impl Iterator<Item = GroupId> {
    (1..=SHARDS).map(GroupId)
}

fn main() -> Result<(), Error> {
    smol::block_on(run())
}

async fn run() -> Result<(), Error> {
    let mut shutdown = kontiki::shutdown_signal()?;
    let servers = Servers::start().await?;
    signals::until(&mut shutdown, demonstrate(&servers)).await.transpose()?;
    servers.shut_down_all().await
}

async fn demonstrate(servers: &Servers) -> Result<(), Error> {
    let host = servers.host(0)?;
    try_join_all(shards().map(|shard| create(&host, shard))).await?;
    servers.wait_until("the preferred leaders lead", Servers::lead_as_preferred).await?;
    println!("1. {SHARDS} shards were created. The servers lead {:?} of them.", servers.leaders());

    // The users write and read while the cluster changes.
    let is_done = Cell::new(false);
    let users = try_join_all((0..USERS).map(|user| write_and_read(servers, user, &is_done)));
    let changes = async {
        move_shard(servers).await?;
        restart_server(servers).await?;
        is_done.set(true);
        Ok(())
    };
    let (counts, ()) = try_join(users, changes).await?;

    // Compare the shards with what the users have written.
    let written = (0..).zip(counts).flat_map(|(user, count)| values(user).take(count));
    let written: BTreeMap<String, u64> = written.collect();
    let mut stored = BTreeMap::new();
    for shard in shards() {
        stored.extend(servers.request(shard, async |node| node.read(|s| s.0.clone()).await).await?);
    }
    if stored != written {
        let stored = stored.len();
        let written = written.len();
        return Err(format!("{written} values were written, but {stored} are stored").into());
    }
    println!("5. The shards contain all {} values that the users have written.", written.len());
    Ok(())
}

async fn create(host: &Host, shard: GroupId) -> Result<(), GroupError> {
    retry(async || match host.create(shard, "shard").await {
        // An earlier attempt has timed out, but created the shard.
        Err(GroupError::Exists { .. }) => Ok(()),
        result => result.map(drop),
    })
    .await
}

/// Returns what a user writes: the value of each new key is its number.
fn values(user: u64) -> impl Iterator<Item = (String, u64)> {
    (0..).map(move |number| (format!("user-{user}/{number}"), number))
}

/// Writes values until `is_done`, and reads each of them at another server. Returns their number.
async fn write_and_read(
    servers: &Servers,
    user: u64,
    is_done: &Cell<bool>,
) -> Result<usize, Error> {
    let mut count = 0;
    for (key, value) in values(user).take_while(|_| !is_done.get()) {
        let shard = shard_of(&key);
        let command = (key.clone(), value);
        let start = Smol::new().now();
        servers.request(shard, async |node| node.propose(&command).await).await?;

        let read = async |node: Node<_>| node.read(|s: &Shard| s.0.get(&key).copied()).await;
        if servers.request(shard, read).await? != Some(value) {
            return Err(format!("{key} was written, but not found").into());
        }
        count += 1;

        // Users back off if the machine is busy, so that they leave time for the changes.
        smol::Timer::after((10 * start.elapsed()).clamp(MIN_PAUSE, MAX_PAUSE)).await;
    }
    Ok(count)
}

/// Moves the shard of a user from the server that leads it to the one without a replica.
async fn move_shard(servers: &Servers) -> Result<(), Error> {
    let host = servers.host(0)?;
    let shard = shard_of("user-0");
    let group = host.groups().into_iter().find(|group| group.id == shard);
    let mut replicas = group.ok_or("the shard does not exist")?.servers;

    let ids: Vec<NodeId> = servers.running().iter().map(|host| host.raft().id()).collect();
    let new = ids.iter().position(|id| !replicas.contains(id)).ok_or("no server is free")?;
    let old = ids.iter().position(|id| *id == replicas[0]).ok_or("the leader does not run")?;

    replicas[0] = ids[new];
    retry(async || host.place(shard, &replicas).await).await?;
    println!("2. Shard {shard} has moved from server {old} to server {new}.");
    Ok(())
}

async fn restart_server(servers: &Servers) -> Result<(), Error> {
    servers.shut_down(1).await?;
    servers.wait_until("the other servers lead", Servers::lead_all).await?;
    println!("3. Server 1 was shut down. The others lead {:?} shards.", servers.leaders());

    servers.restart(1).await?;
    servers.wait_until("the preferred leaders lead again", Servers::lead_as_preferred).await?;
    println!("4. Server 1 was started again. The servers lead {:?} shards.", servers.leaders());
    Ok(())
}

const SHARDS: u64 = 64;
/// Enough to use all shards.
const USERS: u64 = 256;
/// The limits of the time between two writes of a user.
const MIN_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(5);
