//! Clients that write to and read from all servers, and record the results.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use futures::future::join_all;
use kontiki::runtime::Runtime as _;
use kontiki::{Applied, NoLeader, ProposeError, Raft, ReadError};

use crate::checker::{CommandResult, command_name};
use crate::cluster::Cluster;
use crate::dropped_calls::OrderedSession;
use crate::history::{Call, Done, OperationId, Request, Response};
use crate::machine::{BALLAST_KEY, Registers, Write, previous_value, with_number};
use crate::numbering::add_number;
use crate::random::{Stream, pick, stream};
use crate::releases::{draw_needs, needs, with_needs};
use crate::sessions::ClientSession;

/// A command before it is proposed.
pub(crate) struct Prepared {
    number: u64,
    command: Bytes,
    /// The key and the operation, for the history.
    call: Option<(u64, Call)>,
}

/// A command that was proposed.
pub(crate) struct Pending {
    pub(crate) number: u64,
    /// Its record in the history. `None` for the commands of a user's state machine.
    operation: Option<OperationId>,
    proposed_at: Duration,
}

/// How a call has ended for its client.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Outcome {
    /// The client has stopped waiting.
    Dropped,
    /// The call had no effect, for another reason than overload.
    Failed,
    Overloaded,
    Succeeded,
    Unknown,
}

impl Outcome {
    /// `result` is `None` if the call has not returned in time.
    pub(crate) fn of_write(result: Option<&Result<Applied, ProposeError>>) -> Self {
        match result {
            Some(Ok(_) | Err(ProposeError::AlreadyApplied)) => Self::Succeeded,
            Some(Err(ProposeError::Overloaded { .. })) => Self::Overloaded,
            Some(Err(error)) if error.is_not_applied() => Self::Failed,
            Some(Err(_)) | None => Self::Unknown,
        }
    }
}

pub(crate) struct Client {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) number: u64,
    pub(crate) rng: Rng,
    commands: u64,
    /// `false` if it must not wait for an upgrade that may never come.
    pub(crate) has_new_commands: bool,
    pub(crate) session: ClientSession,
    /// The session of calls that may be dropped.
    pub(crate) kept_session: Option<OrderedSession>,
}

impl Cluster {
    /// Starts a client that writes to and reads from a server which has just started, formed a
    /// cluster, or joined one.
    pub(crate) fn spawn_early_client(self: &Arc<Self>, n: u64, raft: &Raft) {
        if self.options.groups > 0 {
            // The clients use the groups.
            return;
        }
        let mut client = self.new_client();
        let raft = raft.clone();
        let registers = self.registers(n);
        self.sim.process(0).spawn(Box::pin(async move {
            client.write(&raft).await;
            client.read(&raft, &registers).await;
        }));
    }

    /// Like [`new_client`](Self::new_client), with commands that every release supports.
    pub(crate) fn new_old_client(self: &Arc<Self>) -> Client {
        Client { has_new_commands: false, ..self.new_client() }
    }

    /// Returns a client with a number of its own.
    pub(crate) fn new_client(self: &Arc<Self>) -> Client {
        Client::new(self, FIRST_CALLER + self.callers.fetch_add(1, Ordering::Relaxed))
    }
}

impl Client {
    pub(crate) fn new(cluster: &Arc<Cluster>, number: u64) -> Self {
        let rng = stream(cluster.options.seed ^ (number << 40), Stream::Workload);
        let session = ClientSession::default();
        let cluster = Arc::clone(cluster);
        Self {
            cluster,
            number,
            rng,
            commands: 0,
            has_new_commands: true,
            session,
            kept_session: None,
        }
    }

