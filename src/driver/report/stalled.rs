//! What a node does while its state machine does not return from a command.
//!
//! The event loop continues, so the server keeps its role. Its own callers wait, so a leader
//! transfers its leadership, but only to a server that has already applied the command. If the
//! command hangs everywhere, another leader would be no better.

use std::time::{Duration, Instant};

use crate::common::lock::lock;
use crate::driver::shared::SharedNode;
use crate::driver::shared::node_state::NodeState;
use crate::results::event::EventKind;
use crate::results::status::{Impairment, Status};
use crate::state::applying::Stall;

impl SharedNode {
    /// Returns the status, which includes a stall that the event loop has not noticed.
    pub(crate) fn status(&self) -> Status {
        self.watch_state_machine();
        let mut status = self.status.with_status(Status::clone);

        // Missed ticks of a running node indicate a stalled executor.
        let timeout = self.with_config(|config| config.election_timeout).max(MIN_EXECUTOR_STALL);
        let is_late = lock(&self.last_tick).is_some_and(|at| self.now() > at + timeout);
        if is_late && !status.is_asleep && self.stop_reason().is_none() {
            status.impairment = Some(Impairment::Executor);
        }
        status
    }

    /// Records a tick, or with `None` that no further one is expected.
    pub(in crate::driver) fn note_tick(&self, at: Option<Instant>) {
        *lock(&self.last_tick) = at;
    }

    /// Like [`status`](Self::status), for the state of the node.
    pub(crate) fn node_state(&self) -> NodeState {
        self.watch_state_machine();
        self.with_state(NodeState::clone)
    }

    /// Reports a state machine that has not returned from a command for long, or works again.
    ///
    /// Handles call this too. A command can block the only thread of an executor, and with it the
    /// event loop.
    pub(in crate::driver) fn watch_state_machine(&self) -> Option<Stall> {
        let timeout = self.with_config(|config| config.apply_stall_timeout);
        let stall = self.applying.stalled(self.now(), timeout);

        let stalled_at = stall.map(|stall| stall.at);
        let hangs_at = stall.filter(|stall| !stall.is_expected).map(|stall| stall.at);
        let (stalled_before, hung_before) =
            self.with_state(|node| (node.stalled_at, node.hangs_at));

        if (stalled_before, hung_before) != (stalled_at, hangs_at) {
            self.announce(|node| {
                node.stalled_at = stalled_at;
                node.hangs_at = hangs_at;
            });
        }
        if hung_before != hangs_at {
            let event = match hangs_at {
                Some(at) => EventKind::StateMachineStalled { at },
                None => EventKind::StateMachineWorks,
            };
            self.record(event);
        }
        stall
    }
}

/// A busy machine can delay an executor for longer than a short election timeout.
const MIN_EXECUTOR_STALL: Duration = Duration::from_secs(1);
