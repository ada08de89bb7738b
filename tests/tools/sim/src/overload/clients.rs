//! Clients in an open loop: new ones arrive, however many still wait. They retry after a failure,
//! and report to the same history and checker as all other clients.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kontiki::Raft;
use kontiki::runtime::Runtime as _;

use super::Overload;
use super::listener::Listener;
use crate::checker::Invariant;
use crate::client::{Client, Outcome};
use crate::cluster::Cluster;
use crate::run::spawn;

/// The clients of one group.
pub(crate) struct OpenLoop {
    pub(crate) group: Arc<Cluster>,
    pub(crate) fault: Overload,
    listeners: BTreeMap<u64, Listener>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The number of new commands in an election timeout.
    writes: u32,
    /// The server and the start of the pending call of each client.
    calls: BTreeMap<u64, (u64, Duration)>,
    tally: Tally,
}

/// What the clients have experienced in a period.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// The number of new commands.
    new_writes: u32,
    /// The number of commands that were applied within an election timeout.
    prompt_writes: u32,
    /// The number of attempts to write or read that have failed, or have taken longer.
    late_or_failed: u32,
    /// The number of unknown outcomes that no installed snapshot explains.
    pub(crate) unknown: u32,
    /// The number of reads that have failed, except at `max_pending_requests`.
    pub(crate) failed_reads: u32,
}

