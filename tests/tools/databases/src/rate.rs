//! Compares the throughput of durable inserts with that of SQLite alone.

use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use kontiki::runtime::Smol;
use kontiki::{BoxResult, Raft};
use kontiki_sqlite::{Connection, Database};
use kontiki_transport_tcp::Tcp;

use crate::free_address;
use crate::server::{SCHEMA, apply, command, insert};

pub(crate) fn run() -> BoxResult<()> {
    for servers in [1, 3] {
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            let root = tempfile::tempdir_in("target")?;
            let (replicated, group) = smol::block_on(replicated(root.path(), servers))?;
            let alone = alone(&root.path().join("alone.db"), group)?;
            let (rate, cost) = (replicated.rate / alone.rate, replicated.micros / alone.micros);
            rounds.push([replicated.rate, alone.rate, rate, group as f64, replicated.micros, cost]);
        }
        let [replicated, alone, ratio, group, micros, cost] =
            summarize(&rounds, [0, 0, 2, 0, 1, 1]);
        println!(
            "{servers} servers: {replicated} inserts/s; SQLite alone, {group} in each commit: \
             {alone}; ratio {ratio}; CPU time {micros} µs, ratio {cost}"
        );
    }
    Ok(())
}

/// Formats the median and the range of each column, with the given number of decimal places.
fn summarize<const N: usize>(rounds: &[[f64; N]], places: [usize; N]) -> [String; N] {
    std::array::from_fn(|column| {
        let mut values: Vec<f64> = rounds.iter().map(|round| round[column]).collect();
        values.sort_by(f64::total_cmp);
        let [lowest, median, highest] = [0, values.len() / 2, values.len() - 1]
            .map(|at| format!("{:.*}", places[column], values[at]));
        format!("{median} ({lowest}–{highest})")
    })
}

/// Also returns the average number of commands in a write to the log.
async fn replicated(root: &Path, servers: usize) -> BoxResult<(Measured, u64)> {
    let all = (0..servers).map(|_| free_address()).collect::<BoxResult<Vec<_>>>()?;
    let (runtime, mut nodes) = (Smol::new(), Vec::new());
    for (n, address) in all.iter().enumerate() {
        let directory = root.join(n.to_string());
        let database = Database::open(directory.join("state.db"), apply)?;
        let builder = Raft::builder(runtime.clone(), database.machine()).data_dir(directory);
        let builder = if servers == 1 { builder.single_server() } else { builder.cluster(&all) };
        nodes.push(builder.transport(Tcp::listen(address)).start().await?);
    }
    try_join_all(nodes.iter().map(|node| node.ready(Duration::from_secs(60)))).await?;
    let leader = nodes.iter().find(|node| node.status().can_serve).ok_or("no leader")?;
    leader.propose("").await?;
    let (writes, clock) = (leader.status().counters.log_writes, Clock::start());
    let client = |_| {
        let leader = leader.clone();
        smol::spawn(async move {
            let mut count = 0;
            while clock.began.elapsed() < TIME {
                leader.propose(command(count, BYTES)).await?;
                count += 1;
            }
            BoxResult::Ok(count)
        })
    };
    let count: u64 = try_join_all((0..CLIENTS).map(client)).await?.into_iter().sum();
    let (measured, writes) = (clock.stop(count), leader.status().counters.log_writes - writes);
    for node in nodes {
        node.shutdown().await?;
    }
    Ok((measured, count.div_ceil(writes.max(1))))
}

/// Inserts rows in synced transactions of `group` rows.
fn alone(path: &Path, group: u64) -> BoxResult<Measured> {
    let mut connection = Connection::open(path)?;
    connection.pragma_update(None, "journal_mode", "wal")?;
    connection.pragma_update(None, "synchronous", "full")?;
    connection.execute_batch(SCHEMA)?;
    let (clock, mut count) = (Clock::start(), 0);
    while clock.began.elapsed() < TIME {
        let transaction = connection.transaction()?;
        (count..count + group).try_for_each(|id| insert(&transaction, &command(id, BYTES)))?;
        transaction.commit()?;
        count += group;
    }
    Ok(clock.stop(count))
}

struct Measured {
    rate: f64,
    /// The processor time of an insert.
    micros: f64,
}

#[derive(Clone, Copy)]
struct Clock {
    began: Instant,
    ticks: f64,
}

impl Clock {
    fn start() -> Self {
        // Only Linux reports the processor time, in hundredths of a second.
        let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
        let ticks = stat.split(' ').skip(13).take(2).flat_map(str::parse::<f64>).sum();
        Self { began: Instant::now(), ticks }
    }

    fn stop(self, count: u64) -> Measured {
        let (count, ticks) = (count as f64, Self::start().ticks - self.ticks);
        Measured { rate: count / self.began.elapsed().as_secs_f64(), micros: ticks * 1e4 / count }
    }
}

const ROUNDS: usize = 7;
const CLIENTS: u64 = 64;
const BYTES: usize = 256;
const TIME: Duration = Duration::from_secs(2);
