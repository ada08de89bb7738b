//! Demonstrates an election, the crash of a leader and a leadership transfer.

use kontiki::Status;
use kontiki::runtime::{Runtime as _, Smol};
use kontiki_examples::output::{Failure, say};
use kontiki_examples::store::{Command, Hex, Store};

use crate::cluster::Cluster;
use crate::report::table;
use crate::{open_ports, start_node};

/// Prints the members, and runs the steps of the demo.
pub(crate) async fn run(cluster: &mut Cluster) -> Result<(), Failure> {
    let old_leader = cluster.leader().await?;
    say(table(&cluster.raft(old_leader)?.status()));

    let value = write_keys(cluster, old_leader).await?;
    let new_leader = crash_leader(cluster, old_leader, &value).await?;
    read_keys(cluster, new_leader, &value).await?;

    restart(cluster, old_leader).await?;
    let commit = cluster.raft(new_leader)?.status().commit;
    catch_up(cluster, old_leader, commit, &value).await?;

    transfer_leadership(cluster, new_leader, old_leader).await
}

/// Writes the same value to all keys, and returns that value.
async fn write_keys(cluster: &Cluster, leader: usize) -> Result<Hex, Failure> {
    let node = cluster.node(leader)?;
    let name = cluster.name(leader);
    let term = node.raft().status().term;
    say(format_args!("\n1. {name} was elected in term {term}. A hundred writes:"));

    // Only this run writes this value, so the data of an earlier run is not counted later.
    let value = Hex(format!("written in term {term}").into_bytes());
    for number in 0..WRITES {
        node.propose(&put(number, &value)).await?;
    }
    Ok(value)
}

/// Crashes the leader, and measures the time until a write succeeds. Returns the new leader.
async fn crash_leader(cluster: &mut Cluster, leader: usize, value: &Hex) -> Result<usize, Failure> {
    say(format_args!("2. {} crashes.", cluster.name(leader)));
    let follower = cluster.node((leader + 1) % 3)?;
    let clock = Smol::new();

    let crashed_at = clock.now();
    cluster.crash(leader);
    follower.propose(&put(WRITES, value)).await?;
    let outage = (clock.now() - crashed_at).as_millis();

    let new_leader = cluster.leader().await?;
    say(format_args!(
        "3. {} was elected in term {}. The next write succeeded {outage} ms after the crash.",
        cluster.name(new_leader),
        cluster.raft(new_leader)?.status().term
    ));
    Ok(new_leader)
}

/// Checks that the crash has lost no write.
async fn read_keys(cluster: &Cluster, leader: usize, value: &Hex) -> Result<(), Failure> {
    let count = cluster.node(leader)?.read(|store| count_keys(store, value)).await?;
    say(format_args!("4. A linearizable read on the new leader finds {count} of {WRITES}."));
    if count != WRITES {
        return Err(format!("{} writes are missing", WRITES - count).into());
    }
    Ok(())
}

/// Starts a node again, with the data in its directory.
async fn restart(cluster: &mut Cluster, number: usize) -> Result<(), Failure> {
    let ports = open_ports(&mut cluster.settings[number], &cluster.links).await?;
    let node = start_node(&cluster.settings[number], ports, &cluster.peer_addresses()).await?;
    cluster.running[number] = Some(node);
    Ok(())
}

/// Waits until the restarted node has applied the log up to `commit`, and reads its local state.
async fn catch_up(
    cluster: &Cluster,
    number: usize,
    commit: u64,
    value: &Hex,
) -> Result<(), Failure> {
    let node = cluster.node(number)?;
    let has_caught_up = |status: &Status| status.id == node.raft().id() && status.applied >= commit;
    cluster.wait_until("the old leader catches up", has_caught_up).await?;

    let count = node.read_stale(|store| count_keys(store, value));
    say(format_args!(
        "5. {} was restarted, and has caught up: its own copy has {count} of {WRITES} writes.",
        cluster.name(number)
    ));
    Ok(())
}

async fn transfer_leadership(cluster: &Cluster, from: usize, to: usize) -> Result<(), Failure> {
    let raft = cluster.raft(from)?;
    let successor = cluster.raft(to)?.id();

    // A transfer can fail if the machine is busy, or if an election interrupts it.
    let mut retries = 0;
    while let Err(error) = raft.transfer_leadership(successor).await {
        if retries == MAX_RETRIES {
            return Err(error.into());
        }
        retries += 1;
    }

    let leader = cluster.leader().await?;
    say(format_args!("6. Leadership was transferred back to {}:\n", cluster.name(leader)));
    say(table(&cluster.raft(leader)?.status()));
    Ok(())
}

fn put(number: u64, value: &Hex) -> Command {
    Command::Put { key: Hex(key(number)), value: value.clone(), only_if: None }
}

/// Returns how many keys of the demo have this value.
fn count_keys(store: &Store, value: &Hex) -> u64 {
    let entries = (0..WRITES).filter_map(|number| store.value(&key(number)));
    entries.filter(|stored| stored.value == *value).count() as u64
}

fn key(number: u64) -> Vec<u8> {
    format!("demo/{number:03}").into_bytes()
}

const WRITES: u64 = 100;
const MAX_RETRIES: u32 = 10;
