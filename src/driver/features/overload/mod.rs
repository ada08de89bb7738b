//! Keeps an overloaded cluster at its full throughput, and refuses the excess early.
//!
//! `admission.rs` admits only as many commands to the log as the state machine applies well before
//! their deadlines, with the estimates of `speed.rs` and `slow_start.rs`. The others stay in the
//! queue of their server. `shedding.rs` tells a burst from an overload, and decides how long they
//! may wait there. These files only compute: this one takes their `measurements.rs`, and applies
//! their decisions to the queue.
//!
//! With the default `request_timeout` of 10 s, with which all times scale, the rules are:
//!
//! - A server admits about a second of work to the log. Busy servers get equal shares. Without a
//!   backlog, a command is admitted however slow it is.
//! - A link or a disk can be the bottleneck, too. A server therefore limits its commands in flight
//!   to about as many as the cluster has recently completed for it in 2.5 s. It admits fewer if
//!   they take more than half of that time.
//! - If commands keep missing their deadline in the queue, the server sheds load: it rejects each
//!   command that has waited for 0.3 s. This ends when no work is left, or when the server has
//!   rejected nothing for 2 s.
//! - If a caller drops its future, and the queue has not been empty for 0.5 s, its command is
//!   discarded, unless it is in the log already.
//! - If most callers give up before their commands have been applied, the server sheds load. It
//!   also cuts the backlog in the log and the wait in the queue to a quarter, so that responses
//!   arrive sooner.
//!
//! Its other parts:
//!
//! - `src/driver/shared/load.rs` and `src/handle/commands/prepare.rs` let a handle reject a call
//!   before it reaches the event loop.
//! - `src/driver/early_appends.rs` and `src/core/engine/window.rs` keep repeated appends from
//!   filling a link that reorders or loses messages.
//! - `src/core/engine/read_ahead.rs` reads many appends at once for a follower that is far behind.

use std::time::Duration;

mod admission;
mod measurements;
mod shedding;
mod slow_start;
mod speed;

use self::admission::{Admission, RESERVE_PART};
use self::measurements::{LogProgress, Measurements};
use self::shedding::{JobResult, Shedding};
use crate::driver::apply::task::CommandWork;
use crate::driver::commands::caller::ProposeCaller;
use crate::driver::commands::queue::Queue;
use crate::driver::commands::{Admitted, Commands, leader_overload_limit};
use crate::driver::context::NodeContext;
use crate::results::operations::ProposeError;

pub(crate) struct Backpressure {
    admission: Admission,
    shedding: Shedding,
    /// Whether the status shows an overload.
    is_published: bool,
}

impl Backpressure {
    pub(crate) fn new(node: &NodeContext) -> Self {
        let admission = Admission::new(node.now);
        Self { admission, shedding: Shedding::default(), is_published: false }
    }

    /// Refuses the commands that should no longer wait, and returns which of the next ones may be
    /// passed on now.
    pub(crate) fn admit(&mut self, commands: &mut Commands, node: &NodeContext) -> Admitted {
        let current = measure(node);
        let mut own_commands = self.room(commands, node, &current);
        if self.shedding.may_refuse(&current) {
            let queue = &mut commands.own.queue;
            self.refuse_first_commands(queue, node, &current);
            own_commands = count_worth_applying(queue, node, self.margin(node), own_commands);
        }

        let only_internal = own_commands == 0 && self.admission.is_closed(&current);
        Admitted { own_commands, only_internal }
    }

    /// Records that this leader appends this number of commands.
    pub(crate) fn appended(&mut self, node: &NodeContext, commands: usize) {
        self.admission.appended(&measure(node), commands);
    }

    /// Records whether commands stay in the queue for lack of room. Call this in each turn, after
    /// the others were passed on.
    pub(crate) fn note_held(&mut self, commands: &Commands, node: &NodeContext) {
        let is_held = commands.own.queue.has_commands()
            && node.core.leader().is_some()
            && self.lacks_room(commands, node);
        self.shedding.set_held(is_held, node.now);
    }

