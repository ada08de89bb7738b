//! A wrapper around the state machine that reports applied commands to the checker.

mod registers;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use kontiki::runtime::sim::SimProcess;
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::storage::SnapshotMeta;
use kontiki::{
    BoxError, BoxResult, Command, Companion, Decoder, Fingerprinter, LogId, LogTime, Membership,
    NodeId, Snapshot, StateMachine,
};

pub(crate) use self::registers::{BALLAST_KEY, Registers, Values, Write, previous_value};
use crate::application::{Application, ApplyTime, StateDecoder, UNREADABLE, check_readable};
use crate::checker::{Checker, Invariant, hash};
use crate::database::Database;
use crate::features::companions::{WatchedCompanion, open_envelope};
use crate::leases::Leases;
use crate::numbering::{UserCompanion, UserDecoder, take_number};
use crate::own_id::OwnId;
use crate::real_database::{Progress, RealDatabase};
use crate::responses::Responses;

/// Removes the number from each command and reports it to the checker.
pub(crate) struct WatchedMachine {
    pub(crate) inner: Box<dyn StateMachine>,
    /// Whether `inner` is a user's state machine, and not the simulator's own.
    pub(crate) is_from_user: bool,
    /// Whether the state takes part in comparisons, if `inner` can.
    pub(crate) is_compared: bool,
    pub(crate) watch: Watch,
    /// The index of the last applied command.
    pub(crate) last_command: u64,
    /// A hash of all commands up to that index, with which the checker compares the servers.
    pub(crate) commands_hash: u64,
    /// `None` if the commands of this run request no leases.
    pub(crate) leases: Option<Leases>,
    /// The stored state, if the state machine is durable.
    pub(crate) durable: Option<Durable>,
    /// The database of `inner`, if it has its own.
    pub(crate) real_database: Option<Arc<RealDatabase>>,
    /// The simulator's companion. Its envelopes are opened before they reach `inner`.
    pub(crate) companion: Option<Arc<WatchedCompanion>>,
    /// The companion of `inner`, which opens the envelopes itself.
    pub(crate) user_companion: Option<Arc<dyn Companion>>,
    /// The head of the backup that a user's state machine has accepted last.
    pub(crate) checked_head: Option<SnapshotHead>,
}

/// The part of a snapshot that belongs to the [`WatchedMachine`] itself.
pub(crate) struct SnapshotHead {
    last_command: u64,
    commands_hash: u64,
    leases: Option<Leases>,
}

/// What the checker needs to know about a command.
struct CommandHead {
    log_id: LogId,
    number: u64,
    /// A hash of the number, the content, and the stamp of the envelope.
    digest: u64,
}

/// The method with which the node has passed commands to the state machine.
#[derive(Clone, Copy, PartialEq)]
enum Method {
    Envelopes,
    WithResponses,
    WithoutResponses,
}

/// Registers whose state survives the process.
pub(crate) struct Durable {
    /// `true` if the state on disk can end between any two commands.
    pub(crate) in_parts: bool,
    pub(crate) registers: Registers,
    pub(crate) stored: Arc<Mutex<Stored>>,
    /// Replaces `stored` if the state machine syncs.
    pub(crate) database: Option<Arc<Mutex<Database>>>,
    /// `true` if `sync` sometimes returns before the last changes are durable.
    pub(crate) syncs_late: bool,
    /// `true` if snapshots tell their size.
    pub(crate) has_size: bool,
    /// The state machine has read its stored state.
    pub(crate) is_open: bool,
}

/// A stored state with its log index.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stored {
    pub(crate) log_id: LogId,
    pub(crate) owner: Option<NodeId>,
    pub(crate) last_command: u64,
    pub(crate) commands_hash: u64,
    pub(crate) leases: Option<Leases>,
    pub(crate) values: Values,
}

/// The server of a state machine, the checker, and the duration of snapshots.
#[derive(Clone)]
pub(crate) struct Watch {
    pub(crate) id: OwnId,
    /// `None` if the application has no errors in this run.
    pub(crate) application: Option<Application>,
    pub(crate) apply_time: ApplyTime,
    /// The version of the commands that the server supports.
    pub(crate) release: u32,
    pub(crate) checker: Checker,
    pub(crate) process: Arc<SimProcess>,
    pub(crate) snapshot_ms: u64,
    /// The maximum duration of the check of a backup.
    pub(crate) check_ms: u64,
    /// The number of bytes that are added to each snapshot.
    pub(crate) state_bytes: usize,
    pub(crate) responses: Responses,
}

