//! Tests for [`StateMachine`]: the state of the application.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::io::{AsyncRead, AsyncWrite, Cursor};
use kontiki::runtime::ByteReader;
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Command, StateMachine};
use kontiki::{LogId, LogTime, NodeId};
use kontiki_values::{excerpt, first_difference, of_bytes};

use super::{CaseResult, Fixture, PASSED, Violation, not_applicable};

mod deadlines;

/// Creates the state machines under test, and commands for them.
///
/// ```
/// use bytes::Bytes;
/// use kontiki::typed::{self, State};
/// use kontiki::{LogId, StateMachine};
/// use kontiki_conformance::{Fixture, StateMachineFixture};
///
/// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// struct Sum(u64);
///
/// impl State for Sum {
///     type Command = u64;
///     type Response = u64;
///     fn apply(&mut self, _at: LogId, add: u64) -> u64 {
///         self.0 = self.0.wrapping_add(add);
///         self.0
///     }
/// }
///
/// struct SumFixture;
///
/// impl Fixture for SumFixture {}
///
/// impl StateMachineFixture for SumFixture {
///     fn new_state_machine(&self) -> Box<dyn StateMachine> {
///         typed::machine(Sum::default()).0
///     }
///
///     fn command(&self, number: u64) -> Bytes {
///         // A typed state also reads JSON. Cover all variants.
///         number.wrapping_mul(number).to_string().into()
///     }
/// }
///
/// kontiki_conformance::state_machine_tests!(SumFixture);
/// ```
pub trait StateMachineFixture: Fixture {
    /// Returns a new state machine without any state, independent of earlier ones.
    fn new_state_machine(&self) -> Box<dyn StateMachine>;

    /// Returns a command. The same number must always return the same command. Return commands that
    /// are as different as possible for different numbers.
    fn command(&self, number: u64) -> Bytes;

    /// Returns a function that opens a state machine with data on disk. Each call opens the same
    /// data, which is empty at first. Defaults to `None`, for states in memory.
    /// [`database_tests!`](crate::database_tests) needs no fixture.
    fn durable(&self) -> Option<OpenStateMachine> {
        None
    }

    /// Returns whether equal states write identical snapshots. If so, the tests also compare the
    /// snapshots of replicas. Defaults to `true`.
    fn has_deterministic_snapshots(&self) -> bool {
        true
    }

    /// Compares values before and after they are encoded. Defaults to `None`, because only a typed
    /// state can be compared; see [`typed_state`](crate::typed_state()).
    fn compare_values(&self) -> Option<Result<(), Violation>> {
        None
    }

    /// Describes how the states in two snapshots differ, or returns `None` if they are equal. By
    /// default, they must have the same bytes.
    fn state_difference(&self, found: &[u8], wanted: &[u8]) -> Option<String> {
        byte_difference(found, wanted)
    }

    /// Like [`state_difference`](Self::state_difference), for two responses.
    fn response_difference(&self, found: &[u8], wanted: &[u8]) -> Option<String> {
        byte_difference(found, wanted)
    }

    /// Checks that a command needs the newest version of the state. Defaults to `None`, because
    /// only a typed state declares this.
    fn check_needs(&self) -> Option<Result<(), Violation>> {
        None
    }
}

/// Describes two encoded values unless they have the same bytes.
pub(crate) fn byte_difference(found: &[u8], wanted: &[u8]) -> Option<String> {
    if found == wanted {
        return None;
    }
    Some(of_bytes(found, wanted).unwrap_or_else(|| first_difference(found, wanted)))
}

/// Opens a durable state machine.
pub type OpenStateMachine = Box<dyn Fn() -> Box<dyn StateMachine> + Send + Sync>;

