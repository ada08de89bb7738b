//! Lets the clock of the application's state jump to its deadlines, however long they are.
//!
//! The state sees the time of the log plus an offset, and the node sees the deadlines minus this
//! offset. After a jump, the node therefore calls `expire` in its usual way.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use kontiki::LogTime;

/// The offsets of one run. The first server that applies a command decides for all.
#[derive(Default)]
pub(super) struct Jumps {
    /// The offset after the command at each index at which the clock has jumped.
    offsets: BTreeMap<u64, Duration>,
    commands: u64,
}

impl Jumps {
    /// Counts a new command, which was applied at the time `now` of the state. Sometimes lets the
    /// clock jump to the next deadline.
    pub(super) fn after_command(&mut self, index: u64, now: LogTime, deadline: Option<LogTime>) {
        self.commands += 1;
        let is_due = self.commands.is_multiple_of(COMMANDS_PER_JUMP);
        if let Some(deadline) = deadline
            && is_due
            && deadline < NEVER
        {
            // Several deadlines pass together if the call is late.
            let delay = Duration::from_secs(self.offsets.len() as u64 % 2);
            let offset = self.offset_at(index) + deadline.saturating_duration_since(now) + delay;
            self.offsets.insert(index, offset);
        }
    }

    /// Returns the offset of a state that contains all entries up to `index`.
    pub(super) fn offset_at(&self, index: u64) -> Duration {
        self.offsets.range(..=index).next_back().map_or(Duration::ZERO, |(_, offset)| *offset)
    }
}

/// Converts a deadline of the state to the time of the log.
pub(super) fn without_offset(deadline: LogTime, offset: Duration) -> LogTime {
    LogTime::ZERO + deadline.saturating_duration_since(LogTime::ZERO + offset)
}

/// Awaits a call in which `LogTime::now` returns `now`.
pub(super) async fn at_time<T>(now: LogTime, call: impl Future<Output = T>) -> T {
    let mut call = pin!(call);
    poll_fn(|cx| now.scope(|| call.as_mut().poll(cx))).await
}

const COMMANDS_PER_JUMP: u64 = 24;
/// Half of the clock's range, 292 years. Later deadlines come from extreme values in commands, and
/// the clock could not advance after a jump to them.
pub(super) const NEVER: LogTime = LogTime::from_nanos(u64::MAX / 2);
