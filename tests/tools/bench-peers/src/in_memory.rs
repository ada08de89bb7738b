//! Clusters in memory: kontiki on smol with its default of one thread for all tasks, kontiki on
//! tokio, openraft, and the bare engine. As in most applications, the clients share the runtime.

use std::sync::Arc;
use std::time::Duration;

use kontiki::runtime::{Runtime, Smol, Tokio};
use kontiki::{Config, Raft, StateMachine};
use kontiki_transport_memory::Network;

use crate::durable::COMMAND_BYTES;
use crate::load::{Load, Run};
use crate::requests::{self, Request, States};
use crate::rows::Rows;
use crate::{Options, engine, memory_cluster, openraft_cluster, threads};

pub(crate) fn run(rows: &mut Rows, options: &Options) {
    for clients in CLIENTS {
        let load = Load { clients, bytes: 0, time: options.time };
        if clients == 256 {
            rows.measure(options, ENGINE, load, || Some(engine::run(load)));
        }
        rows.measure(options, OPENRAFT, load, || openraft_cluster::run(load, 1, None));
        let separately = |batch| openraft_cluster::run(load, batch, Some(threads::for_clients()));
        rows.measure(options, OPENRAFT_TWO_RUNTIMES, load, || separately(1));
        if clients == 4_096 {
            rows.measure(options, OPENRAFT_BATCHES, load, || separately(BATCH));
        }
        measure(rows, options, KONTIKI, load, Request::Propose);
    }
    let load = Load { clients: 256, bytes: COMMAND_BYTES, time: options.time };
    measure(rows, options, BY_HAND, load, Request::ProposeByHand);
    measure(rows, options, TYPED, load, Request::ProposeTyped);
    measure(rows, options, WATCHED, load, Request::ProposeWatched);
}

/// Measures kontiki on smol and on tokio.
fn measure(
    rows: &mut Rows,
    options: &Options,
    [on_smol, on_tokio]: [&'static str; 2],
    load: Load,
    request: Request,
) {
    rows.measure(options, on_smol, load, || run_on_smol(load, request));
    rows.measure(options, on_tokio, load, || run_on_tokio(load, request));
}

fn run_on_smol(load: Load, request: Request) -> Option<Run> {
    smol::block_on(run_on(load, request, Arc::new(Smol::new())))
}

fn run_on_tokio(load: Load, request: Request) -> Option<Run> {
    let threads = threads::runtime();
    smol::block_on(run_on(load, request, Arc::new(Tokio::new(threads.handle().clone()))))
}

async fn run_on(load: Load, request: Request, runtime: Arc<dyn Runtime>) -> Option<Run> {
    let mut states = States::default();
    let (nodes, _network) = cluster(&runtime, || request.state_machine(&mut states)).await;
    requests::measure(load, request, &*runtime, nodes, states).await
}

/// Starts three nodes on one runtime.
pub(crate) async fn cluster(
    runtime: &Arc<dyn Runtime>,
    state_machine: impl FnMut() -> Box<dyn StateMachine>,
) -> (Vec<Raft>, Network) {
    let config = Config {
        // The defaults of openraft.
        snapshot_after_entries: 5_000,
        trailing_entries: 1_000,
        min_snapshot_interval: Duration::ZERO,
        ..Config::default()
    };
    memory_cluster::start(|_| Arc::clone(runtime), &config, state_machine).await
}

pub(crate) const ENGINE: &str = "in memory, bare engine";
pub(crate) const OPENRAFT: &str = "in memory, openraft";
/// As in openraft's own benchmark.
const OPENRAFT_TWO_RUNTIMES: &str = "in memory, openraft with two runtimes";
/// The best case of openraft's own benchmark: 4,096 clients, and four requests in each call of
/// `client_write_many`.
const OPENRAFT_BATCHES: &str = "in memory, openraft with batches of 4";
const BATCH: usize = 4;
/// kontiki on smol and on tokio.
pub(crate) const KONTIKI: [&str; 2] = ["in memory, kontiki on smol", "in memory, kontiki on tokio"];
/// The same with a map and commands that are encoded by hand.
pub(crate) const BY_HAND: [&str; 2] =
    ["in memory, state by hand on smol", "in memory, state by hand on tokio"];
/// The same with typed commands.
pub(crate) const TYPED: [&str; 2] =
    ["in memory, typed state on smol", "in memory, typed state on tokio"];
/// The same with 10,000 callers that wait for another state.
pub(crate) const WATCHED: [&str; 2] =
    ["in memory, watched state on smol", "in memory, watched state on tokio"];
const CLIENTS: [usize; 5] = [1, 64, 256, 1_024, 4_096];