impl Watch {
    /// Simulates the time that a larger state would need.
    async fn busy(&self, situation: &'static str) {
        self.checker.busy(self.id.get(), Some(situation));
        if self.snapshot_ms > 0 {
            self.process.compute(Duration::from_millis(self.snapshot_ms)).await;
        }
    }

    /// Simulates a state machine that waits for a slow database in each command.
    async fn wait_for_commands(&self, commands: &[Command]) {
        let time = self.apply_time.get();
        if time.is_zero() {
            return;
        }
        for _ in commands {
            self.process.timer(self.process.now() + time).await;
        }
    }

    async fn wait_while_hanging(&self) {
        let Some(application) = &self.application else { return };
        while application.hangs(self.id.get()) {
            self.process.timer(self.process.now() + Duration::from_millis(20)).await;
        }
    }
}

/// Returns a command with its number, padded to the size of a real command.
pub(crate) fn with_number(number: u64, command: &[u8], padding: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(8 + command.len() + padding.len());
    bytes.put_u64_le(number);
    bytes.put_slice(command);
    bytes.put_slice(padding);
    bytes.freeze()
}

impl WatchedMachine {
    /// Returns the size of what a snapshot contains before the inner state.
    pub(crate) fn head_bytes(&self) -> usize {
        let lease_bytes = if self.leases.is_some() { Leases::BYTES } else { 0 };
        HEAD_BYTES + lease_bytes + self.watch.state_bytes
    }

    /// Passes commands to the wrapped state machine, reports them to the checker, and injects the
    /// planned hangs and errors of the application. Returns the responses, if `method` has any.
    async fn apply_watched(
        &mut self,
        mut commands: Vec<Command>,
        method: Method,
    ) -> Result<Vec<Bytes>, BoxError> {
        self.watch.wait_while_hanging().await;
        self.watch.wait_for_commands(&commands).await;
        self.check_database_owner();

        // If the application is to fail at a command, only the earlier ones are applied.
        let failing = match &self.watch.application {
            Some(application) => application.take_failing(&mut commands),
            None => None,
        };

        // Strip the head of each command, which identifies it for the checker.
        let mut heads = Vec::with_capacity(commands.len());
        for command in &mut commands {
            heads.push(self.take_head(command, method)?);
        }
        self.record_database_progress(&heads);

        let responses = self.apply_in_two_parts(commands, &heads, method).await?;

        if let Some(failing) = failing {
            self.watch.checker.application_failed(self.watch.id.get(), failing.command.log_id);
            return Err(failing.apply());
        }
        Ok(responses)
    }

    /// Applies commands in two parts, and stores a durable state in between. A restart can then
    /// find a state that lags behind the applied one. Either part may be empty.
    async fn apply_in_two_parts(
        &mut self,
        mut commands: Vec<Command>,
        heads: &[CommandHead],
        method: Method,
    ) -> BoxResult<Vec<Bytes>> {
        let stored_count = self.commands_to_store(commands.len());
        let later_commands = commands.split_off(stored_count);
        let (first_heads, later_heads) = heads.split_at(stored_count);

        let mut responses = Vec::new();
        if let Some(last) = first_heads.last() {
            responses = self.apply_inner(commands, method).await?;
            self.report_applied(first_heads, &responses);
            self.store(last.log_id, Some(self.watch.id.get()));
        }
        if let Some(last) = later_heads.last() {
            let later_responses = self.apply_inner(later_commands, method).await?;
            self.report_applied(later_heads, &later_responses);
            // A simulated database stores the second part too, but a power failure may undo that.
            if self.database().is_some() {
                self.store(last.log_id, Some(self.watch.id.get()));
            }
            responses.extend(later_responses);
        }
        Ok(responses)
    }

    /// Adds applied commands to the hash and the leases, and reports them to the checker.
    /// `responses` is empty if the commands were applied without responses.
    fn report_applied(&mut self, heads: &[CommandHead], responses: &[Bytes]) {
        let Watch { checker, id, .. } = &self.watch;
        for (index, head) in heads.iter().enumerate() {
            self.last_command = head.log_id.index;
            self.commands_hash = hash(self.commands_hash, &head.digest.to_le_bytes());
            if let Some(leases) = &mut self.leases {
                leases.apply(head.log_id, head.number, checker);
                self.commands_hash = hash(self.commands_hash, &leases.seen.to_le_bytes());
            }

            let response_hash = responses.get(index).map(|response| hash(0, response));
            checker.applied(id.get(), head.log_id, head.number, self.commands_hash, response_hash);
        }
    }

