//! Three servers that are either nodes or hosts, behind one interface.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki::host::Host;
use kontiki::runtime::Files as _;
use kontiki::{Config, GroupId, MayStopError, Node, Raft, StartError, StopReason};
use metrics_exporter_prometheus::PrometheusHandle;

use crate::disk_faults::Notes;
use crate::machines::{LIMIT, Machines, SECOND};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Shape {
    Host,
    Node,
}

#[derive(Clone, Debug)]
pub(super) enum Server {
    Host(Host),
    Node(Node<Notes>),
}

impl Server {
    /// Returns the node in the cluster of the servers.
    pub(super) fn raft(&self) -> &Raft {
        match self {
            Self::Host(host) => host.raft(),
            Self::Node(node) => node.raft(),
        }
    }

    /// Returns the nodes that have the state of the application.
    pub(super) fn groups(&self) -> Vec<Node<Notes>> {
        match self {
            Self::Host(host) => GROUPS.map(|group| host.node(group).unwrap()).into(),
            Self::Node(node) => vec![node.clone()],
        }
    }

    /// Returns all nodes, including the catalog of a host.
    pub(super) fn rafts(&self) -> Vec<Raft> {
        let mut rafts = vec![self.raft().clone()];
        if let Self::Host(host) = self {
            rafts.extend(GROUPS.map(|group| host.group(group).unwrap()));
        }
        rafts
    }

    /// Returns the cause of a refusal, whichever group it concerns.
    pub(super) async fn may_stop(&self, wait: Duration) -> Result<(), MayStopError> {
        let result = match self {
            Self::Host(host) => host.may_stop(wait).await,
            Self::Node(node) => node.may_stop(wait).await,
        };
        match result {
            Err(MayStopError::Group { source, .. }) => Err(*source),
            result => result,
        }
    }

    pub(super) async fn is_ready_within(&self, wait: Duration) -> bool {
        match self {
            Self::Host(host) => host.ready(wait).await.is_ok(),
            Self::Node(node) => node.ready(wait).await.is_ok(),
        }
    }

    pub(super) async fn run_until(self, signal: impl Future) -> Result<(), StopReason> {
        match self {
            Self::Host(host) => host.run_until(signal).await,
            Self::Node(node) => node.run_until(signal).await,
        }
    }
}

pub(super) struct Servers {
    pub(super) machines: Machines,
    pub(super) shape: Shape,
    pub(super) metrics: PrometheusHandle,
    /// The acknowledged notes, which each group must have.
    pub(super) notes: String,
    /// The last process on each machine.
    processes: BTreeMap<u64, Server>,
}

impl Servers {
    /// Returns servers that have taken snapshots, have been checked, and have restarted after a
    /// shutdown or a crash. Hosts have also removed a group.
    pub(super) async fn with_past(
        machines: Machines,
        shape: Shape,
        metrics: PrometheusHandle,
    ) -> Self {
        let processes = BTreeMap::new();
        let notes = String::new();
        let mut servers = Self { machines, shape, metrics, notes, processes };
        servers.form().await;

        servers.write(1).await;
        for n in 1..=3 {
            servers.take_snapshots(n).await;
        }
        servers.write(2).await;

        servers.server(2).may_stop(LIMIT).await.unwrap();
        servers.shut_down(2).await;
        servers.start(2).await;
        servers.server(3).may_stop(LIMIT).await.unwrap();
        servers.machines.sim.kill(3);
        servers.start(3).await;

        if let Server::Host(host) = servers.server(1) {
            let removed = GroupId(9);
            host.create(removed, "notes").await.unwrap();
            host.group(removed).unwrap().snapshot().await.unwrap();
            host.remove(removed).await.unwrap();
        }
        servers.assert_recovered().await;
        servers
    }

    async fn form(&mut self) {
        for n in 1..=3 {
            self.mount_volume(n).await;
        }
        self.machines.write_files(1, "data", vec![(PERMIT.to_owned(), Vec::new())]).await;
        self.start_all().await;

        if let Server::Host(host) = self.server(1) {
            for group in GROUPS {
                host.create(group, "notes").await.unwrap();
            }
        }
        self.place_groups().await;
        self.settle().await;
    }

