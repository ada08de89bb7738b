//! Tests `next_deadline` and `expire`. The clock jumps to each deadline, however long it is.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::io::Cursor;
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Command, LogId, LogTime};

use super::{
    COMMANDS, Machine, StateMachineFixture, USUAL_REASONS, capture, compare_responses, required,
};
use crate::{CaseResult, PASSED, Violation, not_applicable, panic_text};

/// Two replicas at the same position and time.
struct Replicas<'a> {
    fixture: &'a dyn StateMachineFixture,
    machines: [Machine; 2],
    index: u64,
    now: LogTime,
    expirations: u64,
    /// Whether `applied` has returned the position of each last command.
    tracks_applied_index: bool,
}

/// Checks that two replicas stay equal while items with a TTL expire. A state machine announces its
/// next expiration with `next_deadline`, and the test lets the clock jump there.
pub(super) async fn deadlines_expire(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let machines = [(); 2].map(|()| fixture.new_state_machine());
    let mut replicas = Replicas {
        fixture: &*fixture,
        machines,
        index: 0,
        now: LogTime::ZERO,
        expirations: 0,
        tracks_applied_index: true,
    };

    apply_commands_with_jumps(&mut replicas).await?;
    expire_remaining_deadlines(&mut replicas).await?;

    if replicas.expirations == 0 {
        return not_applicable("0 expirations: no command has created a deadline");
    }
    println!("deadlines_expire: {} expirations", replicas.expirations);
    PASSED
}

/// Jumps from deadline to deadline until none is left, so that distant ones are tested too. After
/// many jumps, compares the replicas only now and then, and gives up after [`MAX_JUMPS`].
async fn expire_remaining_deadlines(replicas: &mut Replicas<'_>) -> Result<(), Violation> {
    let mut jumps = 0;
    while jumps < MAX_JUMPS {
        let has_expired = replicas.expire_next_deadline(Duration::ZERO).await?;
        if !has_expired {
            break;
        }
        jumps += 1;
        if jumps <= MAX_COMPARED_JUMPS || jumps.is_multiple_of(MAX_COMPARED_JUMPS) {
            replicas.compare().await?;
        }
    }

    if jumps == MAX_JUMPS {
        let time = replicas.now.saturating_duration_since(LogTime::ZERO);
        println!("deadlines_expire: a deadline is periodic, so the test ends after {time:.0?}");
    }
    Ok(())
}

/// Applies all commands in batches, and jumps to the next deadline after every fourth batch.
async fn apply_commands_with_jumps(replicas: &mut Replicas<'_>) -> Result<(), Violation> {
    for (batch, first_command) in (1..=COMMANDS).step_by(BATCH as usize).enumerate() {
        replicas.apply(first_command).await?;
        if batch % 4 != 3 {
            continue;
        }

        // Every other jump overshoots by one second, so that several deadlines pass together.
        let jump_number = batch as u64 / 4;
        let delay = Duration::from_secs(jump_number % 2);
        let has_expired = replicas.expire_next_deadline(delay).await?;
        if has_expired {
            replicas.compare().await?;
            replicas.restore_second_from_first().await?;
        }
    }
    Ok(())
}

