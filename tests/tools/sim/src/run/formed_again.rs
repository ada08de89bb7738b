//! Forms a second cluster at the same addresses. All servers but one have lost their data, and form
//! a cluster with their old ids and a new token. The last one still has the old log, and
//! prevents that they use the old token.

use std::sync::Arc;
use std::time::Duration;

use kontiki::runtime::Runtime as _;
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::{BootstrapError, GroupId, Parts, Raft, StartError, StateMachine};

use super::Run;
use crate::checker::Invariant;
use crate::cluster::{Cluster, State, Stores};
use crate::features::companions::StatelessWithCompanion;
use crate::machine::Write;
use crate::options::Kind;
use crate::stateless::Stateless;
use crate::trials::Trial;

impl Run {
    /// After the final shutdown, bootstraps a new cluster with the old ids and addresses, while one
    /// server still has its old log. The new cluster must serve requests, and that server must not
    /// take part in it.
    pub(super) fn reform_cluster(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        let options = &cluster.options;
        let member_changing_faults = [Kind::BitFlip, Kind::Membership, Kind::Wipe];
        if options.voters < 3 || member_changing_faults.iter().any(|kind| options.has(*kind)) {
            // The test needs the initial voters as members, and a quorum without one of them.
            return;
        }

        // Call `exit` on the stopped voters until one exits cleanly. That one keeps its old log.
        let mut stopped = cluster.numbers(|state| state == State::Stopped).into_iter();
        let Some(old_server) = stopped.find(|&n| n <= options.voters && cluster.exit(n)) else {
            return;
        };
        for n in (1..=options.voters).filter(|&n| n != old_server) {
            cluster.kill(n);
        }

        cluster.checker.sometimes("a cluster was formed again");
        let within = 400 * options.election_timeout();
        let forming = Arc::clone(&cluster).serve_reformed(old_server);
        let (invariant, what) = match cluster.sim.run_until(within, forming) {
            Ok(Ok(has_old_taken_part)) => {
                if !has_old_taken_part {
                    return;
                }
                (Invariant::MembershipSafety, "it contains a server of the old cluster".into())
            }
            Ok(Err(error)) => (Invariant::NoPanic, format!("a server cannot start: {error}")),
            Err(unfinished) => {
                (Invariant::Progress, format!("it does not serve requests: {unfinished}"))
            }
        };
        cluster.checker.violated(invariant, format!("after a cluster was formed again: {what}"));
    }
}

impl Cluster {
    /// Starts server `old` with its log, and forms a new cluster from the other servers. Returns
    /// whether `old` has wrongly taken part: it has found a leader or changed its log.
    async fn serve_reformed(self: Arc<Self>, old: u64) -> Result<bool, StartError> {
        if self.has_real_databases() {
            return Ok(false);
        }

        let old_node = self.start_with_old_log(old).await?;
        let last_before = old_node.status().last;

        let nodes = self.bootstrap_without(old, &old_node).await?;
        self.propose_in_turns(&nodes).await;

        // Give the old server time to react to the messages of the new cluster.
        let clock = self.sim.process(0);
        clock.timer(clock.now() + 5 * self.options.election_timeout()).await;
        let after = old_node.status();
        Ok(after.leader.is_some() || after.last != last_before)
    }

    /// Starts server `old` on the stores that it had in the old cluster.
    async fn start_with_old_log(self: &Arc<Self>, old: u64) -> Result<Raft, StartError> {
        let process = self.sim.process(old);
        let stores = self.stores(old, &process).await?;
        // The old snapshots begin with a header for the checker, which these state machines accept.
        let machine: Box<dyn StateMachine> = if self.options.database {
            Box::new(self.unwatched_machine(old))
        } else {
            self.stateless_machine(old)
        };
        self.start_unwatched(old, stores, machine).await
    }