suite! {
    ($)
    /// Creates a test for each requirement of [`StateMachine`](kontiki::StateMachine). Takes an
    /// expression that returns a [`StateMachineFixture`](crate::StateMachineFixture).
    state_machine_tests, state_machine, StateMachineFixture;

    self {
        /// Commands, responses and the state are equal after they were encoded and decoded.
        values_survive_encoding,
        /// If `State::VERSION` is higher than 1, `State::needs` returns it for the new commands.
        new_commands_need_the_new_version,
        /// `apply` returns one response for each command, in order.
        every_command_has_one_response,
        /// Replicas that apply the same commands return the same responses.
        replicas_return_same_responses,
        /// Replicas that apply the same commands write the same snapshot.
        replicas_write_same_snapshot,
        /// The size of the batches does not affect the state or the responses.
        batch_size_does_not_matter,
        /// `apply_without_responses` changes the state like `apply`.
        state_is_the_same_without_responses,
        /// A state restored from a snapshot is equal to the captured state.
        restored_state_equals_captured_state,
        /// A snapshot contains the state at its capture, even if commands are applied before it is
        /// written.
        snapshot_contains_state_at_capture,
        /// Taking a snapshot does not change the state.
        snapshot_does_not_change_state,
        /// `restore` replaces the complete previous state.
        restore_replaces_all_state,
        /// The initial state can be captured and restored.
        empty_state_can_be_restored,
        /// `restore` fails if the snapshot cannot be read to its end.
        unreadable_snapshot_is_an_error,
        /// `write_to` fails if the snapshot cannot be written completely.
        failing_sink_is_an_error,
        /// A durable state machine that is opened again continues at the position that `applied`
        /// returns.
        reopened_state_continues_where_it_ended,
        /// After `restore`, `applied` returns the position of the snapshot, also when the state
        /// machine is opened again.
        restored_position_survives_reopening,
        /// A snapshot that tells its size has this size, and a second capture has the same bytes.
        snapshot_has_its_size,
        /// `claim` keeps the first owner. `restore` removes it, and does not take that of the
        /// snapshot.
        restore_removes_the_owner,
    }
    deadlines {
        /// `expire` moves each deadline, however long it is, and has the same effect on all
        /// replicas. A state with a position stores that of `expire`, too.
        deadlines_expire,
    }
}

async fn execute(
    _: Arc<dyn StateMachineFixture>,
    case: impl Future<Output = CaseResult> + Send,
) -> CaseResult {
    case.await
}

type Machine = Box<dyn StateMachine>;

async fn values_survive_encoding(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    match fixture.compare_values() {
        Some(result) => result.and(PASSED),
        None => not_applicable("the state is not typed"),
    }
}

async fn new_commands_need_the_new_version(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    match fixture.check_needs() {
        Some(result) => result.and(PASSED),
        None => not_applicable("the state declares no new commands"),
    }
}

async fn every_command_has_one_response(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let mut machine = fixture.new_state_machine();
    let applied = required(machine.applied().await, "`applied`")?;
    ensure!(applied == LogId::default(), "`applied` of a new state machine returned {applied}");

    for count in [0, 1, 2, 100, 0, 3] {
        let batch = commands(&*fixture, 1, count);
        let responses = required(with_time(machine.apply(batch)).await, "`apply`")?;
        let found = responses.len() as u64;
        ensure!(found == count, "`apply` returned {found} responses for {count} commands");
    }
    PASSED
}

async fn replicas_return_same_responses(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let mut reference = fixture.new_state_machine();
    let wanted = apply_commands(&*fixture, &mut reference, 1..=COMMANDS, 50).await?;

    for replica in 2..=5 {
        let mut machine = fixture.new_state_machine();
        let responses = apply_commands(&*fixture, &mut machine, 1..=COMMANDS, 50).await?;
        compare_responses(&*fixture, &responses, &wanted, 1, &format!("replica {replica}"))?;
    }
    PASSED
}

async fn replicas_write_same_snapshot(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    if !fixture.has_deterministic_snapshots() {
        return not_applicable("snapshots of equal states may differ");
    }

    let mut snapshots = Vec::new();
    for _ in 0..5 {
        let mut machine = fixture.new_state_machine();
        apply_commands(&*fixture, &mut machine, 1..=COMMANDS, 50).await?;
        snapshots.push(capture(&mut machine).await?);
    }

    let first = &snapshots[0];
    if let Some(difference) =
        snapshots.iter().find_map(|snapshot| fixture.state_difference(snapshot, first))
    {
        let problem = "replicas that applied the same commands wrote different snapshots";
        return Err(Violation::new(format!("{problem}: {difference}; {USUAL_REASONS}")));
    }

    if snapshots.iter().any(|snapshot| snapshot != first) {
        return not_applicable(
            "the states are equal, but their snapshots have different bytes, as with a `HashMap`; \
             `has_comparable_snapshots` must return `false`",
        );
    }
    PASSED
}

