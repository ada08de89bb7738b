//! Clients that use one group after the other, so that the others fall asleep.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use kontiki::GroupId;
use kontiki::runtime::Runtime as _;

use super::Group;
use crate::checker::Invariant;
use crate::client::{CLIENTS, Client};
use crate::cluster::{Cluster, State};
use crate::history::{Call, Done, Request, Response};
use crate::random::{Stream, stream};

impl Cluster {
    /// Sends requests to random groups until `stop` is set.
    pub(crate) async fn use_groups(self: Arc<Self>, number: u64, stop: Arc<AtomicBool>) {
        let mut rng = stream(self.options.seed ^ (number << 40), Stream::Groups);
        let clock = self.sim.process(CLIENTS + number);
        loop {
            // Some pauses are so long that all groups fall asleep.
            let max_ms = if rng.u8(..4) == 0 { LONG_PAUSE_MS } else { PAUSE_MS };
            clock.timer(clock.now() + Duration::from_millis(rng.u64(..max_ms))).await;
            if stop.load(Ordering::Relaxed) {
                return;
            }

            let number = rng.u64(1..=self.options.groups);
            if rng.u8(..8) == 0 {
                self.read_catalog(number, &mut rng).await;
            }
            if let Some(group) = self.group_at(number, &mut rng) {
                self.visit(&group, &mut rng).await;
            }
        }
    }

    /// Sends some requests to a group, each to a random server.
    async fn visit(&self, group: &Group, rng: &mut Rng) {
        let mut client = group.cluster.new_client();
        for _ in 0..rng.u32(1..=10) {
            if group.cluster.holds_clients.load(Ordering::Relaxed) {
                return;
            }
            self.request(group, &mut client, rng.u64(self.options.servers())).await;
            client.pause(rng.u64(..=2 * self.options.think_ms)).await;
        }
    }

    /// Repeats a request until it succeeds, unless faults may prevent that.
    async fn request(&self, group: &Group, client: &mut Client, n: u64) {
        let began = self.sim.elapsed();
        let max = MAX_REQUESTS * 5 * self.options.election_timeout();
        while !client.operate(n).await {
            client.has_new_commands = false;
            if !self.must_serve(group, n, began) {
                return;
            }
            if self.sim.elapsed() > began + max {
                let what = format!("server {n} has not served a request for {max:?}");
                let state = group.cluster.describe();
                return group.cluster.checker.violated(Invariant::Progress, what + "\n" + &state);
            }
            client.pause(self.options.tick_ms).await;
        }

        if self.must_serve(group, n, began) {
            self.checker.sometimes("a group had to serve between faults");
        }
    }

    /// Sends a write and a read to one replica until both have succeeded, or until the server has
    /// no replica any more.
    pub(crate) async fn serve_at(self: Arc<Self>, n: u64) {
        let mut client = self.new_old_client();
        while self.state(n) == State::Up {
            if let Some(raft) = self.raft(n)
                && client.write(&raft).await
                && client.read(&raft, &self.registers(n)).await
            {
                return;
            }
            client.pause(self.options.tick_ms).await;
        }
    }

    /// Returns the group that currently has this number, as a random server knows it.
    fn group_at(&self, number: u64, rng: &mut Rng) -> Option<Group> {
        let hosts = self.groups.hosts();
        let (_, host) = hosts.get(rng.usize(..hosts.len().max(1)))?;
        let status = host.groups().into_iter().find(|group| group.id == GroupId(number))?;
        self.groups.of_status(&status)
    }

    /// Reads which group has this number. The history of the catalog must be linearizable, too.
    async fn read_catalog(&self, number: u64, rng: &mut Rng) {
        let hosts = self.groups.hosts();
        let Some((_, host)) = hosts.get(rng.usize(..hosts.len().max(1))) else { return };

        let request = Request { client: 0, key: number, call: Call::Read };
        let operation = self.history().invoke(self.sim.elapsed(), request);
        let raft = host.raft();
        let read = self.call(raft.id(), "read of the catalog", raft.ensure_linearizable()).await;
        if !matches!(read, Some(Ok(_))) {
            return;
        }

        let group = host.groups().into_iter().find(|group| group.id == GroupId(number));
        let value = group.and_then(|group| group.kind.parse().ok());
        let response = Response::Found { value };
        let done = Done { at: self.sim.elapsed(), response, index: 0 };
        self.history().done(operation, done);
    }
}

/// The maximum time between the visits of two groups, in milliseconds.
const PAUSE_MS: u64 = 500;
const LONG_PAUSE_MS: u64 = 10_000;
/// The number of request timeouts within which a group must serve a request.
const MAX_REQUESTS: u32 = 3;
