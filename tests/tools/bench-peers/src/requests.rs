//! Measures a kontiki cluster. As in most applications, the clients use the leader.

use std::time::Duration;

use futures::channel::oneshot;
use kontiki::runtime::Runtime;
use kontiki::storage::FileStoreConfig;
use kontiki::typed::{self, Shared};
use kontiki::{Node, Raft, StateMachine};

use crate::key_values::{ByHand, KeyValues, Set};
use crate::load::{self, Load, Run};
use crate::stateless::Stateless;

/// The requests of the clients.
#[derive(Clone, Copy)]
pub(crate) enum Request {
    Propose,
    /// The same after the log has received 1 GiB, and has begun to reuse its files.
    ProposeAfterGigabyte,
    /// Like `Propose`, with `Config::fsync_watermark`.
    ProposeWithWatermark,
    /// The commands set a key, and are encoded and decoded without serde.
    ProposeByHand,
    /// The same with a typed state.
    ProposeTyped,
    /// Like `ProposeTyped`, while many callers wait for a state that never occurs.
    ProposeWatched,
    Read,
}

/// The typed states of the nodes, in the order of the nodes. Empty for other state machines.
#[derive(Clone, Default)]
pub(crate) struct States(Vec<Shared<KeyValues>>);

impl Request {
    /// Returns the state machine of the next node, and adds its state to `states` if it is typed.
    pub(crate) fn state_machine(self, states: &mut States) -> Box<dyn StateMachine> {
        match self {
            Self::Propose
            | Self::ProposeAfterGigabyte
            | Self::ProposeWithWatermark
            | Self::Read => stateless(),
            Self::ProposeByHand => Box::new(ByHand::default()),
            Self::ProposeTyped | Self::ProposeWatched => add_typed(states),
        }
    }
}

fn add_typed(states: &mut States) -> Box<dyn StateMachine> {
    let (state_machine, state) = typed::machine(KeyValues::default());
    states.0.push(state);
    state_machine
}

/// Waits until a new cluster has activated [`MIN_VERSION`].
pub(crate) async fn wait_for_versions(node: &Raft) {
    while node.status().membership.version().kontiki < MIN_VERSION {
        smol::Timer::after(Duration::from_millis(10)).await;
    }
}

/// Returns a state machine without state.
pub(crate) fn stateless() -> Box<dyn StateMachine> {
    Box::new(Stateless)
}

/// Measures clients on `runtime`, and stops the nodes. Returns `None` if the leader was lost.
pub(crate) async fn measure(
    load: Load,
    request: Request,
    runtime: &dyn Runtime,
    nodes: Vec<Raft>,
    states: States,
) -> Option<Run> {
    let at = nodes.iter().position(|node| node.status().can_serve).expect("a leader is elected");
    wait_for_versions(&nodes[at]).await;
    if matches!(request, Request::ProposeWatched) {
        for _ in 0..WAITING_CALLERS {
            let leader = Node::new(nodes[at].clone(), states.0[at].clone());
            runtime.spawn(Box::pin(async move {
                // Ends with the node.
                let _ = leader.wait_until(Duration::MAX, |_| None::<()>).await;
            }));
        }
    }
    let before = nodes[at].status().counters;
    let spawn = |stop| {
        let (leader, states) = (nodes[at].clone(), states.clone());
        let (done, measured) = oneshot::channel();
        runtime.spawn(Box::pin(async move {
            let command = Set::new(load.bytes.max(MIN_SET_BYTES));
            let latencies = match request {
                Request::Propose
                | Request::ProposeAfterGigabyte
                | Request::ProposeWithWatermark => {
                    load::client(stop, || leader.propose(load.command())).await
                }
                Request::ProposeByHand => {
                    load::client(stop, || leader.propose(command.to_bytes())).await
                }
                Request::ProposeTyped | Request::ProposeWatched => {
                    let leader = Node::new(leader, states.0[at].clone());
                    load::client(stop, || leader.propose(&command)).await
                }
                Request::Read => load::client(stop, || leader.ensure_linearizable()).await,
            };
            // The receiver is dropped if the request of another client failed and ended the run.
            let _ = done.send(latencies);
        }));
        async { measured.await.expect("a client does not panic") }
    };
    let mut run = match request {
        Request::ProposeAfterGigabyte => {
            while !has_reused_files(&nodes[at], load) {
                load::run(load.clients, load.time / 8, spawn).await?;
            }
            load::run(load.clients, load.time, spawn).await?
        }
        _ => load::measure(load, spawn).await?,
    };
    if !matches!(request, Request::Read) {
        let after = nodes[at].status().counters;
        let applied = after.entries_applied - before.entries_applied;
        run.commands_per_write = applied as f64 / (after.log_writes - before.log_writes) as f64;
    }
    for node in nodes {
        node.shutdown().await.expect("the node shuts down without an error");
    }
    Some(run)
}

fn has_reused_files(leader: &Raft, load: Load) -> bool {
    let status = leader.status();
    let written = status.counters.entries_applied * load.bytes as u64;
    written >= 1 << 30 && status.log_bytes + FileStoreConfig::default().segment_bytes < written
}

/// The first version of kontiki's data with batches and binary formats.
const MIN_VERSION: u32 = 3;
const WAITING_CALLERS: usize = 10_000;
/// The shortest command that sets a key.
const MIN_SET_BYTES: usize = 64;