async fn batch_size_does_not_matter(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let mut with_one_batch = fixture.new_state_machine();
    let wanted = apply_commands(&*fixture, &mut with_one_batch, 1..=COMMANDS, COMMANDS).await?;

    for batch in [1, 2, 7, 64] {
        let mut machine = fixture.new_state_machine();
        let responses = apply_commands(&*fixture, &mut machine, 1..=COMMANDS, batch).await?;
        let what = format!("a replica with batches of {batch}");
        compare_responses(&*fixture, &responses, &wanted, 1, &what)?;
        let mut reference = apply_all(&*fixture).await?;
        compare_state(&*fixture, &mut machine, &mut reference, &what).await?;
    }
    PASSED
}

async fn state_is_the_same_without_responses(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let mut machine = fixture.new_state_machine();
    for first in (1..=COMMANDS).step_by(50) {
        let applied =
            with_time(machine.apply_without_responses(commands(&*fixture, first, 50))).await;
        required(applied, "`apply_without_responses`")?;
    }

    let what = "a replica that returned no responses";
    let mut reference = apply_all(&*fixture).await?;
    compare_state(&*fixture, &mut machine, &mut reference, what).await?;
    PASSED
}

/// Returns a new state machine that has applied the first [`COMMANDS`] commands.
pub(super) async fn apply_all(fixture: &dyn StateMachineFixture) -> Result<Machine, Violation> {
    let mut machine = fixture.new_state_machine();
    apply_commands(fixture, &mut machine, 1..=COMMANDS, COMMANDS).await?;
    Ok(machine)
}

async fn restored_state_equals_captured_state(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let mut machine = apply_all(&*fixture).await?;
    let snapshot = capture(&mut machine).await?;
    for chunk_bytes in [ONE_CHUNK, 1_000, 1] {
        let mut restored = fixture.new_state_machine();
        restore(&mut restored, &snapshot, chunk_bytes).await?;
        let mut wanted = apply_all(&*fixture).await?;
        compare_state(&*fixture, &mut restored, &mut wanted, "a restored replica").await?;
    }
    PASSED
}

async fn snapshot_contains_state_at_capture(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let mut machine = apply_all(&*fixture).await?;
    let captured = required(machine.snapshot().await, "`snapshot`")?;

    // Change the state before the snapshot is written.
    apply_commands(&*fixture, &mut machine, COMMANDS + 1..=2 * COMMANDS, 10).await?;
    let mut sink = Sink::default();
    required(captured.write_to(&mut sink).await, "writing a snapshot")?;

    let mut restored = fixture.new_state_machine();
    restore(&mut restored, &sink.bytes, ONE_CHUNK).await?;
    let what = "a replica restored from a snapshot that was written after more commands";
    let mut reference = apply_all(&*fixture).await?;
    compare_state(&*fixture, &mut restored, &mut reference, what).await?;
    PASSED
}

async fn snapshot_does_not_change_state(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let mut machine = fixture.new_state_machine();
    for first in (1..=COMMANDS).step_by(50) {
        apply_commands(&*fixture, &mut machine, first..=first + 49, 50).await?;
        capture(&mut machine).await?;
        // Also take a snapshot that is never written.
        drop(required(machine.snapshot().await, "`snapshot`")?);
    }

    let mut wanted = apply_all(&*fixture).await?;
    compare_state(&*fixture, &mut machine, &mut wanted, "a replica that took snapshots").await?;
    PASSED
}

async fn restore_replaces_all_state(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let snapshot = capture(&mut apply_all(&*fixture).await?).await?;

    // Replace an unrelated state with `restore`.
    let mut machine = fixture.new_state_machine();
    apply_commands(&*fixture, &mut machine, 5_000..=5_200, 9).await?;
    restore(&mut machine, &snapshot, ONE_CHUNK).await?;
    let what = "a restored replica with previous state";
    let mut reference = apply_all(&*fixture).await?;
    compare_state(&*fixture, &mut machine, &mut reference, what).await?;

    // Do the same with `restore_checked`, if the state machine implements it.
    let mut machine = fixture.new_state_machine();
    apply_commands(&*fixture, &mut machine, 5_000..=5_200, 9).await?;
    required(machine.check(Box::pin(Cursor::new(snapshot))).await, "`check`")?;
    let is_restored = required(machine.restore_checked(&meta()).await, "`restore_checked`")?;
    if is_restored {
        let what = "a replica that replaced its state by a checked one";
        let mut reference = apply_all(&*fixture).await?;
        compare_state(&*fixture, &mut machine, &mut reference, what).await?;
    }
    PASSED
}

