//! openraft in the same setup as in its own benchmark: empty requests, a log in a tree, function
//! calls instead of a network, and its settings.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki::BoxError;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::impls::leader_id_adv::LeaderId;
use openraft::impls::{
    ChangeMembers, EmptyNode, Entry, EntryPayload, InlineBatch, Membership, OneshotResponder, Vote,
};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse, WriteOption,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::vote::RaftLeaderId;
use openraft::{
    AnyError, Config, OptionalSend, Raft, RaftNetworkFactory, RaftNetworkV2, RaftTypeConfig,
};
use openraft_rt_tokio::TokioRuntime;
use tokio::runtime::Runtime;

use crate::load::{self, Load, Run};
use crate::openraft_store::{Log, Machine};
use crate::threads;

#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Types;

impl RaftTypeConfig for Types {
    type D = Empty;
    type R = Empty;
    type NodeId = u64;
    type Node = EmptyNode;
    type Term = u64;
    type LeaderId = LeaderId<u64, u64>;
    type Vote = Vote<Self::LeaderId>;
    type Membership = Membership<u64, EmptyNode>;
    type MembershipEdit = ChangeMembers<u64, EmptyNode>;
    type Payload = EntryPayload<Empty, Self::Membership>;
    type Entry = Entry<<Self::LeaderId as RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = TokioRuntime;
    type Responder<T: OptionalSend + 'static> = OneshotResponder<Self, T>;
    type Batch<T: OptionalSend + 'static> = InlineBatch<T>;
    type ErrorSource = AnyError;
}

/// An empty request or response.
#[derive(Clone, Debug)]
pub(crate) struct Empty;

impl std::fmt::Display for Empty {
    fn fmt(&self, _: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        Ok(())
    }
}

type Node = Raft<Types, Machine>;

/// Measures a new cluster under a load. Each client sends `batch` requests at once. The clients run
/// on the runtime of the servers, unless they have their own.
pub(crate) fn run(load: Load, batch: usize, clients: Option<Runtime>) -> Option<Run> {
    let servers = threads::runtime();
    let clients = clients.as_ref().unwrap_or(&servers);
    let nodes = servers.block_on(cluster());
    let leader = nodes[&0].clone();
    let spawn = |stop| {
        let leader = leader.clone();
        let client = clients.spawn(async move {
            match batch {
                1 => load::client(stop, || leader.client_write(Empty)).await,
                _ => load::client(stop, || write_many(&leader, batch)).await,
            }
        });
        async { client.await.expect("a client does not panic") }
    };
    let run = smol::block_on(load::measure(load, spawn));
    for node in nodes.values() {
        servers.block_on(node.shutdown()).expect("the node shuts down without an error");
    }
    // Each latency is that of a whole batch.
    let batch = batch as f64;
    run.map(|run| Run { rate: run.rate * batch, cpu_us: run.cpu_us / batch, ..run })
}

/// Sends several requests at once, and waits for all responses.
async fn write_many(leader: &Node, count: usize) -> Result<(), BoxError> {
    let mut responses =
        leader.client_write_many(vec![Empty; count], WriteOption::default()).await?;
    while let Some(response) = responses.try_next().await? {
        response?;
    }
    Ok(())
}

async fn cluster() -> BTreeMap<u64, Node> {
    let config = Config {
        // The values of openraft's own benchmark. All other options have their defaults.
        election_timeout_min: 200,
        election_timeout_max: 2_000,
        purge_batch_size: 1_024,
        max_payload_entries: 1_024,
        ..Config::default()
    };
    let config = Arc::new(config.validate().expect("the configuration is valid"));
    let router = Router::default();
    let mut nodes = BTreeMap::new();
    for id in 0..3 {
        let node =
            Raft::new(id, Arc::clone(&config), router.clone(), Log::default(), Machine::default());
        nodes.insert(id, node.await.expect("a node starts on an empty store"));
    }
    router.nodes.lock().expect("no thread panics while it holds the lock").clone_from(&nodes);
    let members: BTreeMap<u64, EmptyNode> = (0..3).map(|id| (id, EmptyNode {})).collect();
    nodes[&0].initialize(members).await.expect("the node is uninitialized");
    let timeout = Some(Duration::from_secs(10));
    for node in nodes.values() {
        node.wait(timeout)
            .applied_index_at_least(Some(1), "formed")
            .await
            .expect("a leader is elected");
    }
    nodes
}

#[derive(Clone, Default)]
struct Router {
    nodes: Arc<Mutex<BTreeMap<u64, Node>>>,
}

impl RaftNetworkFactory<Types> for Router {
    type Network = Link;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Link {
        Link(self.nodes.lock().expect("no thread panics while it holds the lock")[&target].clone())
    }
}

struct Link(Node);

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        self.0.append_entries(request).await.map_err(|error| Unreachable::new(&error).into())
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.0.vote(request).await.map_err(|error| Unreachable::new(&error).into())
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, ()>,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let sent = self.0.install_full_snapshot(vote, snapshot).await;
        sent.map_err(|error| Unreachable::new(&error).into())
    }
}
