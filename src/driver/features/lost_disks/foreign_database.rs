//! Lets a server learn of its removal although its database belongs to another server.
//!
//! The disk with the log is mounted late, and the database is on another disk. In the meantime,
//! the server has started with an empty directory and a new id, has replaced its old id in the
//! cluster, and has overwritten the database. The old log and this database do not fit, so each
//! later start would fail, and the application would never learn that it must call `join_again`.
//!
//! The start therefore first asks the other servers. If they have removed this id, the node only
//! reports that. It has no event loop, no state machine and no transport, so it cannot vote, serve
//! a request or change the database. Otherwise, the start continues as usual, and rejects a
//! database that two servers share.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures::future::{Either, select};

use crate::common::id::{ClusterId, GroupId, LogId, NodeId};
use crate::common::tree::CollectTree as _;
use crate::config::Config;
use crate::driver::call::Call;
use crate::driver::features::events::FeatureCall;
use crate::driver::jobs::{Guarded, StoreUser, call_application};
use crate::driver::shared::SharedNode;
use crate::driver::shared::mailbox::Mailbox;
use crate::error::{Removed, StopReason};
use crate::membership::{Introduction, Membership};
use crate::parts::Parts;
use crate::results::event::EventKind;
use crate::results::operations::{BootstrapError, JoinError, SnapshotError, StartError};
use crate::runtime::{ByteReader, Files, Runtime};
use crate::state::machine::{BoxError, StateMachine};
use crate::storage::{Identity, LogStore, Recovered, StorageError};
use crate::transport::{
    Admission, Inbox, Local, Message, MessageBody, Peer, Reply, Request, RequestBody, RequestId,
    Response, StreamRejected, Transport,
};

/// Detects at startup that this server was replaced, and that its replacement has taken over its
/// database. Returns the removal from the cluster in that case, and `None` for a normal start.
///
/// This happens if the disk with the log is mounted late: the server starts with an empty
/// directory, joins under a new id, and overwrites the database on another disk. The next start
/// finds the log of the old id again. `membership` is the last committed one in that log.
pub(crate) async fn find_removal(
    parts: &mut Parts,
    recovered: &Recovered,
    membership: &Membership,
) -> Result<Option<Removed>, StartError> {
    let Some(identity) = recovered.identity else { return Ok(None) };

    // A server that has not joined a cluster yet does not use its database.
    let has_state = recovered.base.log_id.index > 0;
    // An id from the configuration stays the same even if the directory is empty. So no other id
    // can have used the database.
    let has_fixed_id = parts.config.id.is_some();
    if !has_state || has_fixed_id {
        return Ok(None);
    }

    let machine = &mut *parts.state_machine;
    let is_foreign = is_database_foreign(machine, identity.node, recovered, membership).await;
    if !is_foreign.map_err(StartError::state_machine)? {
        return Ok(None);
    }

    // The other servers are asked only if the log does not contain the removal.
    if let Some(removed) = membership.removal(identity.node) {
        return Ok(Some(removed));
    }
    Ok(ask_cluster(&parts.config, &*parts.runtime, &*parts.transport, identity, membership).await)
}

/// Runs a node that only reports its removal, until it is shut down.
pub(crate) fn spawn_removed(
    shared: &Arc<SharedNode>,
    runtime: &Arc<dyn Runtime>,
    log: Box<dyn LogStore>,
    removed: Removed,
) {
    // The database has the state of another id. With 0 as the applied position, no read that waits
    // for a position uses it.
    shared.update(|node| {
        node.applied = 0;
        node.removed = Some(removed);
    });
    tracing::warn!(parent: &shared.span, "{DATABASE_NOT_USED}");
    shared.record(EventKind::Removed(removed));

    let task = Box::pin(reject_calls(Arc::clone(shared), Arc::clone(runtime), log, removed));
    let guard = (FailCallsOnDrop(Arc::clone(shared)), StoreUser::new(shared));
    let task = Guarded { task, guard };
    runtime.spawn(Box::pin(async move { drop(task.run().await) }));
}

/// Returns whether a server with another id than `node` has used the database.
async fn is_database_foreign(
    machine: &mut dyn StateMachine,
    node: NodeId,
    recovered: &Recovered,
    membership: &Membership,
) -> Result<bool, BoxError> {
    let applied = call_application(machine.applied()).await?;
    if applied == LogId::default() {
        return Ok(false);
    }

    // A position that this log does not contain shows that another id has used the database, even
    // if the state machine stores no owner.
    let entry = membership.positions().entry_id(applied);
    let is_compacted = entry.index <= recovered.base.log_id.index;
    if !is_compacted && !recovered.contains(entry) {
        return Ok(true);
    }

    let owner = call_application(machine.claim(node)).await?;
    Ok(owner != node)
}

