//! The recovery tools. A server that was stopped for a while must find the leader, and the last
//! survivor must continue with everything that it had applied.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::{Buf as _, Bytes};
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use kontiki::recovery::{RecoveryError, StoppedServer};
use kontiki::runtime::ByteReader;
use kontiki::storage::SnapshotMeta;
use kontiki::transport::Bound;
use kontiki::{BoxError, ClusterId, Command, Companion, LogId, NodeId, Snapshot, StateMachine};

use super::Run;
use crate::checker::Invariant;
use crate::cluster::{Cluster, State};
use crate::features::companions::{PlainCompanion, open_envelope};
use crate::leases::Leases;
use crate::machine::{HEAD_BYTES, Registers, Write};

impl Run {
    /// Reads the data of a server that is down, as an operator does who cannot start it. Its
    /// members may be outdated at the end of the run.
    pub(super) fn read_stopped(&mut self, n: u64) {
        if self.stopped.is_some() || self.has_files() {
            return;
        }

        let cluster = Arc::clone(&self.cluster);
        let reading = async move { cluster.read_stopped(n).await };
        let read = self.cluster.sim.run_until(self.cluster.options.election_timeout(), reading);
        self.stopped = read.ok().and_then(Result::ok).map(|data| (n, data));
    }

    /// Checks that the recovery tool finds the leader of a working cluster from the data of a
    /// stopped server. The data was read earlier in the run, so its membership may be outdated.
    pub(super) fn check_leader_search(&mut self) {
        let Some((n, data)) = self.stopped.take() else { return };
        let cluster = Arc::clone(&self.cluster);
        if !cluster.can_find_leader_from(n, &data) {
            return;
        }

        cluster.kill(n);
        let timeout = 60 * cluster.options.election_timeout();
        if !self.until(timeout, |run| run.cluster.leader().is_some()) {
            return self
                .violated(Invariant::Progress, "one server stopped, and no other one leads");
        }

        // The recovery tool runs in place of the server, and must find the real leader.
        cluster.checker.sometimes("a recovery tool looked for a leader");
        let searching = {
            let cluster = Arc::clone(&cluster);
            async move {
                let process = cluster.sim.process(n);
                let transport = cluster.transport(n, &process).await.ok()?;
                let bound = Bound::new(transport, cluster.address(n));
                Some(data.find_leader(&*process, bound, timeout).await.ok()??.id)
            }
        };
        // This is `None` if the search has not finished, has failed, or has found no leader.
        let reported_leader = cluster.sim.run_until(2 * timeout, searching).ok().flatten();

        let leader = cluster.leader().map(|server| cluster.id(server));
        if reported_leader.is_none() || reported_leader != leader {
            let what = format!("the recovery tool finds {reported_leader:?}, but {leader:?} leads");
            self.violated(Invariant::MembershipSafety, &what);
        }
    }

    /// Makes the server with the highest last entry the only one of a new cluster.
    pub(super) fn recover_cluster(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        if cluster.workload.is_some() {
            return;
        }
        for n in cluster.numbers(|state| state == State::Stopped) {
            cluster.exit(n);
        }

        cluster.checker.sometimes("a survivor formed a new cluster");
        let within = 400 * cluster.options.election_timeout();
        let what = match cluster.sim.run_until(within, Arc::clone(&cluster).serve_recovered()) {
            Ok(Ok(true)) => return self.check_retired_witness(),
            Ok(Ok(false)) => "its state differs from that before the recovery".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        let what = format!("a survivor was recovered: {what}");
        self.violated(Invariant::StateMachineSafety, &what);
    }
}

impl Cluster {
    /// Returns whether the cluster has a quorum without the running member `n`, and the old `data`
    /// of this member has the present address of another running member.
    fn can_find_leader_from(&self, n: u64, data: &StoppedServer) -> bool {
        let members = self.checker.membership();
        let running = self.numbers(|state| state == State::Up);
        let server_of = |id: NodeId| running.iter().copied().find(|&n| self.id(n) == id);

        let is_member = members.member(data.id()).is_some() && server_of(data.id()) == Some(n);
        let knows_peer = data.others().any(|peer| {
            let address = members.member(peer.id).map(|member| &member.address);
            address == Some(&peer.address) && server_of(peer.id).is_some()
        });
        let other_voters = members
            .voters()
            .filter(|voter| voter.id != data.id() && server_of(voter.id).is_some())
            .count();
        is_member && knows_peer && other_voters > members.voters().count() / 2
    }

    pub(super) async fn read_stopped(&self, n: u64) -> Result<StoppedServer, RecoveryError> {
        let (log, snapshots) = self.stores(n, &self.sim.process(n)).await?;
        StoppedServer::new(log, snapshots).await
    }