    /// Passes commands to the matching method of the inner state machine.
    async fn apply_inner(
        &mut self,
        commands: Vec<Command>,
        method: Method,
    ) -> BoxResult<Vec<Bytes>> {
        match method {
            Method::Envelopes if self.user_companion.is_some() => {
                self.inner.apply_envelopes(commands).await
            }
            Method::Envelopes | Method::WithResponses => self.inner.apply(commands).await,
            Method::WithoutResponses => {
                self.inner.apply_without_responses(commands).await?;
                Ok(Vec::new())
            }
        }
    }

    /// Returns the position of the inner state machine. If that has just opened a real database,
    /// the hash of the commands continues from this position.
    async fn applied_by_inner(&mut self) -> BoxResult<LogId> {
        let applied = self.inner.applied().await?;
        if let Some(real_database) = &self.real_database
            && self.last_command == 0
        {
            let progress = real_database.progress_at(applied);
            self.last_command = progress.last_command;
            self.commands_hash = progress.commands_hash;
            self.watch.checker.state_reached(self.watch.id.get(), applied);
        }
        Ok(applied)
    }

    /// Adds the wrapper's own state to a snapshot of the wrapped state machine.
    fn wrap_snapshot(&self, inner: Box<dyn Snapshot>, is_readable: bool) -> WatchedSnapshot {
        // A snapshot may announce its size. For the simulator's own state, it is known now. A
        // user's real database reports its size later, and `database_head_bytes` is added to it.
        let head_bytes = self.head_bytes() as u64;
        let size = match &self.durable {
            Some(durable) if durable.has_size => {
                Some(head_bytes + durable.registers.snapshot_bytes())
            }
            _ => None,
        };
        WatchedSnapshot {
            inner,
            last_command: self.last_command,
            commands_hash: self.commands_hash,
            leases: self.leases.as_ref().map(Leases::encode).unwrap_or_default(),
            is_readable,
            size,
            is_database: self.real_database.is_some() || self.database().is_some(),
            database_head_bytes: self.real_database.is_some().then_some(head_bytes),
            watch: self.watch.clone(),
        }
    }

    /// Reads all that a snapshot contains before the inner state.
    async fn read_head(&mut self, snapshot: &mut ByteReader) -> BoxResult<SnapshotHead> {
        let mut bytes = [0; HEAD_BYTES];
        snapshot.read_exact(&mut bytes).await?;
        check_readable(&bytes)?;

        // The third field, the release that wrote the snapshot, is not needed.
        let mut fields = &bytes[..];
        let last_command = fields.get_u64_le();
        let commands_hash = fields.get_u64_le();

        let mut leases = None;
        if self.leases.is_some() {
            let mut bytes = [0; Leases::BYTES];
            snapshot.read_exact(&mut bytes).await?;
            leases = Some(Leases::decode(&bytes));
        }

        let mut padding = vec![0; self.watch.state_bytes];
        snapshot.read_exact(&mut padding).await?;
        Ok(SnapshotHead { last_command, commands_hash, leases })
    }

    /// Continues from the head of a snapshot, and reports it to the checker. Call this before the
    /// inner state is replaced. It may be repeated for the same snapshot.
    fn restore_head(&mut self, head: SnapshotHead, meta: &SnapshotMeta) {
        let Watch { checker, id, .. } = &self.watch;
        self.leases = head.leases;

        if meta.system.is_empty() {
            // A backup, which replaces a newer state at this position of the log.
            self.last_command = meta.log_id.index;
            self.commands_hash =
                checker.replaced(id.get(), head.last_command, head.commands_hash, meta.log_id);
            if let Some(leases) = &mut self.leases {
                leases.restored(meta.log_id, checker);
            }
        } else {
            self.last_command = head.last_command;
            self.commands_hash = head.commands_hash;
            checker.restored(id.get(), head.last_command, head.commands_hash, meta.log_id);
        }

        if let Some(real_database) = &self.real_database {
            real_database.may_reach(
                meta.log_id,
                Progress { last_command: self.last_command, commands_hash: self.commands_hash },
            );
        }
    }