/// Asks the other servers whether the cluster has removed this server. Returns `None` if none of
/// them reports a removal in time.
///
/// This runs before the node has an event loop, so it attaches a temporary inbox to the transport.
async fn ask_cluster(
    config: &Config,
    runtime: &dyn Runtime,
    transport: &dyn Transport,
    identity: Identity,
    membership: &Membership,
) -> Option<Removed> {
    let peers = known_peers(config, identity.node, membership);
    if peers.is_empty() {
        return None;
    }

    // With the nil cluster id, the other servers treat this server as new, and respond to its
    // discovery requests even if they have removed it.
    let local = Local { cluster: ClusterId::NIL, group: identity.group, node: identity.node };
    let received = Mailbox::new(config.max_inbound_messages);
    let inbox = Arc::new(ResponseInbox { local, received });
    transport.attach(Arc::clone(&inbox) as _);

    // The peers that have not responded yet, by the number of their request.
    let mut pending: BTreeMap<u64, Peer> = (0..).zip(peers).collect_tree();
    // Distinguishes these requests from those of an earlier start of this process.
    let incarnation = runtime.random();
    let mut removal = None;
    // Repeat the requests until a peer reports the removal, or all peers have responded.
    'rounds: for _ in 0..MAX_DISCOVERY_ROUNDS {
        for (&number, peer) in &pending {
            let id = RequestId { origin: identity.node, incarnation, number };
            // The next round repeats a request that was not sent.
            let _ = transport.send(peer, discovery_request(config, identity.group, id));
        }

        // Collect responses for one election timeout.
        let deadline = runtime.now() + config.election_timeout;
        while let Some(responses) = next_items(&inbox.received, runtime, deadline).await {
            for response in responses {
                if response.id.incarnation != incarnation {
                    continue;
                }
                pending.remove(&response.id.number);
                removal = reported_removal(response, identity, membership);
                if removal.is_some() {
                    break 'rounds;
                }
            }
            if pending.is_empty() {
                break 'rounds;
            }
        }
    }

    // Remove the temporary inbox. A hanging transport must not block the start.
    let timeout = runtime.timer(runtime.now() + config.request_timeout);
    select(transport.detach(identity.group), timeout).await;
    removal
}

/// Returns the servers in `membership` and in [`Config::cluster`], except for `node` itself.
fn known_peers(config: &Config, node: NodeId, membership: &Membership) -> Vec<Peer> {
    let addresses: BTreeSet<_> = membership
        .all_members()
        .filter(|member| member.id != node)
        .map(|member| &member.address)
        .chain(&config.cluster)
        .filter(|address| **address != config.address)
        .collect_tree();
    addresses.into_iter().map(|address| Peer { id: None, address: address.clone() }).collect()
}

/// Returns a discovery request. In every release, the response shows whether the sender is a member
/// or was removed.
fn discovery_request(config: &Config, group: GroupId, id: RequestId) -> Message {
    let sender = config.member(id.origin);
    let proof = config.join_policy.prove(group, id, &sender);
    let timeout_ms = u32::try_from(config.election_timeout.as_millis()).unwrap_or(u32::MAX);
    let body = RequestBody::Discover { sender, proof };
    Message {
        cluster: ClusterId::NIL,
        group,
        from: id.origin,
        from_address: config.address.as_str().into(),
        to: None,
        body: MessageBody::Request(Request { id, hops: 0, term: 0, timeout_ms, body }),
    }
}

/// Returns the removal of this server, if a response to a discovery request reports one.
fn reported_removal(
    response: Response,
    identity: Identity,
    stored_membership: &Membership,
) -> Option<Removed> {
    let Ok(Reply::Introduced { introduction }) = response.result else { return None };
    let cluster = Introduction::decode(introduction).ok()?.cluster?;

    // Only a response with the right cluster id counts. Without this check, any host could make
    // this server leave.
    if cluster.id != identity.cluster {
        return None;
    }

    let removed = cluster.membership.removal(identity.node)?;
    // A removal before the membership in this log is outdated: the id was added again since, and
    // the responding server lags.
    (removed.index >= stored_membership.index()).then_some(removed)
}

