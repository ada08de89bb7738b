//! Server 1 of a cluster, on the simulated runtime. The test acts as servers 2 and 3, and decides
//! which messages arrive in one turn.

use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::fake_transport::FakeTransport;
use super::gate::{Gate, lock};
use crate::common::id::{ClusterId, GroupId, LogId, NodeId};
use crate::common::version::Version;
use crate::config::Config;
use crate::driver::HostShare;
use crate::error::StopReason;
use crate::membership::{Introduction, Member, Membership};
use crate::results::operations::{Applied, ProposeError};
use crate::runtime::sim::Sim;
use crate::runtime::{ByteReader, Runtime as _};
use crate::state::machine::{BoxError, Command, Snapshot, StateMachine};
use crate::storage::{
    Entry, EntryKind, LogReader, LogStore, MemoryLogStore, MemorySnapshotStore, Recovered,
    SnapshotMeta, StorageError, WriteBatch,
};
use crate::transport::health::Report;
use crate::transport::probe::{AppliedMessage, HealthMessage, Probe, SleepMessage};
use crate::transport::{
    Inbox, Message, MessageBody, Peer, RaftKind, RaftMessage, Rejection, Reply, Request, Response,
    StreamRejected,
};
use crate::{BootstrapError, Parts, Raft, StartError};

pub(super) const TICK: Duration = Duration::from_millis(10);

pub(super) struct TestServer {
    pub(super) sim: Sim,
    pub(super) raft: Raft,
    pub(super) transport: Arc<FakeTransport>,
    pub(super) log: MemoryLogStore,
    /// Blocks writes to the log.
    pub(super) disk: Gate,
    /// Blocks the state machine before it applies or restores.
    pub(super) state_machine: Gate,
    /// Blocks the state machine before it checks an uploaded state.
    pub(super) checks: Gate,
    /// Blocks a captured state before it is written.
    pub(super) snapshot_writes: Gate,
    /// Blocks reads of the log.
    pub(super) reads: Gate,
    fault: Faults,
}

/// The operation that fails. `Compacted` and `Descriptors` return errors, `Responses` returns no
/// responses, and the others panic.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Fault {
    Apply,
    Compacted,
    Descriptors,
    /// The log reports that its disk is full.
    Full,
    Responses,
    Restore,
    Snapshot,
    Write,
    WriteSnapshot,
}

#[derive(Clone, Default)]
struct Faults(Arc<Mutex<Option<Fault>>>);

impl Faults {
    fn check(&self, operation: Fault) {
        let fault = *lock(&self.0);
        assert!(fault != Some(operation), "injected");
    }
}

/// A pending call, which the test polls.
pub(super) struct Call<T>(Pin<Box<dyn Future<Output = T>>>);

/// A log in memory that can be blocked.
struct GatedLog {
    log: MemoryLogStore,
    writes: Gate,
    reads: Gate,
    fault: Faults,
}

struct GatedReader(Arc<dyn LogReader>, Gate, Faults);

#[async_trait]
impl LogReader for GatedReader {
    async fn read(&self, indexes: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        self.1.wait().await;
        if *lock(&self.2.0) == Some(Fault::Compacted) {
            return Err(StorageError::Compacted { first: indexes.end });
        }
        if *lock(&self.2.0) == Some(Fault::Descriptors) {
            let error = std::io::Error::from_raw_os_error(if cfg!(windows) { 4 } else { 24 });
            return Err(StorageError::io("reading the log")(error));
        }
        self.0.read(indexes, max_bytes).await
    }
}

#[async_trait]
impl LogStore for GatedLog {
    async fn recover(&mut self) -> Result<Recovered, StorageError> {
        self.log.recover().await
    }

    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        self.writes.wait().await;
        self.fault.check(Fault::Write);
        self.log.write(batch).await
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::new(GatedReader(self.log.reader(), self.reads.clone(), self.fault.clone()))
    }

    fn is_full(&self) -> bool {
        *lock(&self.fault.0) == Some(Fault::Full)
    }
}

/// Responds to each command with its length.
#[derive(Clone)]
struct Lengths {
    state_machine: Gate,
    checks: Gate,
    snapshot_writes: Gate,
    fault: Faults,
}

