//! The group `types`: commands, snapshots and restarts with values of several types and sizes.

mod table;
mod values;

use std::collections::BTreeMap;

use kontiki::{BoxError, Node};

use self::table::{Command, Map, Table};
use self::values::{Account, Blob, Event, Sample as _};
use crate::closed_loop::ClosedLoop;
use crate::cluster::Cluster;
use crate::{restart, timed};

pub(super) async fn run() -> Result<(), BoxError> {
    let tagged = Workload { name: "tagged enum", entries: 100_000, clients: 64 };
    tagged.run::<BTreeMap<u64, Event>>().await?;

    let documents = Workload { name: "serde_json::Value", entries: 30_000, clients: 64 };
    documents.run::<BTreeMap<u64, serde_json::Value>>().await?;

    let accounts = Workload { name: "HashMap of structs", entries: 300_000, clients: 64 };
    accounts.run::<table::Unordered<Account>>().await?;

    let numbers = Workload { name: "Vec<f64> of 10000", entries: 100, clients: 8 };
    numbers.run::<BTreeMap<u64, Vec<f64>>>().await?;

    let small_blobs = Workload { name: "Vec<u8> of 1 kB", entries: 10_000, clients: 64 };
    small_blobs.run::<BTreeMap<u64, Blob<1_000>>>().await?;

    let large_blobs = Workload { name: "Vec<u8> of 900 kB", entries: 10, clients: 8 };
    large_blobs.run::<BTreeMap<u64, Blob<900_000>>>().await
}

/// The rows for one type of value.
struct Workload {
    name: &'static str,
    /// The number of values in the state.
    entries: u64,
    clients: u64,
}

impl Workload {
    async fn run<M: Map>(self) -> Result<(), BoxError> {
        let Self { name, entries, clients } = self;
        let mut cluster = Cluster::<Node<Table<M>>>::start().await?;
        let leader = cluster.leader()?;
        table::fill(&leader, entries).await?;
        let row = |operation: &str| format!("{name}, {entries} entries: {operation}");

        // The writes come last. They start scheduled snapshots, which would disturb these rows.
        let meta = timed::once(&row("snapshot"), leader.raft().snapshot()).await?;
        timed::print_snapshot_size(&row("snapshot size"), &meta);

        let slot = restart::stop_follower(&mut cluster).await?;
        let follower =
            timed::once(&row("restart"), restart::start_and_read(&cluster, slot)).await?;
        cluster.insert(slot, follower);

        let put = move |number| Command::Put(number % entries, M::Value::sample(number));
        let writes = ClosedLoop::new(format!("{name}: write, {clients} clients"), clients);
        writes.propose(cluster.leader()?, put).await;

        cluster.stop().await
    }
}