    /// Starts a server, and waits until it is ready.
    pub(super) async fn start(&mut self, n: u64) {
        self.try_start(n).await.unwrap();
        self.wait_until_ready(n).await;
    }

    pub(super) async fn start_all(&mut self) {
        for n in 1..=3 {
            self.try_start(n).await.unwrap();
        }
        for n in 1..=3 {
            self.wait_until_ready(n).await;
        }
    }

    /// Starts a server with all guards against missing volumes.
    pub(super) async fn try_start(&mut self, n: u64) -> Result<(), StartError> {
        // The two builders have the same methods, but no common trait.
        macro_rules! start {
            ($builder:expr) => {{
                let builder = $builder.name(format!("n{n}")).configure(configure);
                builder.require_mount().require_marker_file(MARKER).start().await?
            }};
        }

        let server = match self.shape {
            Shape::Host => Server::Host(start!(self.machines.notes_host(n))),
            Shape::Node => Server::Node(start!(self.machines.notes_of_three(n))),
        };
        self.processes.insert(n, server);
        Ok(())
    }

    /// Writes a new note to all groups at the same time, and returns it.
    pub(super) async fn write(&mut self, n: u64) -> String {
        let note = format!("+note {};", self.notes.len());
        let groups = self.server(n).groups();
        try_join_all(groups.iter().map(|group| group.propose(&note))).await.unwrap();
        self.notes += &note;
        note
    }

    /// Keeps all groups busy for at least this time.
    pub(super) async fn work(&mut self, n: u64, seconds: u32) {
        for _ in 0..2 * seconds {
            self.write(n).await;
            self.machines.pause(SECOND / 2).await;
        }
    }

    pub(super) fn server(&self, n: u64) -> Server {
        self.processes[&n].clone()
    }

    pub(super) async fn mount_volume(&self, n: u64) {
        self.machines.sim.set_mount_point(n, "data", true);
        self.machines.write_files(n, "data", vec![(MARKER.to_owned(), Vec::new())]).await;
    }

    /// Stops a server cleanly. It must unlock its stores, although a handle still exists.
    pub(super) async fn shut_down(&self, n: u64) {
        self.server(n).run_until(async {}).await.unwrap();
        for store in ["data/log", "data/snapshots"] {
            self.machines.sim.process(n).files(store).lock().await.unwrap();
        }
    }

    pub(super) fn kill_all(&self) {
        for n in 1..=3 {
            self.machines.sim.kill(n);
        }
    }

    pub(super) async fn take_snapshots(&self, n: u64) {
        for raft in self.server(n).rafts() {
            raft.ensure_linearizable().await.unwrap();
            raft.snapshot().await.unwrap();
        }
    }

    /// Places the groups of hosts on all servers, so that each server leads one.
    pub(super) async fn place_groups(&self) {
        let Server::Host(host) = self.server(1) else { return };
        let mut ids = [1, 2, 3].map(|n| self.server(n).raft().id());
        for group in GROUPS {
            host.place(group, &ids).await.unwrap();
            ids.rotate_left(1);
        }
    }

    /// Waits until all servers are ready voters, and lets server 1 lead them.
    pub(super) async fn settle(&self) {
        let first = self.server(1).raft().clone();
        first.wait_until(LIMIT, |status| status.membership.voters().count() == 3).await.unwrap();
        for n in 1..=3 {
            self.wait_until_ready(n).await;
        }
        self.machines.pause(SECOND).await;
        first.transfer_leadership(first.id()).await.unwrap();
        self.machines.pause(2 * SECOND).await;
    }

    async fn wait_until_ready(&self, n: u64) {
        let server = self.server(n);
        assert!(server.is_ready_within(LIMIT).await, "{:?}", server.raft().status());
    }
}

fn configure(config: &mut Config) {
    // Simulated servers need a permit only if its path is set.
    config.permit_file = Some(format!("data/{PERMIT}").into());
    config.exactly_once = true;
    config.scrub_every = 10 * SECOND;
}

pub(super) const MARKER: &str = "mounted";
const PERMIT: &str = "new-cluster";
pub(super) const GROUPS: [GroupId; 3] = [GroupId(1), GroupId(2), GroupId(3)];
