//! Demonstrates an election, the crash of a leader and a leadership transfer.

use kontiki::Status;
use kontiki::runtime::{Runtime as _, Smol};
use kontiki_examples::output::{Failure, say};
use kontiki_examples::store::{Command, Hex, Store};

use crate::{Cluster, table};

pub(crate) async fn run(cluster: &mut Cluster) -> Result<(), Failure> {
    let first = cluster.leader().await?;
    let term = cluster.raft(first)?.status().term;
    say(format_args!("\n1. {} was elected in term {term}. A hundred writes:", cluster.name(first)));
    let node = cluster.node(first)?;
    // A value that only this run writes, so that data of an earlier run is not counted below.
    let written = Hex(format!("written in term {term}").into_bytes());
    for number in 0..WRITES {
        let (key, value) = (Hex(key(number)), written.clone());
        node.propose(&Command::Put { key, value, only_if: None }).await?;
    }
    drop(node);

    say(format_args!("2. {} crashes.", cluster.name(first)));
    let (follower, clock) = (cluster.node((first + 1) % 3)?, Smol::new());
    let crashed_at = clock.now();
    cluster.crash(first);
    let command = Command::Put { key: Hex(key(WRITES)), value: written.clone(), only_if: None };
    follower.propose(&command).await?;
    let outage = (clock.now() - crashed_at).as_millis();
    let second = cluster.leader().await?;
    let raft = cluster.raft(second)?;
    say(format_args!(
        "3. {} was elected in term {}. The next write succeeded {outage} ms after the crash.",
        cluster.name(second),
        raft.status().term
    ));

    let count = |store: &Store| {
        let is_stored =
            |number: &u64| store.value(&key(*number)).is_some_and(|s| s.value == written);
        (0..WRITES).filter(is_stored).count()
    };
    let found = cluster.node(second)?.read(count).await?;
    say(format_args!("4. A linearizable read on the new leader finds {found} of {WRITES}."));
    if found as u64 != WRITES {
        return Err(format!("{} writes are missing", WRITES - found as u64).into());
    }

    cluster.restart(first).await?;
    let target = raft.status().commit;
    let restarted = cluster.raft(first)?;
    let caught_up = |status: &Status| status.id == restarted.id() && status.applied >= target;
    cluster.wait_until("the old leader catches up", caught_up).await?;
    let found = cluster.node(first)?.read_stale(count);
    say(format_args!(
        "5. {} was restarted, and has caught up: its own copy has {found} of {WRITES} writes.",
        cluster.name(first)
    ));

    // A transfer can fail if the machine is busy, or if an election interrupts it.
    let mut retries = 0..MAX_RETRIES;
    while let Err(error) = raft.transfer_leadership(restarted.id()).await {
        retries.next().ok_or(error)?;
    }
    let leader = cluster.leader().await?;
    say(format_args!("6. Leadership was transferred back to {}:\n", cluster.name(leader)));
    say(table(&cluster.raft(leader)?.status()));
    Ok(())
}

fn key(number: u64) -> Vec<u8> {
    format!("demo/{number:03}").into_bytes()
}

const WRITES: u64 = 100;
const MAX_RETRIES: u32 = 10;
