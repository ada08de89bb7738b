//! The reasons for an idle group to stay awake, or to wake up later.

use std::time::Duration;

use crate::driver::context::NodeContext;
use crate::driver::features::Features;
use crate::driver::features::autopilot::Autopilot;
use crate::driver::features::failover::LeaderWatch;
use crate::driver::features::versions::can_raise_version;
use crate::driver::leadership::Leadership;
use crate::driver::plain::Plain;

impl Features {
    /// Drops everything that only an awake node needs.
    pub(crate) fn prepare_for_sleep(&mut self, plain: &mut Plain) {
        plain.free_memory();
        // No heartbeat is due any more.
        self.leader_watch = LeaderWatch::new(plain.node.now);
    }

    /// Returns whether something is in progress or due on this server, so that it must not sleep.
    ///
    /// Add a case for each new condition to `src/driver/tests/sleep/conditions.rs`.
    pub(crate) fn has_pending_work(&self, plain: &Plain) -> bool {
        // No `..`, so that a new feature does not compile before it has a place here.
        #[rustfmt::skip]
        let Self {
            backpressure, comparisons, forming, health, join_gate, reclaim, restore, scrubber,
            space,
            // These are duties of the leader.
            autopilot: _, first_activation: _,
            // A timer wakes the node when it must advance the replicated clock.
            log_time: _,
            // The `Host` handles lost disks for its groups, which have no witness.
            directory: _, replacements: _, witness: _,
            // The request to sleep is a message of the leader, which ends any test.
            leader_watch: _,
            // A full follower lacks entries, which keeps the group awake.
            relief: _,
            // There is no leader until the skip has ended.
            skip_ahead: _, sleep: _,
        } = self;

        plain.has_pending_work(self.will_sleep(&plain.node))
            || backpressure.is_busy()
            || comparisons.is_busy(&plain.node)
            || !forming.is_member()
            || health.is_busy()
            || join_gate.is_contacting()
            || reclaim.is_busy()
            || restore.is_busy()
            || scrubber.reports_corruption()
            || space.is_busy()
    }

    /// Returns whether the leader will change the group without a call, so that it must stay awake.
    pub(crate) fn has_leader_duties(node: &NodeContext) -> bool {
        !node.core.can_serve()
            || can_raise_version(node)
            || Autopilot::has_duties(node)
            || Leadership::has_duties(node)
    }

    /// Returns the time after which a sleeping node must wake, if there is any: to append time, to
    /// take a snapshot, to scrub, or to compare a large state.
    pub(crate) fn max_sleep(&self, Plain { node, snapshots, .. }: &Plain) -> Option<Duration> {
        let Self { comparisons, log_time, scrubber, .. } = self;
        let to_entry = if node.core.is_leader() { log_time.time_to_entry(node.now) } else { None };
        let to_snapshot = snapshots.time_to_snapshot(node);
        let to_scrub = scrubber.time_to_scrub(node);
        let to_comparison = comparisons.time_to_next(node);
        [to_entry, to_snapshot, to_scrub, to_comparison].into_iter().flatten().min()
    }

    pub(super) fn will_sleep(&self, node: &NodeContext) -> bool {
        self.sleep.is_near(node.env.ticks.election)
    }
}
