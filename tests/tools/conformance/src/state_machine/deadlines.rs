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
    has_position: bool,
}

pub(super) async fn deadlines_expire(fixture: Arc<dyn StateMachineFixture>) -> CaseResult {
    let machines = [(); 2].map(|()| fixture.new_state_machine());
    let mut both = Replicas {
        fixture: &*fixture,
        machines,
        index: 0,
        now: LogTime::ZERO,
        expirations: 0,
        has_position: true,
    };
    for (round, first) in (1..=COMMANDS).step_by(BATCH as usize).enumerate() {
        both.apply(first).await?;
        // Several deadlines pass together if the call is late.
        if round % 4 == 3 && both.jump(Duration::from_secs(round as u64 / 4 % 2)).await? {
            both.compare().await?;
            both.restore_second().await?;
        }
    }
    // So far, short deadlines may have hidden long ones.
    let mut jumps = 0;
    while jumps < MAX_JUMPS && both.jump(Duration::ZERO).await? {
        jumps += 1;
        if jumps <= MAX_COMPARED_JUMPS || jumps.is_multiple_of(MAX_COMPARED_JUMPS) {
            both.compare().await?;
        }
    }
    if jumps == MAX_JUMPS {
        let time = both.now.saturating_duration_since(LogTime::ZERO);
        println!("deadlines_expire: a deadline is periodic, so the test ends after {time:.0?}");
    }
    if both.expirations == 0 {
        return not_applicable("0 expirations: no command has created a deadline");
    }
    println!("deadlines_expire: {} expirations", both.expirations);
    PASSED
}

impl Replicas<'_> {
    async fn apply(&mut self, first: u64) -> Result<(), Violation> {
        self.now += Duration::from_millis(100);
        let data = (first..first + BATCH).map(|number| self.fixture.command(number));
        let command = |(index, data)| Command { log_id: LogId { term: 1, index }, data };
        let commands: Vec<Command> = (self.index + 1..).zip(data).map(command).collect();
        self.index += BATCH;
        let [one, two] = &mut self.machines;
        let wanted = call(self.now, "`apply`", one.apply(commands.clone())).await?;
        let found = call(self.now, "`apply`", two.apply(commands)).await?;
        self.has_position &= required(one.applied().await, "`applied`")?.index == self.index;
        compare_responses(self.fixture, &found, &wanted, first, "a replica whose deadlines expire")
    }

    /// Lets the next deadline expire, as a node does. Returns `false` if there is none.
    async fn jump(&mut self, delay: Duration) -> Result<bool, Violation> {
        let [deadline, other] = self.machines.each_ref().map(|machine| machine.next_deadline());
        ensure!(
            deadline == other,
            "`next_deadline` returned {other:?} on one replica, and {deadline:?} on the other; \
             {USUAL_REASONS}"
        );
        let Some(deadline) = deadline.filter(|deadline| *deadline < NEVER) else {
            return Ok(false);
        };
        self.now = self.now.max(deadline) + delay;
        for _ in 0..MAX_CALLS {
            (self.index, self.expirations) = (self.index + 1, self.expirations + 1);
            let at = LogId { term: 1, index: self.index };
            for machine in &mut self.machines {
                call(self.now, "`expire`", machine.expire(at, self.now)).await?;
            }
            if self.machines[0].next_deadline() != Some(deadline) {
                let stored = required(self.machines[0].applied().await, "`applied`")?;
                ensure!(
                    !self.has_position || stored == at,
                    "`applied` returned {stored} after `expire` has changed the state at {at}; \
                     store this position like that of a command"
                );
                return Ok(true);
            }
            // A state may wait until the deadline is in the past.
            self.now += TICK;
        }
        Err(Violation::new(format!(
            "`next_deadline` still returns the same time after {MAX_CALLS} calls of `expire`, so \
             a leader would append an entry at each tick; `expire` must remove what has expired"
        )))
    }

    async fn compare(&mut self) -> Result<(), Violation> {
        if !self.fixture.has_deterministic_snapshots() {
            return Ok(());
        }
        let [one, two] = &mut self.machines;
        let (wanted, found) = (capture(one).await?, capture(two).await?);
        let Some(difference) = self.fixture.state_difference(&found, &wanted) else {
            return Ok(());
        };
        let problem = format!("replicas have different states after `expire`: {difference}");
        Err(Violation::new(format!("{problem}; {USUAL_REASONS}")))
    }

    /// Replaces the second replica by a restored one, which must keep the deadlines.
    async fn restore_second(&mut self) -> Result<(), Violation> {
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