    /// Writes and reads until `stop` is set.
    pub(crate) async fn run(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            let think_ms = self.cluster.options.think_ms;
            let pause = self.rng.u64(..=2 * think_ms);
            self.pause(pause).await;
            while self.cluster.holds_clients.load(Ordering::Relaxed) {
                self.pause(self.cluster.options.tick_ms).await;
            }

            let server = self.choose_server();
            let has_succeeded = self.operate(server).await;
            if !has_succeeded && think_ms == 0 {
                // A server that is down fails immediately. The time would never advance.
                self.pause(1).await;
            }
        }
    }

    fn choose_server(&mut self) -> u64 {
        let servers = self.cluster.numbers(|_| true);
        if self.cluster.options.is_overloaded {
            // Each client stays with one server, so that all servers have the same load.
            return servers[self.number as usize % servers.len()];
        }
        pick(&mut self.rng, &servers)
    }

    /// Executes one operation at a server. Returns whether it succeeded.
    pub(crate) async fn operate(&mut self, server: u64) -> bool {
        let Some(raft) = self.cluster.raft(server) else { return false };
        let registers = self.cluster.registers(server);
        match self.rng.u8(..10) {
            _ if self.cluster.options.is_overloaded => self.write_many(&raft).await,
            2..=4 if self.cluster.options.drops_calls => self.write_or_drop(&raft).await,
            0 => self.write_many(&raft).await,
            1 if self.cluster.options.unit_commands > 0 => self.write_unit(&raft).await,
            1..=4 => self.write(&raft).await,
            5 if self.cluster.options.drops_calls => {
                let max_wait = self.draw_wait();
                self.unless_dropped(max_wait, raft.ensure_linearizable()).await;
                self.read(&raft, &registers).await
            }
            _ => self.read(&raft, &registers).await,
        }
    }

    pub(crate) async fn write(&mut self, raft: &Raft) -> bool {
        let command = self.prepare();
        self.propose(raft, command).await
    }

    /// Sets the size of the state's ballast, with a command of `command_bytes`.
    pub(crate) async fn set_ballast(
        &mut self,
        raft: &Raft,
        bytes: u64,
        command_bytes: usize,
    ) -> bool {
        let write = Write::Put { key: BALLAST_KEY, value: bytes };
        let prepared = Prepared { command: write.encode(), call: None, ..self.prepare() };
        let (pending, command) = self.begin(raft, prepared);
        let mut command = command.to_vec();
        command.resize(command_bytes, 0);

        let result = self.cluster.call(raft.id(), "propose", raft.propose(command)).await;
        self.finish(raft, &pending, self.check_result(pending.number, result))
    }

    /// Proposes many commands at once, so that they fill the queues.
    async fn write_many(&mut self, raft: &Raft) -> bool {
        let commands: Vec<Prepared> =
            (0..self.cluster.options.burst).map(|_| self.prepare()).collect();
        let this = &*self;
        let proposals = commands.into_iter().map(|command| this.propose(raft, command));
        join_all(proposals).await.contains(&true)
    }

    pub(crate) fn prepare(&mut self) -> Prepared {
        self.commands += 1;
        let needs = draw_needs(&mut self.rng, &self.cluster.options);
        let needs = if self.has_new_commands { needs } else { 1 };
        let number = with_needs((self.number << 32) | self.commands, needs);

        match &self.cluster.workload {
            Some(workload) => {
                let command = workload.command(&mut self.rng);
                Prepared { number, command, call: None }
            }
            None => {
                let (key, write, call) = self.random_write(number);
                Prepared { number, command: write.encode(), call: Some((key, call)) }
            }
        }
    }

    async fn propose(&self, raft: &Raft, command: Prepared) -> bool {
        let (pending, command) = self.begin(raft, command);
        let result = match self.ensure_version(raft, needs(pending.number)).await {
            Ok(()) => self.propose_once(raft, pending.number, command).await,
            // The command was not proposed.
            Err(error) => Some(Err(error)),
        };
        self.finish(raft, &pending, result)
    }

    /// Records that a command is about to be proposed. Returns its final bytes.
    pub(crate) fn begin(&self, raft: &Raft, command: Prepared) -> (Pending, Bytes) {
        let Prepared { number, command, call } = command;
        let operation = call.map(|(key, call)| self.invoke(key, call));
        if let Some(operation) = operation {
            self.cluster.checker.invoked(number, operation);
        }

        let proposed_at = self.cluster.sim.elapsed();
        self.cluster.checker.may_request_lease(number);
        self.cluster.checker.note(|| {
            let call =
                call.map_or_else(String::new, |(key, call)| format!(": {call} at key {key}"));
            format!("client proposes {} at server {}{call}", command_name(number), raft.id())
        });

        let command = match self.cluster.workload {
            // A user's commands already have their final size.
            Some(_) => add_number(number, &command),
            None => with_number(number, &command, &self.cluster.padding(number)),
        };
        (Pending { number, operation, proposed_at }, command)
    }

    /// Waits until all servers support the commands of this release.
    pub(crate) async fn ensure_version(
        &self,
        raft: &Raft,
        release: u32,
    ) -> Result<(), ProposeError> {
        if release == 1 {
            return Ok(());
        }
        let ensured = raft.ensure_version(release);
        let ensured = self.cluster.call(raft.id(), "ensure version", ensured).await;
        ensured.unwrap_or_else(|| Err(NoLeader::default().into()))
    }

    /// Reports the result of a proposal to the checker, and to the history that is later checked
    /// for linearizability. Returns whether the command is known to be applied.
    ///
    /// `result` is `None` if the call has not returned in time.
    pub(crate) fn finish(
        &self,
        raft: &Raft,
        pending: &Pending,
        result: Option<Result<Applied, ProposeError>>,
    ) -> bool {
        let Pending { number, proposed_at, .. } = *pending;
        let checker = &self.cluster.checker;
        checker.note(|| {
            let result =
                result.as_ref().map(|result| result.as_ref().map(|applied| applied.log_id));
            format!("client receives the result of {}: {result:?}", command_name(number))
        });

        if matches!(result, Some(Err(ProposeError::NoLeader(_)))) {
            self.check_no_leader_error(raft, proposed_at);
        }

        match result {
            Some(Ok(applied)) => {
                self.report_applied(raft, pending, &applied);
                true
            }
            Some(Err(error)) if error.is_not_applied() => {
                self.report_rejected(pending, &error);
                false
            }
            // Unused sessions expire, so this unknown outcome is valid even without a fault.
            Some(Err(ProposeError::SessionExpired)) => {
                checker.reported(number, CommandResult::Unknown);
                false
            }
            // For any other unknown outcome, the checker requires a fault that explains it.
            Some(Err(_)) | None => {
                checker.reported(number, CommandResult::Unknown);
                checker.outcome_unknown(raft.id(), proposed_at, || {
                    format!("command {}", command_name(number))
                });
                false
            }
        }
    }

    /// Checks that `NoLeader`, which makes a client retry, does not hide the removal of a server.
    /// From a removed server it needs a fault as an excuse, like an unknown outcome.
    fn check_no_leader_error(&self, raft: &Raft, proposed_at: Duration) {
        if raft.status().removed.is_some() {
            let what = || "a command after the removal".to_owned();
            self.cluster.checker.outcome_unknown(raft.id(), proposed_at, what);
        }
    }

    /// Reports an applied command to the checker, and adds its response to the history.
    fn report_applied(&self, raft: &Raft, pending: &Pending, applied: &Applied) {
        let checker = &self.cluster.checker;
        checker.reported(pending.number, CommandResult::Done(applied.log_id));
        checker.applied_for(raft.id());
        if let Some(operation) = pending.operation {
            let now = self.cluster.sim.elapsed();
            let response = Response::Found { value: previous_value(&applied.response) };
            let done = Done { at: now, response, index: applied.log_id.index };
            self.history().done(operation, done);
        }
    }

    /// Tells the checker and the history that a command was rejected, and so must have no effect.
    fn report_rejected(&self, pending: &Pending, error: &ProposeError) {
        let checker = &self.cluster.checker;
        checker.sometimes(rejection_name(error));
        checker.reported(pending.number, CommandResult::NotApplied);
        if let Some(operation) = pending.operation {
            let now = self.cluster.sim.elapsed();
            self.history().not_applied(operation, now);
        }
    }

    /// Executes a linearizable read of a random key, and checks it. Returns whether it succeeded.
    pub(crate) async fn read(&mut self, raft: &Raft, registers: &Registers) -> bool {
        self.try_read(raft, registers).await == Outcome::Succeeded
    }

    /// Like [`read`](Self::read), but tells overload from other failures.
    pub(crate) async fn try_read(&mut self, raft: &Raft, registers: &Registers) -> Outcome {
        let key = self.key();

        // The read must reflect all commands that were committed before it began, and the newest
        // membership that any state machine had applied.
        let committed = self.cluster.checker.committed();
        let membership_index = self.cluster.checker.newest_change();

        let operation = self.invoke(key, Call::Read);
        let client = self.number;
        let checker = &self.cluster.checker;
        checker.note(|| format!("client {client} reads key {key} at server {}", raft.id()));
        let read = self.cluster.unless_outvoted(raft, raft.ensure_linearizable());
        let result = self.cluster.call(raft.id(), "read", read).await;
        checker.note(|| format!("client {client} receives the result of its read: {result:?}"));

        let read_index = match result {
            Some(Ok(index)) => index,
            Some(Err(ReadError::Overloaded { .. })) => return Outcome::Overloaded,
            // Count timeouts (`None`) and all errors except overload for the coverage report.
            Some(Err(_)) | None => {
                checker.sometimes("a read failed");
                return Outcome::Failed;
            }
        };

        // Check the read against both lower bounds from above.
        checker.read(raft.id(), committed, read_index);
        checker.read_changes(raft.id(), membership_index);

        // Only the simulator's own key-value state has a value to read. With a user's state machine
        // (`workload`), the checks above are all.
        if self.cluster.workload.is_none() {
            let (value, index) = registers.read(key);
            let at = self.cluster.sim.elapsed();
            self.history().done(operation, Done { at, response: Response::Found { value }, index });
        }
        Outcome::Succeeded
    }

    /// Returns a random write with a unique value.
    fn random_write(&mut self, value: u64) -> (u64, Write, Call) {
        let key = self.key();
        match self.rng.u8(..8) {
            0 => (key, Write::Delete { key }, Call::Delete),
            1..=3 => {
                let (expected, _) = self.cluster.registers(1).read(key);
                let call = Call::CompareAndSet { expected, value };
                (key, Write::CompareAndSet { key, expected, value }, call)
            }
            _ => (key, Write::Put { key, value }, Call::Write { value }),
        }
    }

    fn key(&mut self) -> u64 {
        self.rng.u64(..self.cluster.options.keys)
    }

    fn invoke(&self, key: u64, call: Call) -> OperationId {
        let at = self.cluster.sim.elapsed();
        self.history().invoke(at, Request { client: self.number, key, call })
    }

    fn history(&self) -> std::sync::MutexGuard<'_, crate::history::History> {
        self.cluster.history()
    }

    pub(crate) async fn pause(&self, ms: u64) {
        let process = self.cluster.sim.process(self.process());
        process.timer(process.now() + Duration::from_millis(ms)).await;
    }

    pub(crate) fn process(&self) -> u64 {
        CLIENTS + self.number
    }
}

/// Returns the situation under which a rejected command is counted.
fn rejection_name(error: &ProposeError) -> &'static str {
    match error {
        ProposeError::NotYet { .. } => "a command needed a newer version",
        ProposeError::LogFull { .. } => "a log that no snapshot could shorten was full",
        ProposeError::Overloaded { .. } => "a server was overloaded",
        _ => "a command was rejected",
    }
}

/// The number of the first client that calls a server immediately after its start.
const FIRST_CALLER: u64 = 1_000;
/// The number of the process of client 0.
pub(crate) const CLIENTS: u64 = 100;