impl TestServer {
    /// Returns server 1 of a cluster of three without a leader, unless `prepare` passes other
    /// stores.
    pub(super) fn new(prepare: impl FnOnce(&mut Parts)) -> Self {
        Self::uninitialized(prepare).formed()
    }

    /// Like [`new`](Self::new), for a server that runs in a host.
    pub(super) fn in_host(host: &Arc<HostShare>, prepare: impl FnOnce(&mut Parts)) -> Self {
        Self::try_start_with(Sim::new(1), prepare, Some(Arc::clone(host))).unwrap().formed()
    }

    fn formed(self) -> Self {
        if self.raft.status().cluster.is_nil() {
            let mut formed = self.form();
            self.turn();
            assert!(formed.poll().unwrap().is_ok());
        }
        self
    }

    /// Forms a cluster of three.
    pub(super) fn form(&self) -> Call<Result<ClusterId, BootstrapError>> {
        self.form_with(|_| {})
    }

    /// Like [`form`](Self::form), but `prepare` can change the members.
    pub(super) fn form_with(
        &self,
        prepare: impl FnOnce(&mut [Member]),
    ) -> Call<Result<ClusterId, BootstrapError>> {
        // Without the version, the server would announce it first.
        let voter = |n: u64| {
            let member = Member::voter(n.into(), format!("a{n}")).with_name(format!("n{n}"));
            Member { version: Version::FIRST, ..member }
        };
        let mut members: Vec<Member> = (1..=3).map(voter).collect();
        prepare(&mut members);
        self.call(move |raft| async move { raft.bootstrap(members, "test").await })
    }

    /// Returns an uninitialized server.
    pub(super) fn uninitialized(prepare: impl FnOnce(&mut Parts)) -> Self {
        Self::try_start(prepare).unwrap()
    }

    pub(super) fn try_start(prepare: impl FnOnce(&mut Parts)) -> Result<Self, StartError> {
        Self::try_start_with(Sim::new(1), prepare, None)
    }

    /// Returns an uninitialized server that can use the files of this simulation.
    pub(super) fn in_sim(sim: Sim, prepare: impl FnOnce(&mut Parts)) -> Self {
        Self::try_start_with(sim, prepare, None).unwrap()
    }

    fn try_start_with(
        sim: Sim,
        prepare: impl FnOnce(&mut Parts),
        host: Option<Arc<HostShare>>,
    ) -> Result<Self, StartError> {
        let (log, transport) = (MemoryLogStore::new(), Arc::new(FakeTransport::default()));
        let (disk, reads, fault) = (Gate::default(), Gate::default(), Faults::default());
        let (state_machine, snapshot_writes) = (Gate::default(), Gate::default());
        let checks = Gate::default();
        let lengths = Lengths {
            state_machine: state_machine.clone(),
            checks: checks.clone(),
            snapshot_writes: snapshot_writes.clone(),
            fault: fault.clone(),
        };
        let gated = GatedLog {
            log: log.clone(),
            writes: disk.clone(),
            reads: reads.clone(),
            fault: fault.clone(),
        };
        let mut config = Config::default();
        config.id = Some(1.into());
        config.name = "n1".into();
        config.address = "a1".into();
        config.tick = TICK;
        config.heartbeat_interval = 3 * TICK;
        config.election_timeout = 30 * TICK;
        config.request_timeout = 300 * TICK;
        config.min_snapshot_interval = Duration::ZERO;
        // The log then has no change of the version, and each position is an index.
        config.kontiki_version = Version::FIRST.kontiki;
        let mut parts = Parts {
            config,
            group: GroupId::default(),
            runtime: sim.process(1),
            transport: Arc::clone(&transport) as _,
            log: Box::new(gated),
            snapshots: Arc::new(MemorySnapshotStore::new()),
            state_machine: Box::new(lengths),
        };
        prepare(&mut parts);
        let start = async {
            match host {
                Some(host) => Raft::start_in_host(parts, host).await,
                None => Raft::start(parts).await,
            }
        };
        let raft = sim.run_until(Duration::from_secs(1), start).unwrap()?;
        Ok(Self {
            sim,
            raft,
            transport,
            log,
            disk,
            state_machine,
            checks,
            snapshot_writes,
            reads,
            fault,
        })
    }

    pub(super) fn fail(&self, fault: Fault) {
        *lock(&self.fault.0) = Some(fault);
    }

    pub(super) fn clear_fault(&self) {
        *lock(&self.fault.0) = None;
    }