    /// Records the positions that a real database is about to reach.
    fn record_database_progress(&self, heads: &[CommandHead]) {
        let Some(real_database) = &self.real_database else { return };
        let mut commands_hash = self.commands_hash;
        for head in heads {
            commands_hash = hash(commands_hash, &head.digest.to_le_bytes());
            real_database.may_reach(
                head.log_id,
                Progress { last_command: head.log_id.index, commands_hash },
            );
        }
    }

    /// Removes what the simulator has put before a command, and checks that this server may apply
    /// the command with this method.
    fn take_head(&self, command: &mut Command, method: Method) -> BoxResult<CommandHead> {
        let Watch { checker, id, release, .. } = &self.watch;
        let at = command.log_id;
        let is_envelope = method == Method::Envelopes;
        checker.check_method(id.get(), at, is_envelope);

        let has_stamp = is_envelope && self.user_companion.is_none();
        let stamp = if has_stamp { open_envelope(&mut command.data)? } else { 0 };
        let number =
            if self.is_from_user { take_number(command) } else { command.data.try_get_u64_le()? };
        checker.check_release(id.get(), *release, number);
        Ok(CommandHead { log_id: at, number, digest: hash(number ^ stamp, &command.data) })
    }

    /// Returns how many of the next commands are stored immediately. The stored state is sometimes
    /// older than the applied one.
    fn commands_to_store(&self, count: usize) -> usize {
        let Some(durable) = &self.durable else { return 0 };
        if count == 0 {
            return 0;
        }

        let random = self.watch.process.random();
        if random.is_multiple_of(2) {
            return count;
        }
        let part = usize::try_from(random >> 33).unwrap_or(0) % count;
        if durable.in_parts { part } else { 0 }
    }

    /// Changes the leases at a position without a command, if this run has any.
    fn change_leases(&mut self, at: LogId, change: impl FnOnce(&mut Leases, &Checker)) {
        let Some(leases) = &mut self.leases else { return };
        change(leases, &self.watch.checker);

        let is_stored = self.commands_to_store(1) > 0;
        if is_stored || self.database().is_some() {
            self.store(at, Some(self.watch.id.get()));
        }
    }

    /// Stores the state if the state machine is durable.
    fn store(&self, log_id: LogId, owner: Option<NodeId>) {
        let Some(Durable { registers, stored, .. }) = &self.durable else { return };
        let values = registers.lock().clone();
        let leases = self.leases.clone();
        let state = Stored {
            log_id,
            owner,
            last_command: self.last_command,
            commands_hash: self.commands_hash,
            leases,
            values,
        };

        match self.database() {
            Some(database) if database.is_from_before_kontiki() => {
                let what = format!("server {} changes unreplicated data", self.watch.id.get());
                self.watch.checker.violated(Invariant::StateMachineSafety, what);
            }
            Some(mut database) => database.store(state),
            None => *stored.lock().unwrap_or_else(PoisonError::into_inner) = state,
        }
    }

    fn database(&self) -> Option<MutexGuard<'_, Database>> {
        let database = self.durable.as_ref()?.database.as_ref()?;
        Some(database.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Checks that a server changes only a database that it has claimed.
    fn check_database_owner(&self) {
        let Some(owner) = self.database().map(|database| database.current().owner) else { return };
        let id = self.watch.id.get();
        self.watch.checker.lock().check(Invariant::StateMachineSafety, owner == Some(id), || {
            format!("server {id} applies commands to the database of {owner:?}")
        });
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods, reason = "a default would hide the method of `inner`")]
impl StateMachine for WatchedMachine {
    fn attach(&mut self, runtime: Arc<dyn Runtime>) {
        self.inner.attach(runtime);
    }

    /// Returns the last log id in the state that survives a restart. The first call also loads that
    /// state into memory.
    async fn applied(&mut self) -> Result<LogId, BoxError> {
        // The simulator keeps a durable state either in a simulated database or in `stored`. If it
        // keeps none, the wrapped state machine responds itself.
        let in_database = self.database().map(|database| database.current().clone());
        let Some(durable) = &mut self.durable else { return self.applied_by_inner().await };
        let stored = match in_database {
            Some(stored) => stored,
            None => durable.stored.lock().unwrap_or_else(PoisonError::into_inner).clone(),
        };
        if durable.is_open {
            return Ok(stored.log_id);
        }

        durable.is_open = true;
        *durable.registers.lock() = stored.values;
        self.last_command = stored.last_command;
        self.commands_hash = stored.commands_hash;
        if stored.leases.is_some() {
            self.leases = stored.leases;
        }

        if stored.last_command > 0 {
            self.watch.checker.kept_state(stored.log_id);
        }
        self.watch.checker.state_reached(self.watch.id.get(), stored.log_id);
        Ok(stored.log_id)
    }