impl Tally {
    /// Returns whether all servers have served promptly. The last commands may still be pending.
    pub(crate) fn is_normal(&self) -> bool {
        self.late_or_failed == 0 && 2 * self.prompt_writes > self.new_writes
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Operation {
    Read,
    Write,
}

impl OpenLoop {
    /// Starts the clients, with this number of new commands in an election timeout.
    pub(crate) fn start(group: Arc<Cluster>, fault: Overload, writes: u32) -> Arc<Self> {
        let process = group.sim.process(PROCESS);
        let listeners = group.options.servers().map(|n| (n, Listener::new())).collect();
        let state = Mutex::new(State { writes, ..State::default() });
        let clients = Arc::new(Self { group, fault, listeners, state });

        for operation in [Operation::Read, Operation::Write] {
            spawn(&process, Arc::clone(&clients).arrive(operation));
        }
        clients
    }

    /// Ends all clients, and drops their calls.
    pub(crate) fn stop(&self) {
        self.group.sim.kill(PROCESS);
    }

    /// Sets the number of new commands in an election timeout.
    pub(crate) fn set_writes(&self, writes: u32) {
        self.lock().writes = writes;
    }

    /// Returns the results since the last call.
    pub(crate) fn take_tally(&self) -> Tally {
        std::mem::take(&mut self.lock().tally)
    }

    /// Returns how many calls have waited at server `n` for more than half an election timeout.
    pub(crate) fn waiting_calls(&self, n: u64) -> usize {
        let before = self.group.sim.elapsed() - self.group.options.election_timeout() / 2;
        self.lock().calls.values().filter(|&&(server, began)| server == n && began < before).count()
    }

    /// Starts one client after another, at random intervals.
    async fn arrive(self: Arc<Self>, operation: Operation) {
        let process = self.group.sim.process(PROCESS);
        loop {
            let mut client = self.group.new_old_client();
            let count = match operation {
                Operation::Read => self.fault.reads,
                Operation::Write => self.lock().writes,
            };
            let mean_pause = self.group.options.election_timeout() / count.max(1);
            let pause = mean_pause * client.rng.u32(..=200) / 100;
            process.timer(process.now() + pause).await;

            if operation == Operation::Write {
                self.lock().tally.new_writes += 1;
            }
            spawn(&process, Arc::clone(&self).request(client, operation));
        }
    }

    /// Tries random members, until one succeeds or no retry is left.
    async fn request(self: Arc<Self>, mut client: Client, operation: Operation) {
        let is_impatient = client.rng.u8(..100) < self.fault.impatient_percent;
        for _ in 0..=self.fault.retries {
            let Some(n) = client.rng.choice(self.group.running_members()) else { return };
            let began = self.group.sim.elapsed();
            let outcome = self.attempt(&mut client, n, operation, is_impatient).await;
            self.count(n, operation, outcome, began);
            if outcome == Outcome::Succeeded {
                return;
            }

            let pause_ms = client.rng.u64(..=self.group.options.election_ms() / 2);
            client.pause(pause_ms).await;
        }
    }

    /// Connects to server `n`, and holds one of its descriptors until the call ends.
    async fn attempt(
        &self,
        client: &mut Client,
        n: u64,
        operation: Operation,
        is_impatient: bool,
    ) -> Outcome {
        let group = &self.group;
        let server = group.sim.process(n);
        let connecting = self.listeners[&n].accept(&server);
        let connection = client.unless_dropped(group.options.election_timeout(), connecting).await;
        let Some(_connection) = connection else { return Outcome::Dropped };
        let Some(raft) = group.raft(n) else { return Outcome::Failed };

        self.lock().calls.insert(client.number, (n, group.sim.elapsed()));
        let outcome = match operation {
            Operation::Read => client.try_read(&raft, &group.registers(n)).await,
            Operation::Write => self.write(client, &raft, is_impatient).await,
        };
        self.lock().calls.remove(&client.number);
        outcome
    }

    /// Proposes a new command. Like the retry of an HTTP request, it is unrelated to earlier ones.
    async fn write(&self, client: &mut Client, raft: &Raft, is_impatient: bool) -> Outcome {
        let prepared = client.prepare();
        let (pending, command) = client.begin(raft, prepared);
        let call = self.group.call(raft.id(), "propose", raft.propose(command));
        let result = if is_impatient {
            let patience = self.group.options.election_timeout();
            let Some(result) = client.unless_dropped(patience, call).await else {
                return Outcome::Dropped;
            };
            result
        } else {
            call.await
        };

        let result = client.check_result(pending.number, result);
        let outcome = Outcome::of_write(result.as_ref());
        if outcome == Outcome::Overloaded {
            self.group.checker.sometimes("a client in an open loop met an overloaded server");
        }
        client.finish(raft, &pending, result);
        outcome
    }

    /// Counts the outcome of an attempt at server `n`.
    fn count(&self, n: u64, operation: Operation, outcome: Outcome, began: Duration) {
        let group = &self.group;
        // A low limit rejects some reads by chance, also in a healthy cluster.
        let is_rejected_read = operation == Operation::Read && outcome == Outcome::Overloaded;
        if is_rejected_read && group.options.has_low_request_limit() {
            return group.checker.excuse(Invariant::Available, "a low limit rejects reads");
        }

        // Likewise, a short inbox loses some forwarded commands. Most must still be prompt.
        let is_lost_write = operation == Operation::Write && outcome == Outcome::Unknown;
        if is_lost_write && !group.options.keeps_messages() {
            return group.checker.excuse(Invariant::OutcomeKnown, "a short inbox loses commands");
        }

        let is_prompt = group.sim.elapsed() - began <= group.options.election_timeout();
        // A snapshot replaces commands without their responses, and delays reads.
        let is_excused = group.checker.has_installed_since(group.id(n), began);
        if is_excused && matches!(outcome, Outcome::Failed | Outcome::Unknown) {
            group.checker.excuse(Invariant::OutcomeKnown, "the server has installed a snapshot");
        }

        let tally = &mut self.lock().tally;
        if outcome != Outcome::Succeeded || !is_prompt {
            tally.late_or_failed += 1;
        }
        match (operation, outcome) {
            (Operation::Read, Outcome::Failed) if !is_excused => tally.failed_reads += 1,
            (Operation::Write, Outcome::Succeeded) if is_prompt => tally.prompt_writes += 1,
            (Operation::Write, Outcome::Unknown) if !is_excused => tally.unknown += 1,
            _ => {}
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The process of all these clients.
const PROCESS: u64 = 94;