    pub(super) fn is_detached(&self) -> bool {
        lock(&self.transport.inbox).is_none()
    }

    /// Starts a call. The call is in the mailbox when this method returns, and the driver has not
    /// run.
    pub(super) fn call<T, F>(&self, call: impl FnOnce(Raft) -> F) -> Call<T>
    where
        F: Future<Output = T> + 'static,
    {
        let mut call = Call(Box::pin(call(self.raft.clone())));
        assert!(call.poll().is_none(), "the call returned immediately");
        call
    }

    /// Shuts the node down. If it leads, the transfer of its leadership times out first, because no
    /// follower responds.
    pub(super) fn shut_down(&self) -> Call<Result<(), StopReason>> {
        let shutdown = self.call(Raft::shutdown);
        self.ticks(if self.raft.status().can_serve { 31 } else { 0 });
        shutdown
    }

    /// Makes a call that returns immediately.
    pub(super) fn now<T, F>(&self, call: impl FnOnce(Raft) -> F) -> T
    where
        F: Future<Output = T> + 'static,
    {
        Call(Box::pin(call(self.raft.clone()))).poll().expect("the call returns immediately")
    }

    /// Runs the driver until it is idle, without advancing the time.
    pub(super) fn turn(&self) {
        self.sim.run_for(Duration::ZERO);
    }

    pub(super) fn ticks(&self, count: u32) {
        self.sim.run_for(count * TICK);
    }

    pub(super) fn sent(&self) -> Vec<(Peer, Message)> {
        std::mem::take(&mut lock(&self.transport.sent))
    }

    /// Returns the requests among the sent messages.
    pub(super) fn requests(&self) -> Vec<Request> {
        let request = |body| match body {
            MessageBody::Request(request) => Some(request),
            _ => None,
        };
        self.sent().into_iter().filter_map(|(_, message)| request(message.body)).collect()
    }

    /// Returns the responses among the sent messages.
    pub(super) fn responses(&self) -> Vec<Response> {
        let response = |body| match body {
            MessageBody::Response(response) => Some(response),
            _ => None,
        };
        self.sent().into_iter().filter_map(|(_, message)| response(message.body)).collect()
    }

    /// Delivers a message of server `from`.
    pub(super) fn deliver(&self, from: u64, body: MessageBody) {
        self.deliver_message(self.message(from, body));
    }

    pub(super) fn deliver_message(&self, message: Message) {
        // A stopped node receives nothing.
        if !self.is_detached() {
            self.inbox().deliver(message);
        }
    }

    pub(super) fn inbox(&self) -> Arc<dyn Inbox> {
        lock(&self.transport.inbox).clone().unwrap()
    }

    /// Reports, as the transport, that a server cannot be reached.
    pub(super) fn report_unreachable(&self, peer: u64) {
        self.inbox().unreachable(peer.into());
    }

    pub(super) fn message(&self, from: u64, body: MessageBody) -> Message {
        Message {
            cluster: self.raft.status().cluster,
            group: GroupId::default(),
            from: from.into(),
            from_address: format!("a{from}").into(),
            to: Some(self.raft.id()),
            body,
        }
    }

    /// Streams a snapshot of server `from`, the leader of `term`, to server 1.
    pub(super) fn receive_snapshot(&self, from: u64, term: u64, log_id: LogId) {
        self.receive_snapshot_of(&self.raft.status().membership, from, term, log_id);
    }

    pub(super) fn receive_snapshot_of(
        &self,
        membership: &Membership,
        from: u64,
        term: u64,
        log_id: LogId,
    ) {
        let receiving = self.stream_snapshot(membership, from, term, log_id);
        self.sim.process(1).spawn(Box::pin(async move { receiving.await.unwrap() }));
    }

    /// Returns the transfer of a snapshot with 8 bytes.
    pub(super) fn stream_snapshot(
        &self,
        membership: &Membership,
        from: u64,
        term: u64,
        log_id: LogId,
    ) -> impl Future<Output = Result<(), StreamRejected>> + use<> {
        let inbox = self.inbox();
        let system = membership.encode();
        let raft = RaftMessage {
            kind: RaftKind::Snapshot,
            term,
            snapshot: Some(SnapshotMeta { log_id, system, size_bytes: 8 }),
            ..RaftMessage::default()
        };
        let head = self.message(from, MessageBody::Raft(raft));

        // There are no sessions, and the state is empty.
        let empty = Box::pin(futures::io::Cursor::new([0; 8]));
        async move { inbox.receive_stream(head, empty).await }
    }