impl Replicas<'_> {
    /// Applies a batch from command number `first` on to both replicas, and compares the responses.
    async fn apply(&mut self, first: u64) -> Result<(), Violation> {
        self.now += Duration::from_millis(100);
        let data = (first..first + BATCH).map(|number| self.fixture.command(number));
        let command = |(index, data)| Command { log_id: LogId { term: 1, index }, data };
        let commands: Vec<Command> = (self.index + 1..).zip(data).map(command).collect();
        self.index += BATCH;

        let [reference, replica] = &mut self.machines;
        let wanted = call(self.now, "`apply`", reference.apply(commands.clone())).await?;
        let found = call(self.now, "`apply`", replica.apply(commands)).await?;

        let applied = required(reference.applied().await, "`applied`")?;
        if applied.index != self.index {
            self.tracks_applied_index = false;
        }
        compare_responses(self.fixture, &found, &wanted, first, "a replica whose deadlines expire")
    }

    /// Advances the clock to `delay` after the next deadline, and lets that deadline expire on both
    /// replicas, as a node does. Returns `false` if there is no deadline.
    async fn expire_next_deadline(&mut self, delay: Duration) -> Result<bool, Violation> {
        let Some(deadline) = self.agreed_deadline()? else { return Ok(false) };

        // A state may remove only a part of what has expired, so call `expire` until the deadline
        // changes.
        self.now = self.now.max(deadline) + delay;
        for _ in 0..MAX_CALLS {
            self.index += 1;
            self.expirations += 1;
            let at = LogId { term: 1, index: self.index };
            for machine in &mut self.machines {
                call(self.now, "`expire`", machine.expire(at, self.now)).await?;
            }

            if self.machines[0].next_deadline() != Some(deadline) {
                self.check_expiration_is_applied(at).await?;
                return Ok(true);
            }

            // A state machine may expire an item only strictly after its deadline.
            self.now += TICK;
        }

        Err(Violation::new(format!(
            "`next_deadline` still returns the same time after {MAX_CALLS} calls of `expire`, so \
             a leader would append an entry at each tick; `expire` must remove what has expired"
        )))
    }

    /// Returns the next deadline, on which both replicas must agree. A deadline at or after
    /// [`NEVER`] counts as none.
    fn agreed_deadline(&self) -> Result<Option<LogTime>, Violation> {
        let [deadline, second_deadline] =
            self.machines.each_ref().map(|machine| machine.next_deadline());
        ensure!(
            deadline == second_deadline,
            "`next_deadline` returned {second_deadline:?} on one replica, and {deadline:?} on the \
             other; {USUAL_REASONS}"
        );
        Ok(deadline.filter(|deadline| *deadline < NEVER))
    }

    /// Checks that the expiration at `at` has advanced the applied index, if commands do so. An
    /// expiration is a log entry like a command.
    async fn check_expiration_is_applied(&mut self, at: LogId) -> Result<(), Violation> {
        let stored = required(self.machines[0].applied().await, "`applied`")?;
        ensure!(
            !self.tracks_applied_index || stored == at,
            "`applied` returned {stored} after `expire` has changed the state at {at}; \
             store this position like that of a command"
        );
        Ok(())
    }

    async fn compare(&mut self) -> Result<(), Violation> {
        if !self.fixture.has_deterministic_snapshots() {
            return Ok(());
        }

        let [reference, replica] = &mut self.machines;
        let wanted = capture(reference).await?;
        let found = capture(replica).await?;
        let Some(difference) = self.fixture.state_difference(&found, &wanted) else {
            return Ok(());
        };
        let problem = format!("replicas have different states after `expire`: {difference}");
        Err(Violation::new(format!("{problem}; {USUAL_REASONS}")))
    }

    /// Replaces the second replica by a restored one, which must keep the deadlines.
    async fn restore_second_from_first(&mut self) -> Result<(), Violation> {
        let snapshot = Cursor::new(capture(&mut self.machines[0]).await?);
        let log_id = LogId { term: 1, index: self.index };
        self.machines[1] = self.fixture.new_state_machine();
        let meta = SnapshotMeta { log_id, ..SnapshotMeta::default() };
        required(self.machines[1].restore(&meta, Box::pin(snapshot)).await, "`restore`")
    }
}

/// Awaits a call in which the time of the log is `now`.
async fn call<T>(
    now: LogTime,
    name: &str,
    call: impl Future<Output = Result<T, BoxError>>,
) -> Result<T, Violation> {
    let mut call = pin!(AssertUnwindSafe(call).catch_unwind());
    match poll_fn(|cx| now.scope(|| call.as_mut().poll(cx))).await {
        Ok(result) => required(result, name),
        Err(panic) => Err(Violation::new(format!("{name} panicked: {}", panic_text(&*panic)))),
    }
}

/// The number of commands that have the same time.
const BATCH: u64 = 4;
/// The number of jumps after the last command. A periodic deadline would never end.
const MAX_JUMPS: u64 = 10_000;
/// After this many of these jumps, the states are compared only now and then.
const MAX_COMPARED_JUMPS: u64 = 500;
/// The time after which a node calls `expire` again, by default.
const TICK: Duration = Duration::from_millis(50);
/// A state may remove only a part of what has expired in each call.
const MAX_CALLS: u64 = 10_000;
/// Half of the clock's range, 292 years. Later deadlines come from extreme values in commands, and
/// the clock could not advance after a jump to them.
const NEVER: LogTime = LogTime::from_nanos(u64::MAX / 2);