    /// Starts all voters except `old` with empty stores, and returns their nodes. They bootstrap
    /// with a new token, which distinguishes the new cluster from the old one.
    async fn bootstrap_without(
        self: &Arc<Self>,
        old: u64,
        old_node: &Raft,
    ) -> Result<Vec<Raft>, StartError> {
        let new_token = "again";
        let mut nodes = Vec::new();
        for n in (1..=self.options.voters).filter(|&n| n != old) {
            let log = Box::new(MemoryLogStore::new());
            let stores: Stores = (log, Arc::new(MemorySnapshotStore::new()));
            let raft = self.start_unwatched(n, stores, self.stateless_machine(n)).await?;
            if nodes.is_empty() && self.options.trials.contains(&Trial::LostDisk) {
                // A bootstrap with the old token must be rejected.
                self.form_with_old_token(&raft, old_node).await;
            }
            let members = (1..=self.options.voters).map(|n| self.member(n)).collect();
            // A failure shows later, when no proposal succeeds.
            let _ = raft.bootstrap(members, new_token).await;
            nodes.push(raft);
        }
        Ok(nodes)
    }

    fn stateless_machine(&self, n: u64) -> Box<dyn StateMachine> {
        if self.options.has_companion(self.release(n)) {
            Box::new(StatelessWithCompanion)
        } else {
            Box::new(Stateless)
        }
    }

    /// Proposes commands at one node after another, and retries each until it succeeds.
    async fn propose_in_turns(&self, nodes: &[Raft]) {
        let clock = self.sim.process(0);
        let mut done = 0;
        while done < COMMANDS {
            let command = match &self.workload {
                Some(workload) => workload.command(&mut fastrand::Rng::with_seed(done)),
                None => Write::Put { key: 1, value: done }.encode(),
            };
            let raft = &nodes[usize::try_from(done).unwrap_or(0) % nodes.len()];
            match raft.propose(command).await {
                Ok(_) => done += 1,
                // A node that has stopped returns an error immediately.
                Err(_) => clock.timer(clock.now() + self.options.election_timeout()).await,
            }
        }
    }

    /// Checks that a server with empty stores does not take its old place while `kept` runs.
    async fn form_with_old_token(&self, empty: &Raft, kept: &Raft) {
        let options = &self.options;
        let membership = kept.status().membership;
        let is_known =
            membership.member(empty.id()).is_some_and(|member| !member.version.is_unknown());
        // The response must arrive within an election timeout.
        let is_fast = options.lookup_ms == 0 && !options.has_lost_addresses;
        let max_delay = Duration::from_micros(options.delay_us);
        if !is_known || !is_fast || 4 * max_delay > options.election_timeout() {
            return self.checker.excuse(Invariant::LossNoticed, "a founder may respond too late");
        }
        self.checker.checks(Invariant::LossNoticed);

        let members = (1..=options.voters).map(|n| self.member(n)).collect();
        match empty.bootstrap(members, "sim").await {
            Err(BootstrapError::LostData { .. }) => {
                self.checker.sometimes("a server without its disk did not take its old place");
            }
            result => {
                let what = format!("a server without its disk forms its old cluster: {result:?}");
                self.checker.violated(Invariant::LossNoticed, what);
            }
        }
    }

    /// Starts a server without the wrappers that report to the checker.
    pub(super) async fn start_unwatched(
        self: &Arc<Self>,
        n: u64,
        stores: Stores,
        state_machine: Box<dyn StateMachine>,
    ) -> Result<Raft, StartError> {
        let process = self.sim.process(n);
        let mut config = self.options.config();
        config.id = Some(self.id(n));
        config.name = format!("n{n}");
        config.address = self.address(n);
        config.application_version = self.release(n);
        config.kontiki_version = self.options.kontiki_version(self.release(n));

        Raft::start(Parts {
            config,
            group: GroupId::default(),
            transport: self.transport(n, &process).await?,
            runtime: process,
            log: stores.0,
            snapshots: stores.1,
            state_machine,
        })
        .await
    }
}

/// The number of commands that the new cluster must execute.
const COMMANDS: u64 = 20;