    /// Delivers the responses of correct followers, which agree to sleep. Returns whether there
    /// were any.
    pub(super) fn respond(&self) -> bool {
        self.respond_as(&[2, 3])
    }

    pub(super) fn respond_as(&self, followers: &[u64]) -> bool {
        let sent = self.sent();
        let mut responded = self.respond_as_joiners(&sent);
        for (peer, message) in sent {
            let Some(from) = peer.id.map(NodeId::raft_id) else { continue };
            let from = followers.iter().find(|&&n| NodeId::from(n).raft_id() == from);
            let Some(&from) = from else { continue };
            let responses = match message.body {
                MessageBody::Probe(content) => probe_responses(content),
                MessageBody::Raft(raft) => {
                    Vec::from_iter(follower_response(&raft).map(MessageBody::Raft))
                }
                _ => Vec::new(),
            };
            for response in responses {
                self.deliver(from, response);
                responded = true;
            }
        }
        responded
    }

    /// Responds, as server 2, to the health reports of its follower, which would otherwise consider
    /// its leader unreachable. All other sent messages remain.
    pub(super) fn respond_to_reports(&self) {
        for (peer, message) in self.sent() {
            if peer.id == Some(2.into())
                && let MessageBody::Probe(content) = &message.body
                && let Some(Probe::Health(request)) = Probe::decode(content.clone())
            {
                for response in health_responses(request) {
                    self.deliver(2, response);
                }
            } else {
                lock(&self.transport.sent).push((peer, message));
            }
        }
    }

    /// Responds for joining servers, which the leader contacts before it adds them. Server 4 runs
    /// at the address "a4". Returns whether there were any.
    pub(super) fn respond_as_joiners(&self, sent: &[(Peer, Message)]) -> bool {
        let mut responded = false;
        for (peer, message) in sent {
            let MessageBody::Request(request) = &message.body else { continue };
            let number = peer.address.strip_prefix('a').and_then(|number| number.parse().ok());
            let Some(n) = number.filter(|_: &u64| peer.id.is_none()) else { continue };
            let introduction = Introduction {
                id: n.into(),
                addresses: Vec::new(),
                cluster: None,
                fingerprint: None,
            };
            let reply = Reply::Introduced { introduction: introduction.encode() };
            let response = Response { id: request.id, result: Ok(reply) };
            let message = self.message(n, MessageBody::Response(response));
            self.deliver_message(Message { cluster: ClusterId::NIL, to: None, ..message });
            responded = true;
        }
        responded
    }

    /// Runs server 1 and its followers until all are idle.
    pub(super) fn run(&self) {
        self.turn();
        while self.respond() {
            self.turn();
        }
    }

    /// Runs the cluster until a call has ended.
    pub(super) fn wait_for<T>(&self, call: &mut Call<T>) -> T {
        for _ in 0..1_000 {
            if let Some(result) = call.poll() {
                return result;
            }
            self.ticks(1);
            self.run();
        }
        panic!("the call did not end");
    }

    /// Runs the cluster until server 1 leads and has committed an entry of its term.
    pub(super) fn become_leader(&self) {
        for _ in 0..200 {
            self.ticks(1);
            self.run();
            if self.raft.status().can_serve {
                return;
            }
        }
        panic!("server 1 does not lead: {:?}", self.raft.status());
    }

    /// Makes server 2 the leader of a new term, which appends `commands`.
    pub(super) fn become_follower(&self, commands: &[&[u8]]) {
        self.append(self.raft.status().term + 1, commands);
    }

    /// Delivers `commands` of server 2, the leader of `term`, and commits them.
    pub(super) fn append(&self, term: u64, commands: &[&[u8]]) {
        let last = self.raft.status().last;
        let entries = (last.index + 1..).zip(commands);
        let entries: Vec<Entry> = entries
            .map(|(index, command)| Entry::application(LogId { term, index }, command))
            .collect();
        let append = RaftMessage {
            kind: RaftKind::Append,
            term,
            log_id: last,
            commit: last.index + entries.len() as u64,
            entries,
            ..RaftMessage::default()
        };
        self.deliver(2, MessageBody::Raft(append));
        self.turn();
    }
}

