//! Groups whose application is broken. They must cost the other groups nothing.
//!
//! They exist in addition to the groups of the run, and no checker watches them.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{Either, select};
use kontiki::host::{GroupError, Host, Kind, ReplicaState};
use kontiki::runtime::{ByteReader, Runtime as _};
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Command, GroupId, LogId, NodeId, Raft, Snapshot, StateMachine};

use crate::cluster::Cluster;
use crate::machine::Registers;

/// The error of the broken groups.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Defect {
    /// The state machine fails on all servers.
    Fails,
    /// The state machine fails and cannot be opened again, except on this server. The group then
    /// has no leader.
    FailsExceptOn(u64),
    SnapshotsHang,
}

impl Cluster {
    /// Returns the kind of the broken groups on a server.
    pub(super) fn broken_kind(self: &Arc<Self>, server: u64, scrub_every: Duration) -> Kind {
        let cluster = Arc::clone(self);
        let open = move |_, _| -> Box<dyn StateMachine> {
            Box::new(Broken { cluster: Arc::clone(&cluster), server, state: Registers::default() })
        };
        // Commands stay pending for longer than the others may need to serve.
        Kind::state_machine(KIND, open).configure(move |config| {
            config.scrub_every = scrub_every;
            // A command that is polled once would not get beyond the registration of a session.
            config.request_timeout = MAX_WAIT;
            config.exactly_once = false;
        })
    }

    /// Checks that Raft groups on the same server are isolated from each other: creates groups with
    /// a defective state machine, and removes them again. Returns an error if this disturbs a
    /// healthy group. All servers must run without other faults.
    pub(crate) async fn break_groups(self: Arc<Self>) -> Result<(), String> {
        let Some((n, healthy_group)) = self.healthy_replica() else { return Ok(()) };
        let host = self.groups.host(n).ok_or("a server is off")?;
        let (defect, count) = match self.options.seed % 3 {
            0 => (Defect::Fails, 1),
            1 => (Defect::FailsExceptOn(n), 1),
            // Use as many groups as a server takes snapshots at the same time.
            _ => (Defect::SnapshotsHang, MAX_SNAPSHOTS),
        };

        // Create the groups on server `n`, next to the healthy replica. Hanging snapshots need only
        // that server. The other defects use groups of up to three servers.
        let peer_count = if defect == Defect::SnapshotsHang { 0 } else { 2 };
        let peers = self.options.servers().filter(|server| *server != n).take(peer_count);
        let servers: Vec<_> = [n].into_iter().chain(peers).map(|server| self.id(server)).collect();
        let numbers = (FIRST_NUMBER..FIRST_NUMBER + count).map(GroupId);
        let mut broken = Vec::new();
        for number in numbers.clone() {
            self.create_broken_group(&host, number, &servers).await;
            broken.push(host.group(number).map_err(|error| error.to_string())?);
        }

        // The new groups may cause leadership transfers in the others. Wait until all groups are
        // idle, and have stopped their heartbeats (they sleep).
        let are_asleep = || self.groups.hosts().iter().all(|(_, host)| sleeps(host));
        self.wait("the groups do not sleep", are_asleep).await?;

        // Switch the defect on, and check its effects.
        self.groups.lock().defect = Some(defect);
        let result = match defect {
            Defect::Fails => self.fail_state_machine(&host, &broken[0]).await,
            // The group loses its quorum, so the commands that are sent to it pile up on `n`.
            Defect::FailsExceptOn(_) => self.flood(&broken[0], n, healthy_group).await,
            Defect::SnapshotsHang => self.hang_snapshots(&broken, n, healthy_group).await,
        };

        // Remove the defective groups, even if the check has failed.
        for number in numbers {
            self.remove_broken_group(&host, number).await;
        }
        self.groups.lock().defect = None;
        result
    }

    /// Creates a group whose state machine can be made defective. Retries until the group exists,
    /// because the replicated list of groups may be changing its leader.
    async fn create_broken_group(&self, host: &Host, number: GroupId, servers: &[NodeId]) {
        while let Err(error) = host.create_on(number, KIND, servers).await
            && !matches!(error, GroupError::Exists { .. })
        {
            self.sleep(CHECK_INTERVAL).await;
        }
    }

    /// Removes a group, and retries until it is gone.
    async fn remove_broken_group(&self, host: &Host, number: GroupId) {
        while let Err(error) = host.remove(number).await
            && !matches!(error, GroupError::NotFound { .. })
        {
            self.sleep(CHECK_INTERVAL).await;
        }
    }

    /// Lets replicas stop again and again. The other groups must continue to sleep.
    async fn fail_state_machine(&self, host: &Host, broken: &Raft) -> Result<(), String> {
        // A host that is short of space wakes all its groups on purpose, so that they compact.
        if self.options.volume_bytes().is_some() {
            for n in self.options.servers() {
                self.sim.set_volume_bytes(n, 1 << 30);
            }
        }

        let before = self.group_messages();
        let _ = broken.propose(COMMAND).await;
        let has_failed =
            || host.groups().iter().any(|group| matches!(group.replica, ReplicaState::Failed(_)));
        self.wait("the state machine does not fail", has_failed).await?;

        self.sleep(Duration::from_secs(2) + 4 * self.options.election_timeout()).await;
        let after = self.group_messages();
        if before != after {
            return Err(format!("a failed group has woken others: {before:?}, {after:?}"));
        }
        Ok(())
    }