    pub(crate) fn tick(&mut self, commands: &Commands, node: &NodeContext) {
        let current = measure(node);
        self.admission.tick(&current, &measure_log(node), commands.on_their_way(node));

        // The backlog of a server that catches up is no overload.
        let mut committed_work = Duration::ZERO;
        if node.shared.with_state(|state| state.has_joined && !state.is_catching_up) {
            let committed = unapplied_up_to(node, node.core.commit());
            committed_work = self.admission.committed_work(committed, server_count(node));
        }

        let is_overloaded = self.shedding.tick(&current, committed_work);
        self.publish_losses(node);
        self.publish_overload(node, is_overloaded);
    }

    /// Records that the state machine begins to apply the entries up to the position `last`.
    pub(crate) fn job_started(&mut self, node: &NodeContext, last: u64, own_commands: usize) {
        self.admission.job_started(&measure(node), last, own_commands);
    }

    /// Handles the end of a job, whose duration determines the size of the next ones.
    pub(crate) fn job_finished(
        &mut self,
        commands: &Commands,
        node: &NodeContext,
        work: CommandWork,
    ) {
        let current = measure(node);
        let target = self.shedding.job_target(&current);

        let departed = node.shared.applying_callers.take_departed();
        let served = self.admission.own_in_job();
        self.shedding.job_finished(&current, JobResult { served, departed, time: work.time });
        self.publish_losses(node);

        let on_their_way = commands.on_their_way(node);
        let servers = server_count(node);
        let next_job = self.admission.job_finished(&current, work, on_their_way, servers, target);
        if let Some(max_commands) = next_job {
            node.shared.load.set_max_batch_commands(max_commands);
        }

        // The commands of an expired session empty the queue without being applied.
        let has_skipped_commands = served > work.count;
        let is_log_applied = node.core.applied() == node.core.last();
        let has_own_commands = !commands.own.is_empty() || node.requests.has_commands();
        if is_log_applied && !has_own_commands && !has_skipped_commands {
            self.shedding.drained();
        }
    }

    /// Handles a job whose entries were compacted before the state machine could read them.
    pub(crate) fn job_cancelled(&mut self) {
        self.admission.job_cancelled();
    }

    /// Returns whether commands have stayed in the queue for lack of room in the last turn.
    pub(crate) fn holds_commands(&self) -> bool {
        self.shedding.is_held()
    }

    /// Returns the limit that holds commands in the queue, if there is one.
    pub(crate) fn holding_limit(&self, queue: &Queue, node: &NodeContext) -> Option<usize> {
        let limit = || self.admission.limit(&measure(node), queue.first_command_bytes());
        self.holds_commands().then(limit)
    }

    /// Returns the time before its deadline at which a waiting command is refused.
    pub(crate) fn margin(&self, node: &NodeContext) -> Duration {
        let running = self.admission.job_end().map_or(0, |last| unapplied_up_to(node, last));
        self.admission.margin(&measure(node), running, self.shedding.loses_commands())
    }