impl<T> Call<T> {
    pub(super) fn poll(&mut self) -> Option<T> {
        match self.0.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        }
    }
}

/// Returns the responses of a healthy follower that agrees to sleep.
fn probe_responses(probe: Bytes) -> Vec<MessageBody> {
    match Probe::decode(probe) {
        Some(Probe::Applied(AppliedMessage::Request)) => {
            vec![AppliedMessage::Response { applied: 0, sends_reports: true }.into()]
        }
        Some(Probe::Health(request)) => health_responses(request),
        Some(Probe::Sleep(SleepMessage::Request { number, .. })) => {
            vec![SleepMessage::Response { number, agrees: true }.into()]
        }
        _ => Vec::new(),
    }
}

/// Returns the responses of a member that passes all requested tests at once.
fn health_responses(request: HealthMessage) -> Vec<MessageBody> {
    let HealthMessage::Request { stamp, tests_disk, peers, .. } = request else {
        return Vec::new();
    };

    let report = HealthMessage::Response {
        stamp,
        report: Report::default(),
        has_stored: tests_disk,
        is_outpaced: false,
        has_corrupt_files: false,
    };
    let mut responses = vec![report.into()];
    for peer in peers {
        responses.push(HealthMessage::Reached { stamp, peer }.into());
    }
    responses
}

pub(super) fn follower_response(raft: &RaftMessage) -> Option<RaftMessage> {
    let (term, commit) = (raft.term, raft.commit);
    let response = |kind| RaftMessage { kind, term, commit, ..RaftMessage::default() };
    Some(match raft.kind {
        RaftKind::Append => {
            let index = raft.log_id.index + raft.entries.len() as u64;
            let log_id = LogId { term: 0, index };
            RaftMessage { log_id, ..response(RaftKind::AppendResponse) }
        }
        RaftKind::Heartbeat => {
            RaftMessage { context: raft.context.clone(), ..response(RaftKind::HeartbeatResponse) }
        }
        RaftKind::PreVote => response(RaftKind::PreVoteResponse),
        RaftKind::Vote => response(RaftKind::VoteResponse),
        _ => return None,
    })
}

#[async_trait]
impl StateMachine for Lengths {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.state_machine.wait().await;
        self.fault.check(Fault::Apply);
        if *lock(&self.fault.0) == Some(Fault::Responses) {
            return Ok(Vec::new());
        }
        Ok(commands.iter().map(|command| vec![command.data.len() as u8].into()).collect())
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        self.fault.check(Fault::Snapshot);
        Ok(Box::new(self.clone()))
    }

    async fn check(&mut self, _: ByteReader) -> Result<(), BoxError> {
        self.checks.wait().await;
        Ok(())
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        self.state_machine.wait().await;
        self.fault.check(Fault::Restore);
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[async_trait]
impl Snapshot for Lengths {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn futures::io::AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        self.snapshot_writes.wait().await;
        self.fault.check(Fault::WriteSnapshot);
        Ok(futures::io::AsyncWriteExt::write_all(sink, b"state").await?)
    }
}

pub(super) fn leader() -> TestServer {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server
}

pub(super) fn propose(
    server: &TestServer,
    command: &'static str,
) -> Call<Result<Applied, ProposeError>> {
    server.call(move |raft| async move { raft.propose(command).await })
}

/// Responds, as server 2, to a request of server 1.
pub(super) fn respond(server: &TestServer, request: &Request, result: Result<Reply, Rejection>) {
    server.deliver(2, MessageBody::Response(Response { id: request.id, result }));
    server.turn();
}

/// Delivers entries of server 2, the leader of `term`, which follow `previous`, and commits them.
pub(super) fn append(
    server: &TestServer,
    term: u64,
    previous: LogId,
    entries: Vec<(EntryKind, Bytes)>,
) {
    let entries: Vec<Entry> = (previous.index + 1..)
        .zip(entries)
        .map(|(index, (kind, data))| Entry { log_id: LogId { term, index }, kind, data })
        .collect();
    let append = RaftMessage {
        kind: RaftKind::Append,
        term,
        log_id: previous,
        commit: previous.index + entries.len() as u64,
        entries,
        ..RaftMessage::default()
    };
    server.deliver(2, MessageBody::Raft(append));
    server.turn();
}
