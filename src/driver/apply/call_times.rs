//! Measures the calls of the state machine, and warns of slow ones. Without the warning, the only
//! symptoms are latency and elections, which do not name their cause.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::common::id::LogId;
use crate::driver::env::Env;
use crate::driver::report::metrics::Timer;
use crate::driver::shared::SharedNode;
use crate::runtime::Runtime;

pub(crate) struct CallTimes {
    apply: Timer,
    capture: Timer,
    slow_apply: Threshold,
    slow_capture: Threshold,
    slow_reader: Threshold,
}

/// The duration from which one kind of call is reported. After each warning, a call must take twice
/// as long, so that a growing problem is reported again, and a constant one only once.
struct Threshold(Duration);

impl Threshold {
    /// Returns whether a call of this duration must be reported, and raises the threshold if so.
    fn report(&mut self, time: Duration) -> bool {
        let is_reached = time >= self.0;
        if is_reached {
            self.0 = time.saturating_mul(2);
        }
        is_reached
    }
}

/// The duration of one call.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CallTime {
    pub(super) total: Duration,
    /// The longest time for which the call has blocked a thread of the executor.
    blocked: Duration,
}

impl CallTimes {
    pub(super) fn new(env: &Env) -> Self {
        Self {
            apply: Timer::for_apply(env),
            capture: Timer::for_capture(env),
            slow_apply: Threshold(SLOW),
            slow_capture: Threshold(SLOW),
            slow_reader: Threshold(SLOW),
        }
    }

    /// Records a call that has applied these commands, and warns if it was slow.
    pub(super) fn applied(&mut self, mut time: CallTime, commands: &[LogId], shared: &SharedNode) {
        let reader_wait = shared.applying.take_reader_wait();
        self.waited_for_reader(reader_wait, shared);
        time.total = time.total.saturating_sub(reader_wait);

        self.apply.record(time.total);
        if time.total < SLOW {
            return;
        }

        let Some((duration, advice)) = diagnose_slow_apply(time, commands.len(), shared) else {
            return;
        };
        if !self.slow_apply.report(duration) {
            return;
        }

        let first = commands.first().copied().unwrap_or_default();
        let ms = duration.as_millis();
        tracing::warn!(
            parent: &shared.span,
            %first,
            commands = commands.len(),
            "`apply` took {ms} ms{advice}"
        );
    }

    fn waited_for_reader(&mut self, time: Duration, shared: &SharedNode) {
        if self.slow_reader.report(time) {
            tracing::warn!(
                parent: &shared.span,
                "commands waited {} ms for a reader of the state; copy the data in the closure of \
                 `read` or `read_stale`, and do slow work after it",
                time.as_millis()
            );
        }
    }

    /// Records a call that has captured the state.
    pub(super) fn captured(&mut self, time: Duration, shared: &SharedNode) {
        self.capture.record(time);
        if self.slow_capture.report(time) {
            tracing::warn!(
                parent: &shared.span,
                "capturing the state for a snapshot took {} ms, while commands and linearizable \
                 reads waited; a state with a cheap `Clone`, such as a persistent map, needs no \
                 pause; the metric raft_fsm_snapshot shows later captures",
                time.as_millis()
            );
        }
    }
}

/// Returns the duration to report and the advice, if a call of `apply` has blocked the executor or
/// was slow for its number of commands.
fn diagnose_slow_apply(
    time: CallTime,
    command_count: usize,
    shared: &SharedNode,
) -> Option<(Duration, &'static str)> {
    // `time.blocked` is the longest single poll. It is meaningless if `apply` is offloaded to
    // another thread: on a busy machine, that thread can preempt the executor during a poll.
    let is_offloaded = shared.applying.is_offloaded.load(Ordering::Relaxed);
    if !is_offloaded && time.blocked >= SLOW {
        return Some((time.blocked, BLOCKING_APPLY));
    }

    // Judge the time per command instead of the total, because thousands of fast commands also
    // take long, for example after a restart.
    let average = time.total / u32::try_from(command_count.max(1)).unwrap_or(u32::MAX);
    (average >= SLOW).then_some((average, SLOW_APPLY))
}

/// Awaits a call of the state machine. Also returns its total duration, and that of its longest
/// poll, during which it has blocked the executor's thread.
pub(super) async fn timed<T>(
    runtime: &dyn Runtime,
    mut call: Pin<&mut impl Future<Output = T>>,
) -> (T, CallTime) {
    let mut first_poll = None;
    let mut time = CallTime::default();
    let result = poll_fn(|cx| {
        let poll_began = runtime.now();
        let result = call.as_mut().poll(cx);
        let now = runtime.now();

        let blocked = now.saturating_duration_since(poll_began);
        time.blocked = time.blocked.max(blocked);
        match first_poll {
            Some(began) => time.total = now.saturating_duration_since(began),
            // Most calls end in their first poll.
            None => {
                first_poll = Some(poll_began);
                time.total = blocked;
            }
        }
        result
    })
    .await;
    (result, time)
}

/// The duration from which on a call is reported. It is the default interval of heartbeats.
const SLOW: Duration = Duration::from_millis(100);

const BLOCKING_APPLY: &str = " and blocked a thread of the executor, which can delay heartbeats \
    and cause elections; do slow work before proposing the command, use a `BlockingStateMachine`, \
    or give the executor more threads (SMOL_THREADS on smol); the metric raft_fsm_applyBatch \
    shows later calls";
const SLOW_APPLY: &str = " for each command, while later commands and linearizable reads waited; \
    do slow work before proposing the command, or split the command; the metric \
    raft_fsm_applyBatch shows later calls";