    /// Returns whether ticks are needed to end the overload.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_published || self.shedding.has_recent_loss()
    }

    fn room(&self, commands: &Commands, node: &NodeContext, current: &Measurements) -> usize {
        let next_bytes = commands.own.queue.first_command_bytes();
        self.admission.room(current, next_bytes, commands.on_their_way(node))
    }

    fn lacks_room(&self, commands: &Commands, node: &NodeContext) -> bool {
        // A full disk is no overload, but a compaction that cannot keep up is one.
        let current = measure(node);
        if commands.lacks_space() {
            return self.admission.has_recent_job(&current);
        }

        // A follower needs a request for its commands, and reads may occupy all of them.
        let lacks_request = !node.core.is_leader() && node.requests.is_full();
        lacks_request
            || leader_overload_limit(node).is_some()
            || self.room(commands, node, &current) == 0
    }

    /// Refuses commands from the front of the queue, until one is still worth applying.
    fn refuse_first_commands(
        &mut self,
        queue: &mut Queue,
        node: &NodeContext,
        current: &Measurements,
    ) {
        let limit = self.admission.limit(current, queue.first_command_bytes());
        let error = ProposeError::Overloaded { limit };
        let margin = self.margin(node);
        let max_wait = self.shedding.max_wait(current);

        let mut has_late_command = false;
        while let Some(caller) = queue.first_caller() {
            if caller.is_unwanted() {
                self.shedding.command_lost(current);
            } else if is_late(node, caller, margin) || is_shed(node, caller, max_wait) {
                self.shedding.command_late(current);
                has_late_command = true;
            } else {
                break;
            }
            self.publish_losses(node);
            queue.reject_first(&error);
        }

        if has_late_command && self.is_queue_hopeless(queue, node, current) {
            self.shedding.begin_shedding();
        }
    }

    /// Returns whether commands still arrive, although more than a timeout of work is waiting.
    fn is_queue_hopeless(&self, queue: &Queue, node: &NodeContext, current: &Measurements) -> bool {
        let timeout = current.request_timeout;
        let recently = self.shedding.job_target(current) / 8;
        let newest = queue.last_caller();
        let still_grows = newest.is_some_and(|caller| !is_late(node, caller, timeout - recently));
        still_grows && self.admission.time_for(queue.command_count()) > timeout
    }

    fn publish_losses(&self, node: &NodeContext) {
        node.shared.load.set_refuses_commands(self.shedding.has_recent_loss());
    }

    fn publish_overload(&mut self, node: &NodeContext, is_overloaded: bool) {
        if self.is_published == is_overloaded {
            return;
        }
        self.is_published = is_overloaded;
        node.shared.show(|status| status.is_overloaded = is_overloaded);

        if is_overloaded {
            tracing::warn!(
                parent: &node.shared.span,
                "overloaded: commands arrive faster than they are committed and applied; those \
                 that would miss their deadline are rejected"
            );
        } else {
            tracing::info!(parent: &node.shared.span, "no longer overloaded");
        }
    }
}

fn measure(node: &NodeContext) -> Measurements {
    let config = &node.env.config;
    Measurements {
        now: node.now,
        is_leader: node.core.is_leader(),
        backlog: unapplied_up_to(node, node.core.last().index),
        max_append_bytes: config.max_append_bytes,
        request_timeout: config.request_timeout,
        tick: config.tick,
    }
}

fn measure_log(NodeContext { core, env, .. }: &NodeContext) -> LogProgress {
    let applied = core.applied().index;
    let slowest = core.health().least_applied().filter(|_| core.is_leader());
    let lag = slowest.map(|slowest| core.commands_between(slowest, applied));
    LogProgress {
        applied,
        commit: core.commit(),
        last: core.last().index,
        slowest_lag: lag.map(|lag| usize::try_from(lag).unwrap_or(usize::MAX)),
        report_age: env.config.election_timeout / 2,
    }
}

fn unapplied_up_to(node: &NodeContext, position: u64) -> usize {
    let count = node.core.commands_between(node.core.applied().index, position);
    usize::try_from(count).unwrap_or(usize::MAX)
}

fn server_count(node: &NodeContext) -> usize {
    node.core.membership().members().count().max(1)
}

/// Returns how many of the next `room` commands come before one that must be refused. Their
/// deadlines must also be similar, because a leader only learns the latest one of a bundle.
fn count_worth_applying(queue: &Queue, node: &NodeContext, margin: Duration, room: usize) -> usize {
    let first = queue.first_caller();
    let Some(first_deadline) = first.and_then(|first| first.deadline) else { return room };

    let max_deadline = first_deadline + node.env.config.request_timeout / RESERVE_PART / 2;
    let fits = |caller: &&ProposeCaller| {
        caller.is_expired(max_deadline) && !caller.is_unwanted() && !is_late(node, caller, margin)
    };
    queue.next_callers().take(room).take_while(fits).count()
}

/// Returns whether a command has less than `margin` left. After an unknown outcome, it has nothing
/// to lose by another attempt.
fn is_late(node: &NodeContext, caller: &ProposeCaller, margin: Duration) -> bool {
    caller.is_expired(node.now + margin) && !caller.follows_unknown
}

/// Returns whether a command has waited for longer than a server that sheds load permits.
fn is_shed(node: &NodeContext, caller: &ProposeCaller, max_wait: Option<Duration>) -> bool {
    // Each deadline is one request timeout after the call.
    max_wait.is_some_and(|wait| is_late(node, caller, node.env.config.request_timeout - wait))
}