    /// Sends as many commands as possible to a group without a leader. Another group on the same
    /// server must serve.
    async fn flood(&self, broken: &Raft, n: u64, healthy: Arc<Self>) -> Result<(), String> {
        // This server may not learn of the commit, and would wait for a long time.
        let mut pending = vec![Box::pin(broken.propose(Bytes::from_static(COMMAND)))];
        let _ = pending[0].as_mut().now_or_never();
        let has_no_leader = || broken.status().leader.is_none();
        self.wait("a group without a majority keeps its leader", has_no_leader).await?;

        // Halve the command after each rejection, until not even one byte is accepted.
        let mut command = Bytes::from(vec![0; self.options.config().max_command_bytes]);
        while !command.is_empty() {
            let mut proposal = Box::pin(broken.propose(command.clone()));
            match proposal.as_mut().now_or_never() {
                None => pending.push(proposal),
                Some(_) => command.truncate(command.len() / 2),
            }
        }

        let served = self.within(self.time_to_serve(), healthy.serve_at(n)).await;
        served.ok_or_else(|| format!("a group without a leader blocks another one at server {n}"))
    }

    /// Begins snapshots that never end. Another group on the same server must take one.
    async fn hang_snapshots(
        &self,
        groups: &[Raft],
        n: u64,
        healthy: Arc<Self>,
    ) -> Result<(), String> {
        let timeout = self.options.election_timeout();
        for broken in groups {
            broken.propose(COMMAND).await.map_err(|error| error.to_string())?;
            // The node continues with it after the call is dropped.
            self.within(timeout / 4, broken.snapshot()).await;
        }

        let snapshot = async {
            Arc::clone(&healthy).serve_at(n).await;
            healthy.raft(n)?.snapshot().await.ok()
        };
        match self.within(self.time_to_serve(), snapshot).await.flatten() {
            Some(_) => Ok(()),
            None => Err(format!("snapshots that hang block another one at server {n}")),
        }
    }

    /// Returns a group of the run, and a server with a replica of it.
    fn healthy_replica(&self) -> Option<(u64, Arc<Self>)> {
        let cluster = self.current_groups().into_iter().next()?.cluster;
        let n = *cluster.running_members().first()?;
        Some((n, cluster))
    }

    async fn wait(&self, otherwise: &str, condition: impl Fn() -> bool) -> Result<(), String> {
        let waiting = async {
            while !condition() {
                self.sleep(CHECK_INTERVAL).await;
            }
        };
        self.within(MAX_WAIT, waiting).await.ok_or_else(|| otherwise.to_owned())
    }

    async fn within<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        match select(Box::pin(work), Box::pin(self.sleep(limit))).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }

    async fn sleep(&self, time: Duration) {
        let process = self.sim.process(0);
        process.timer(process.now() + time).await;
    }
}

fn sleeps(host: &Host) -> bool {
    let sleeps = |state| matches!(state, ReplicaState::Elsewhere | ReplicaState::Sleeping);
    host.groups().into_iter().all(|group| sleeps(group.replica))
}

/// The state machine of a broken group. It ignores commands.
struct Broken {
    cluster: Arc<Cluster>,
    server: u64,
    state: Registers,
}

impl Broken {
    fn defect(&self) -> Option<Defect> {
        self.cluster.groups.lock().defect
    }

    fn check_server(&self) -> Result<(), BoxError> {
        match self.defect() {
            Some(Defect::FailsExceptOn(server)) if server != self.server => Err(ERROR.into()),
            _ => Ok(()),
        }
    }
}

#[async_trait]
impl StateMachine for Broken {
    async fn applied(&mut self) -> Result<LogId, BoxError> {
        self.check_server()?;
        self.state.applied().await
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.check_server()?;
        match self.defect() {
            Some(Defect::Fails) => Err(ERROR.into()),
            _ => Ok(vec![Bytes::new(); commands.len()]),
        }
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        while self.defect() == Some(Defect::SnapshotsHang) {
            self.cluster.sleep(CHECK_INTERVAL).await;
        }
        self.state.snapshot().await
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> Result<(), BoxError> {
        self.state.restore(meta, from).await
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

const KIND: &str = "broken";
const COMMAND: &[u8] = b"command";
const ERROR: &str = "the application has an error";
/// The number of the first broken group, above those of the run.
const FIRST_NUMBER: u64 = 1_000;
/// The number of snapshots that a host takes at the same time.
const MAX_SNAPSHOTS: u64 = 4;
const MAX_WAIT: Duration = Duration::from_secs(100);
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