async fn empty_state_can_be_restored(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let snapshot = capture(&mut fixture.new_state_machine()).await?;
    let mut machine = apply_all(&*fixture).await?;
    restore(&mut machine, &snapshot, ONE_CHUNK).await?;
    let mut wanted = fixture.new_state_machine();
    compare_state(&*fixture, &mut machine, &mut wanted, "a replica restored to the initial state")
        .await?;
    PASSED
}

async fn unreadable_snapshot_is_an_error(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let snapshot = capture(&mut apply_all(&*fixture).await?).await?;
    for len in [0, snapshot.len() / 2, snapshot.len()] {
        let mut machine = fixture.new_state_machine();
        let reader = ChunkReader { bytes: snapshot[..len].to_vec(), chunk_bytes: 100, fails: true };
        let restored = machine.restore(&meta(), Box::pin(reader)).await;
        ensure!(
            restored.is_err(),
            "`restore` succeeded although reading failed after {len} of {} bytes",
            snapshot.len()
        );
    }
    PASSED
}

async fn failing_sink_is_an_error(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let mut machine = apply_all(&*fixture).await?;
    let whole = capture(&mut machine).await?;
    if whole.is_empty() {
        return not_applicable("the snapshots are empty");
    }

    for capacity in [0, whole.len() / 2, whole.len().saturating_sub(1)] {
        let captured = required(machine.snapshot().await, "`snapshot`")?;
        let mut sink = Sink { bytes: Vec::new(), capacity: Some(capacity) };
        let written = captured.write_to(&mut sink).await;
        ensure!(
            written.is_err(),
            "`write_to` succeeded although the sink failed after {capacity} of {} bytes",
            whole.len()
        );
    }
    PASSED
}

/// Checks that a state machine on disk, which is closed and reopened between commands, reaches the
/// same state as one that applies all commands without interruption.
async fn reopened_state_continues_where_it_ended(
    fixture: Arc<dyn StateMachineFixture>,
) -> CaseResult {
    let Some(open) = fixture.durable() else { return not_applicable("the state is in memory") };

    let mut next = 1;
    while next <= COMMANDS {
        // Commands of the last round are lost if the state machine was closed before storing them.
        // The node applies them again.
        let mut machine = open();
        let applied = required(machine.applied().await, "`applied`")?.index;
        ensure!(applied < next, "`applied` returned {applied} before that command was applied");

        // Each round ends 37 commands after the previous one, however many of them were lost.
        let last = (next - 1 + 37).min(COMMANDS);
        apply_commands(&*fixture, &mut machine, applied + 1..=last, 10).await?;
        let applied = required(machine.applied().await, "`applied`")?.index;
        ensure!(applied == last, "`applied` returned {applied} after command {last} was applied");
        next = last + 1;
    }

    let mut machine = open();
    let applied = required(machine.applied().await, "`applied`")?.index;
    apply_commands(&*fixture, &mut machine, applied + 1..=COMMANDS, 10).await?;
    let what = "a state machine that was opened several times";
    let mut reference = apply_all(&*fixture).await?;
    compare_state(&*fixture, &mut machine, &mut reference, what).await?;
    PASSED
}

async fn restored_position_survives_reopening(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let Some(open) = fixture.durable() else { return not_applicable("the state is in memory") };
    let snapshot = capture(&mut apply_all(&*fixture).await?).await?;
    let mut machine = open();
    apply_commands(&*fixture, &mut machine, 1..=20, 20).await?;
    restore(&mut machine, &snapshot, ONE_CHUNK).await?;

    for when in ["after `restore`", "after the state machine was opened again"] {
        let found = required(machine.applied().await, "`applied`")?;
        let wanted = meta().log_id;
        ensure!(found == wanted, "`applied` returned {found} {when}, not {wanted}");
        drop(machine);
        machine = open();
    }

    let what = "a restored state machine that was opened again";
    let mut reference = apply_all(&*fixture).await?;
    compare_state(&*fixture, &mut machine, &mut reference, what).await?;
    PASSED
}