    async fn sync(&mut self) -> Result<LogId, BoxError> {
        if self.is_from_user {
            let synced = self.inner.sync().await?;
            // Only a real database survives a restart. Any other state needs snapshots.
            return Ok(if self.real_database.is_some() { synced } else { LogId::default() });
        }

        let Some(mut database) = self.database() else { return Ok(LogId::default()) };
        let syncs_late = self.durable.as_ref().is_some_and(|durable| durable.syncs_late);
        let is_late = syncs_late && self.watch.process.random().is_multiple_of(2);
        let synced = database.sync(is_late);
        if synced < database.current().log_id {
            self.watch.checker.sometimes("a database had not synced yet");
        }
        Ok(synced)
    }

    async fn claim(&mut self, owner: NodeId) -> Result<NodeId, BoxError> {
        if self.is_from_user {
            return self.inner.claim(owner).await;
        }
        match self.database() {
            Some(mut database) => Ok(database.claim(owner)),
            None => Ok(owner),
        }
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        if self.real_database.is_some() || self.is_from_user {
            return self.inner.has_existing_data().await;
        }
        Ok(self.database().is_some_and(|database| database.is_from_before_kontiki()))
    }

    fn has_comparable_snapshots(&self) -> bool {
        self.is_compared && self.inner.has_comparable_snapshots()
    }

    fn fingerprinter(&self) -> Option<Arc<dyn Fingerprinter>> {
        self.inner.fingerprinter().filter(|_| self.is_compared)
    }

    fn decoder(&self) -> Option<Arc<dyn Decoder>> {
        match self.inner.decoder() {
            Some(inner) => Some(Arc::new(UserDecoder { inner, head_bytes: self.head_bytes() })),
            None if self.watch.application.is_some() => Some(Arc::new(StateDecoder)),
            None => None,
        }
    }

    fn companion(&self) -> Option<Arc<dyn Companion>> {
        match &self.user_companion {
            Some(companion) => Some(Arc::new(UserCompanion(Arc::clone(companion)))),
            None => self.companion.as_ref().map(WatchedCompanion::for_node),
        }
    }

    fn keeps_commands(&self) -> bool {
        self.inner.keeps_commands()
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let responses = self.apply_watched(commands, Method::WithResponses).await?;
        Ok(self.watch.responses.count(responses, self.watch.id.get(), &self.watch.checker))
    }

    async fn apply_envelopes(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        if self.user_companion.is_none() {
            let companion = self.companion.clone().ok_or("the state machine has no companion")?;
            companion.before_envelopes().await;
        }

        let responses = self.apply_watched(commands, Method::Envelopes).await?;
        Ok(self.watch.responses.count(responses, self.watch.id.get(), &self.watch.checker))
    }

    /// In three of four cases, the inner state machine nevertheless returns responses, so that the
    /// checker can compare those of all servers.
    async fn apply_without_responses(&mut self, commands: Vec<Command>) -> Result<(), BoxError> {
        let first = commands.first().map_or(0, |command| command.log_id.index);
        // This uses no random number, so that the rest of the run stays the same.
        let responds = !hash(self.watch.id.get().raft_id(), &first.to_le_bytes()).is_multiple_of(4);
        let method = if responds { Method::WithResponses } else { Method::WithoutResponses };
        self.apply_watched(commands, method).await.map(drop)
    }

    fn next_deadline(&self) -> Option<LogTime> {
        let lease_deadline = self.leases.as_ref().and_then(Leases::next_deadline);
        let user_deadline = self.inner.next_deadline();
        if user_deadline.is_some() {
            self.watch.checker.note_user_deadline();
        }
        [lease_deadline, user_deadline].into_iter().flatten().min()
    }

    async fn expire(&mut self, at: LogId, now: LogTime) -> Result<(), BoxError> {
        self.change_leases(at, |leases, checker| leases.expire(at, now, checker));
        self.inner.expire(at, now).await
    }

    async fn membership_changed(&mut self, at: LogId, new: &Membership) -> Result<(), BoxError> {
        self.watch.checker.check_reported_membership(self.watch.id.get(), at, new);
        self.change_leases(at, |leases, _| leases.membership_changed(at, new));
        self.watch.checker.change_applied(self.watch.id.get(), at);
        self.inner.membership_changed(at, new).await
    }