    /// Returns a state machine that is empty, or has the state in the database of a server.
    pub(super) fn unwatched_machine(&self, n: u64) -> Unwatched {
        let database = self.database(n);
        let inner = Registers::of(database.current());
        let applied = database.current().log_id;
        let leases = if self.options.lease_every > 0 { Leases::BYTES } else { 0 };
        let has_companion = self.options.has_companion(self.release(n));
        let companion = has_companion.then_some(PlainCompanion);
        Unwatched { inner, applied, state_bytes: leases + self.options.state_bytes, companion }
    }

    /// Returns an empty state machine for a server, and a handle to its state.
    pub(super) fn empty_unwatched_machine(&self, n: u64) -> (Unwatched, Registers) {
        let registers = Registers::default();
        let machine = Unwatched {
            inner: registers.clone(),
            applied: LogId::default(),
            ..self.unwatched_machine(n)
        };
        (machine, registers)
    }

    /// Performs disaster recovery: turns one stopped member into a new cluster. Returns whether
    /// this survivor has kept its state and has adopted the new cluster id, or `true` if there is
    /// no survivor to test.
    async fn serve_recovered(self: Arc<Self>) -> Result<bool, BoxError> {
        let Some(n) = self.choose_survivor().await? else { return Ok(true) };

        // Rewrite its data as that of a new cluster.
        let new_cluster_id = ClusterId::from_random(1, 2);
        let mut survivor = self.read_stopped(n).await?;
        survivor.retire_witness(self.sim.process(n), Arc::new(self.witness_of(n))).await?;
        let old_last = survivor.last();
        survivor.recover(new_cluster_id).await?;

        let machine = self.unwatched_machine(n);
        let registers = machine.inner.clone();
        let stores = self.stores(n, &self.sim.process(n)).await?;
        let raft = self.start_unwatched(n, stores, Box::new(machine)).await?;

        // Compare the state, and check that new commands follow the skipped positions.
        raft.ensure_linearizable().await?;
        let is_same = registers.is_equal(&self.registers(n));
        let write = Write::Put { key: 0, value: 0 }.encode();
        let command = crate::machine::with_number(0, &write, &[]);
        let first_position = raft.propose(command).await?.log_id;
        check_skipped_ahead(first_position, old_last)?;
        Ok(is_same && raft.status().cluster == new_cluster_id)
    }

    /// Returns the member with the highest last entry among those that are down.
    async fn choose_survivor(&self) -> Result<Option<u64>, RecoveryError> {
        let members = self.checker.membership();
        let mut best = None;
        for n in self.numbers(|state| state == State::Down) {
            if members.member(self.id(n)).is_some() {
                let last = self.read_stopped(n).await?.last();
                best = best.max(Some((last, n)));
            }
        }
        Ok(best.map(|(_, n)| n))
    }
}

/// Checks that the `first` command of a new cluster is as far after the `last` known entry of the
/// old one as the guide promises.
pub(super) fn check_skipped_ahead(first: LogId, last: LogId) -> Result<(), BoxError> {
    let min = LogId { term: last.term + 1_000_000, index: last.index + 1_000_000_000_000 };
    if first.term <= min.term || first.index <= min.index {
        return Err(format!("its first command is at {first}, not after {min}").into());
    }
    Ok(())
}

/// Reads the commands and snapshots of the simulator, but reports nothing to the checker.
pub(super) struct Unwatched {
    inner: Registers,
    applied: LogId,
    state_bytes: usize,
    companion: Option<PlainCompanion>,
}

#[async_trait]
impl StateMachine for Unwatched {
    async fn applied(&mut self) -> Result<LogId, BoxError> {
        Ok(self.applied)
    }

    async fn apply(&mut self, mut commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        // Skip the number with which each command begins.
        for command in &mut commands {
            command.data.try_get_u64_le()?;
        }
        self.inner.apply(commands).await
    }

    fn companion(&self) -> Option<Arc<dyn Companion>> {
        Some(Arc::new(self.companion?))
    }

    async fn apply_envelopes(
        &mut self,
        mut commands: Vec<Command>,
    ) -> Result<Vec<Bytes>, BoxError> {
        for command in &mut commands {
            open_envelope(&mut command.data)?;
        }
        self.apply(commands).await
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        let inner = self.inner.snapshot().await?;
        let head = vec![0; HEAD_BYTES + self.state_bytes];
        Ok(Box::new(WithHead { inner, head }))
    }

    async fn restore(&mut self, meta: &SnapshotMeta, mut from: ByteReader) -> Result<(), BoxError> {
        from.read_exact(&mut vec![0; HEAD_BYTES + self.state_bytes]).await?;
        self.inner.restore(meta, from).await
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

struct WithHead {
    inner: Box<dyn Snapshot>,
    head: Vec<u8>,
}

#[async_trait]
impl Snapshot for WithHead {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        sink.write_all(&self.head).await?;
        self.inner.write_to(sink).await
    }
}
