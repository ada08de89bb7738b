//! What keeps a node awake.
//!
//! Only ticks fail calls at their deadlines, repeat lost messages and start the changes of the
//! leader. Therefore, a node sleeps only until the next tick that something needs.
//!
//! Add a case for each new condition to `src/driver/tests/sleep/conditions.rs`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::driver::Driver;
use crate::driver::leadership::preferred_leader::find_preferred;
use crate::driver::members::own_entry::wanted_entry;

impl Driver {
    /// Returns whether something is in progress or due on this server.
    pub(super) fn has_pending_work(&self) -> bool {
        !self.knows_leader()
            || !self.core.is_settled()
            || self.has_callers()
            || self.has_snapshot_work()
            || self.has_state_machine_work()
            || self.log.is_full()
            || self.changes.is_pending()
            || self.transfer.is_pending()
            || wanted_entry(&self.core, &self.env, self.is_full_host()).is_some()
    }

    /// Returns the time after which a sleeping node must wake, if there is any: to expire sessions,
    /// or to take a snapshot.
    pub(super) fn max_sleep(&self) -> Option<Duration> {
        let step = self.log_clock.time_to_step(self.now).filter(|_| self.core.is_leader());
        step.into_iter().chain(self.time_to_snapshot()).min()
    }

    /// Returns whether this server is a member that knows the leader.
    fn knows_leader(&self) -> bool {
        self.forming.is_member() && self.shared.check_member().is_ok() && self.core.leader() != 0
    }

    /// Returns whether callers on this server or others wait for it.
    fn has_callers(&self) -> bool {
        !self.commands.is_empty()
            || !self.forwarded.is_empty()
            || self.has_reads()
            || !self.requests.is_empty()
            || !self.upload_checks.is_empty()
            || self.admission.is_contacting()
    }

    fn has_state_machine_work(&self) -> bool {
        self.apply_queue.is_busy()
            || self.apply_queue.has_restore()
            || self.apply_queue.receive_permit.is_some()
            || self.state_replacement.blocks_snapshots()
            || self.shared.store_users.load(Ordering::Relaxed) > IDLE_TASKS
    }

    /// Returns whether the leader will change the group without a call.
    pub(super) fn has_leader_duties(&self) -> bool {
        let membership = self.core.membership();
        let is_failed = |id| membership.member(id).is_some_and(|one| !self.env.is_alive(one));
        let mut preferred = find_preferred(&self.core).into_iter();
        // A change that waits for a failed server continues when the server returns.
        let has_change = !membership.leaving.is_empty()
            || membership.staging.iter().any(|id| !membership.is_standby(*id));
        let is_blocked = membership.staging.iter().any(|id| is_failed(*id));
        let will_remove = membership.autopilot.cleanup_dead_servers
            && membership.members().any(|member| is_failed(member.id));
        !self.core.can_serve()
            || self.can_raise_version()
            || preferred.any(|(_, id)| !is_failed(id))
            || has_change && !is_blocked
            || will_remove
    }
}

/// The event loop, and the task of the state machine.
const IDLE_TASKS: usize = 2;