    /// Checks a backup after a random delay, because servers need different times for that.
    async fn check(&mut self, mut snapshot: ByteReader) -> Result<(), BoxError> {
        let process = &self.watch.process;
        let time = Duration::from_millis(process.random() % (self.watch.check_ms + 1));
        process.timer(process.now() + time).await;
        if !self.is_from_user {
            return self.inner.check(snapshot).await;
        }

        // Keep the head for `restore_checked`, which does not receive the backup again.
        self.checked_head = None;
        let head = self.read_head(&mut snapshot).await?;
        self.inner.check(snapshot).await?;
        self.checked_head = Some(head);
        Ok(())
    }

    async fn restore_checked(&mut self, meta: &SnapshotMeta) -> Result<bool, BoxError> {
        let Some(head) = self.checked_head.take() else { return Ok(false) };
        self.restore_head(head, meta);

        // After `false`, the node calls `restore` with the same backup.
        let is_restored = self.inner.restore_checked(meta).await?;
        if is_restored {
            self.watch.checker.state_reached(self.watch.id.get(), meta.log_id);
        }
        Ok(is_restored)
    }

    /// Takes a snapshot of the wrapped state machine, and puts a head with the wrapper's own state
    /// before it. The checker uses the head to verify which commands a snapshot contains.
    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        self.watch.checker.note(|| format!("server {} takes a snapshot", self.watch.id.get()));
        // Count the snapshot for coverage, unless it is the empty one that every new cluster takes.
        if self.last_command > 0 {
            self.watch.checker.sometimes("a snapshot was taken");
        }

        // An application that cannot save its state either fails now, or writes a snapshot that
        // cannot be read back.
        let application = self.watch.application.as_ref();
        let is_readable = application.is_none_or(Application::can_save_state);
        if !is_readable && self.watch.process.random().is_multiple_of(2) {
            return Err("the state cannot be saved".into());
        }

        let inner = self.inner.snapshot().await?;

        Ok(Box::new(self.wrap_snapshot(inner, is_readable)))
    }

    async fn restore(
        &mut self,
        meta: &SnapshotMeta,
        mut snapshot: ByteReader,
    ) -> Result<(), BoxError> {
        let head = self.read_head(&mut snapshot).await?;
        self.restore_head(head, meta);

        let situation = match self.database() {
            Some(_) => "a server crashed while it restored a database",
            None => "a server crashed while it restored a snapshot",
        };
        self.watch.busy(situation).await;
        let restored = self.inner.restore(meta, snapshot).await;
        if restored.is_ok() || self.database().is_none() {
            self.store(meta.log_id, None);
        }

        let Watch { checker, id, .. } = &self.watch;
        checker.busy(id.get(), None);
        checker.state_reached(id.get(), meta.log_id);
        restored
    }
}

/// The size of the position, the hash and the release at the start of a snapshot.
pub(crate) const HEAD_BYTES: usize = 20;

struct WatchedSnapshot {
    inner: Box<dyn Snapshot>,
    last_command: u64,
    commands_hash: u64,
    leases: Vec<u8>,
    is_readable: bool,
    size: Option<u64>,
    is_database: bool,
    /// The bytes before the state of a real database, which knows its own size.
    database_head_bytes: Option<u64>,
    watch: Watch,
}

#[async_trait]
#[deny(clippy::missing_trait_methods, reason = "a default would hide the method of `inner`")]
impl Snapshot for WatchedSnapshot {
    async fn size(&mut self) -> Result<Option<u64>, BoxError> {
        if let Some(head) = self.database_head_bytes {
            self.size = self.inner.size().await?.map(|size| head + size);
        }
        self.watch.checker.sometimes(match self.size {
            _ if !self.is_database => "a state without a database was streamed",
            Some(_) => "a state was read from a database",
            None => "a database was copied to a file",
        });
        Ok(self.size)
    }

    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        let last_command =
            if self.is_readable { self.last_command.to_le_bytes() } else { UNREADABLE };
        sink.write_all(&last_command).await?;
        sink.write_all(&self.commands_hash.to_le_bytes()).await?;
        // Releases encode equal states differently.
        sink.write_all(&self.watch.release.to_le_bytes()).await?;
        sink.write_all(&self.leases).await?;
        sink.write_all(&vec![0; self.watch.state_bytes]).await?;

        self.watch.busy("a server crashed while it took a snapshot").await;
        let written = self.inner.write_to(sink).await;
        self.watch.checker.busy(self.watch.id.get(), None);
        written
    }
}