/// Checks that `size` predicts the number of bytes that a snapshot writes, and does not change
/// those bytes, even after later commands.
async fn snapshot_has_its_size(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let mut machine = apply_all(&*fixture).await?;
    let mut first = required(machine.snapshot().await, "`snapshot`")?;
    let second = required(machine.snapshot().await, "`snapshot`")?;
    apply_commands(&*fixture, &mut machine, COMMANDS + 1..=2 * COMMANDS, 10).await?;

    let Some(size) = required(first.size().await, "`size`")? else {
        return not_applicable("the snapshots do not tell their size");
    };

    let mut first_sink = Sink::default();
    let mut second_sink = Sink::default();
    required(first.write_to(&mut first_sink).await, "writing a snapshot")?;
    required(second.write_to(&mut second_sink).await, "writing a snapshot")?;

    let written = first_sink.bytes.len() as u64;
    ensure!(written == size, "`size` returned {size}, but {written} bytes were written");
    ensure!(
        first_sink.bytes == second_sink.bytes,
        "two captures of one state differ: {}",
        first_difference(&first_sink.bytes, &second_sink.bytes)
    );
    PASSED
}

/// Checks that `restore` removes the owner: the server id that `claim` stores with the state.
/// `claim` keeps an existing owner, and returns whichever id is the owner afterwards.
async fn restore_removes_the_owner(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let [sender, old, new] = [1, 2, 3].map(NodeId::from);

    // Take a snapshot of a state that `sender` owns. If a second claim succeeds, the state machine
    // does not store owners.
    let mut machine = apply_all(&*fixture).await?;
    required(machine.claim(sender).await, "`claim`")?;
    let stored_owner = required(machine.claim(old).await, "`claim`")?;
    if stored_owner == old {
        return not_applicable("the state machine stores no owner");
    }
    let snapshot = capture(&mut machine).await?;

    // Restore it over the state of another owner. Both owners must be gone afterwards.
    let mut machine = fixture.new_state_machine();
    required(machine.claim(old).await, "`claim`")?;
    restore(&mut machine, &snapshot, ONE_CHUNK).await?;
    let owner = required(machine.claim(new).await, "`claim`")?;
    ensure!(
        owner == new,
        "`claim` returned the earlier owner {owner} after `restore`, so a server would not start \
         after it was reset, or restored from a backup"
    );
    PASSED
}

/// Compares two state machines by their snapshots and their responses to further commands.
pub(super) async fn compare_state(
    fixture: &dyn StateMachineFixture,
    found: &mut Machine,
    wanted: &mut Machine,
    what: &str,
) -> Result<(), Violation> {
    if fixture.has_deterministic_snapshots() {
        let snapshot = capture(found).await?;
        let wanted_snapshot = capture(wanted).await?;
        if let Some(difference) = fixture.state_difference(&snapshot, &wanted_snapshot) {
            return Err(Violation::new(format!(
                "{what} wrote a different snapshot than a replica that applied all commands: \
                 {difference}; {USUAL_REASONS}"
            )));
        }
    }

    let later_commands = 10_000..=10_000 + COMMANDS;
    let responses = apply_commands(fixture, found, later_commands.clone(), 30).await?;
    let expected = apply_commands(fixture, wanted, later_commands, 30).await?;
    compare_responses(fixture, &responses, &expected, 10_000, what)
}

/// Checks that a replica has returned the expected responses to the commands from number `first`
/// on.
fn compare_responses(
    fixture: &dyn StateMachineFixture,
    actual: &[Bytes],
    expected: &[Bytes],
    first: u64,
    replica: &str,
) -> Result<(), Violation> {
    ensure!(
        actual.len() == expected.len(),
        "{replica} returned {} responses instead of {}",
        actual.len(),
        expected.len()
    );

    for (number, (actual, expected)) in (first..).zip(actual.iter().zip(expected)) {
        if let Some(difference) = fixture.response_difference(actual, expected) {
            let command = excerpt(&fixture.command(number));
            return Err(Violation::new(format!(
                "{replica} returned another response for command {number}, `{command}`: \
                 {difference}; {USUAL_REASONS}"
            )));
        }
    }
    Ok(())
}