/// Takes the place of the event loop on a server that has learned of its removal at startup, and
/// rejects all calls until the shutdown. `log` keeps the data directory locked until then.
async fn reject_calls(
    shared: Arc<SharedNode>,
    runtime: Arc<dyn Runtime>,
    log: Box<dyn LogStore>,
    removed: Removed,
) {
    let directory = log.directory();
    let reason = loop {
        // Wait for calls, but wake up periodically to check whether a disk was mounted over the
        // data directory.
        let next_mount_check = runtime.now() + MOUNT_CHECK_INTERVAL;
        let calls =
            next_items(&shared.calls, &*runtime, next_mount_check).await.unwrap_or_default();
        // The wait returns no calls only if it has reached `next_mount_check`.
        let is_mount_check_due = calls.is_empty();
        let is_shutdown_requested = calls.iter().any(|call| matches!(call, Call::Shutdown));
        for call in calls {
            reject(call, removed);
        }

        // After a clean shutdown, the application calls `join_again`, which sets the data in the
        // directory aside. If a disk was mounted over the directory since the start, that data
        // belongs to another node id. Stop with an error then, so that it stays in place.
        if (is_mount_check_due || is_shutdown_requested)
            && let Some(directory) = &directory
            && is_directory_replaced(&**directory, &*runtime).await
        {
            break StorageError::replaced(&**directory).into();
        }

        if is_shutdown_requested {
            break StopReason::Shutdown;
        }
    };

    shared.record(EventKind::Stopped(reason.clone()));
    shared.set_stop_reason(reason);
}

/// Returns whether `directory` was replaced since the start, usually by a mount. A check that times
/// out returns `false`, so that a hanging disk does not block the shutdown.
async fn is_directory_replaced(directory: &dyn Files, runtime: &dyn Runtime) -> bool {
    let timeout = runtime.timer(runtime.now() + MOUNT_CHECK_INTERVAL);
    match select(directory.is_replaced(), timeout).await {
        Either::Left((is_replaced, _)) => is_replaced,
        Either::Right(_timed_out) => false,
    }
}

fn reject(call: Call, removed: Removed) {
    match call {
        Call::Feature(FeatureCall::Bootstrap { responder, .. }) => {
            responder.fail(BootstrapError::AlreadyInitialized)
        }
        Call::Change(request) => request.responder.fail(removed),
        Call::Feature(FeatureCall::Join { responder, .. }) => {
            responder.fail(JoinError::AlreadyInitialized)
        }
        Call::Propose(_, caller) => caller.respond(Err(removed.into())),
        Call::ProposeMany(batch) => {
            for (_, caller) in batch {
                caller.respond(Err(removed.into()));
            }
        }
        Call::Read(responder) => responder.fail(removed),
        Call::Snapshot(responder) => {
            responder.fail(SnapshotError::State { reason: DATABASE_NOT_USED.to_owned() });
        }
        Call::Transfer { responder, .. } => responder.fail(removed),
        call => call.fail(&StopReason::StateMachine(DATABASE_NOT_USED.into())),
    }
}

/// Returns the next items of a mailbox, or `None` at the deadline.
async fn next_items<T>(
    mailbox: &Mailbox<T>,
    runtime: &dyn Runtime,
    deadline: Instant,
) -> Option<Vec<T>> {
    let mut items = Vec::new();
    if runtime.now() < deadline {
        let receive = pin!(poll_fn(|cx| mailbox.poll_take(cx, &mut items)));
        select(receive, runtime.timer(deadline)).await;
    }
    (!items.is_empty()).then_some(items)
}

/// Fails the remaining calls when the task ends, also if the runtime drops it.
struct FailCallsOnDrop(Arc<SharedNode>);

impl Drop for FailCallsOnDrop {
    fn drop(&mut self) {
        self.0.set_stop_reason(StopReason::Shutdown);
        let reason = self.0.stop_reason().unwrap_or(StopReason::Shutdown);
        for call in self.0.calls.close() {
            call.fail(&reason);
        }
    }
}

/// An inbox that keeps responses, and drops all other messages.
struct ResponseInbox {
    local: Local,
    received: Mailbox<Response>,
}

#[async_trait]
impl Inbox for ResponseInbox {
    fn local(&self) -> Local {
        self.local.clone()
    }

    fn deliver(&self, message: Message) {
        if let MessageBody::Response(response) = message.body {
            // If the mailbox is full, the request is repeated.
            let _ = self.received.push(response);
        }
    }

    fn unreachable(&self, _: NodeId) {}

    async fn receive_stream(&self, _: Message, _: ByteReader) -> Result<(), StreamRejected> {
        Err(StreamRejected::Stopped)
    }

    fn accepts(&self, _: ClusterId, node: NodeId) -> Admission {
        if node == self.local.node { Admission::Rejected } else { Admission::Accepted }
    }

    fn removed(&self, _: NodeId, _: Removed) {}

    fn gone(&self, _: NodeId) {}

    fn out_of_descriptors(&self) {}

    fn is_name_of(&self, _: NodeId, _: &str) -> bool {
        true
    }
}

const DATABASE_NOT_USED: &str = "the cluster has removed this server, and its database belongs to \
                                 another server; the database is not used";
/// The number of election timeouts for which the start waits for responses.
/// The documentation of `join_again` states this number.
const MAX_DISCOVERY_ROUNDS: u32 = 5;
/// The time between two checks whether the data directory was replaced, and the timeout of each.
const MOUNT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