/// Applies the commands with the given numbers in batches. Returns the responses.
pub(super) async fn apply_commands(
    fixture: &dyn StateMachineFixture,
    machine: &mut Machine,
    numbers: std::ops::RangeInclusive<u64>,
    batch_len: u64,
) -> Result<Vec<Bytes>, Violation> {
    let (mut next, end) = numbers.into_inner();
    let mut all_responses = Vec::new();
    while next <= end {
        let count = batch_len.min(end - next + 1);
        let responses = with_time(machine.apply(commands(fixture, next, count))).await;
        all_responses.extend(required(responses, "`apply`")?);
        next += count;
    }
    Ok(all_responses)
}

/// Awaits a call in which the state machine may read the time of the log.
pub(super) async fn with_time<T>(mut call: impl Future<Output = T> + Unpin) -> T {
    std::future::poll_fn(|cx| LogTime::ZERO.scope(|| Pin::new(&mut call).poll(cx))).await
}

fn commands(fixture: &dyn StateMachineFixture, first: u64, count: u64) -> Vec<Command> {
    let command =
        |index| Command { log_id: LogId { term: 1, index }, data: fixture.command(index) };
    (first..first + count).map(command).collect()
}

pub(super) async fn capture(machine: &mut Machine) -> Result<Vec<u8>, Violation> {
    let captured = required(machine.snapshot().await, "`snapshot`")?;
    let mut sink = Sink::default();
    required(captured.write_to(&mut sink).await, "writing a snapshot")?;
    Ok(sink.bytes)
}

async fn restore(
    machine: &mut Machine,
    snapshot: &[u8],
    chunk_bytes: usize,
) -> Result<(), Violation> {
    let reader: ByteReader = match chunk_bytes {
        ONE_CHUNK => Box::pin(Cursor::new(snapshot.to_vec())),
        chunk_bytes => {
            Box::pin(ChunkReader { bytes: snapshot.to_vec(), chunk_bytes, fails: false })
        }
    };
    let restored = machine.restore(&meta(), reader).await;
    required(restored, "`restore`")
}

/// Returns the metadata of a snapshot after all commands. Its size is zero, as for a backup.
fn meta() -> SnapshotMeta {
    let log_id = LogId { term: 1, index: COMMANDS };
    SnapshotMeta { log_id, system: Bytes::new(), size_bytes: 0 }
}

pub(super) fn required<T>(result: Result<T, BoxError>, what: &str) -> Result<T, Violation> {
    result.map_err(|error| Violation::new(format!("{what} failed: {error}")))
}

/// Returns data in small chunks, followed by the end or an error.
struct ChunkReader {
    bytes: Vec<u8>,
    chunk_bytes: usize,
    fails: bool,
}

impl AsyncRead for ChunkReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if self.bytes.is_empty() && self.fails {
            return Poll::Ready(Err(io::Error::other("injected read error")));
        }
        let len = self.chunk_bytes.min(into.len()).min(self.bytes.len());
        let taken: Vec<u8> = self.bytes.drain(..len).collect();
        into[..len].copy_from_slice(&taken);
        Poll::Ready(Ok(len))
    }
}

/// Accepts data in small chunks, optionally up to a capacity.
#[derive(Default)]
struct Sink {
    bytes: Vec<u8>,
    capacity: Option<usize>,
}

impl AsyncWrite for Sink {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let capacity = self.capacity.map_or(usize::MAX, |capacity| capacity - self.bytes.len());
        if capacity == 0 && !bytes.is_empty() {
            return Poll::Ready(Err(io::Error::other("injected write error")));
        }
        let len = bytes.len().min(capacity).min(1_000);
        self.bytes.extend_from_slice(&bytes[..len]);
        Poll::Ready(Ok(len))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// The chunk size with which [`restore`] does not split a snapshot.
const ONE_CHUNK: usize = usize::MAX;
const COMMANDS: u64 = 300;
const USUAL_REASONS: &str = "usual reasons are a dependence on the order of a `HashMap` or \
    `HashSet` (use `BTreeMap` or `BTreeSet`), the clock or random numbers in `apply` (put them \
    into the command), and fields that a snapshot omits";
