//! Publishes what the components know about servers that have lost their disks.

use std::mem::discriminant;

use crate::driver::context::NodeContext;
use crate::driver::report::reporter::Source;
use crate::membership::{LostDisk, LostDiskStep};
use crate::results::event::EventKind;

impl NodeContext {
    /// Updates the status with the servers that have lost their disks, and with the step that the
    /// replacement of each has reached.
    ///
    /// Several components report such servers, and `lost` replaces only the earlier list of
    /// `source`. Records an event for each new step, but not if only a remaining time has changed.
    pub(crate) fn report_lost_disks(&mut self, source: Source, lost: Vec<LostDisk>) {
        let reports = &mut self.reporter.lost_disks;
        let previous =
            reports.iter().filter(|(reported_by, _)| *reported_by == source).map(|(_, disk)| disk);
        if previous.clone().eq(&lost) {
            return;
        }

        // Find the servers that are new in the list, or have reached another step.
        let new_steps: Vec<LostDisk> = lost
            .iter()
            .filter(|disk| !previous.clone().any(|old| is_same_step(old, disk)))
            .cloned()
            .collect();
        let has_count_changed = previous.count() != lost.len();
        let should_notify_watchers = !new_steps.is_empty() || has_count_changed;

        // Replace the reports of this source.
        reports.retain(|(reported_by, _)| *reported_by != source);
        reports.extend(lost.into_iter().map(|disk| (source, disk)));
        reports.sort_by_key(|(reported_by, _)| *reported_by);

        // Publish the reports of all sources. A multi-group `Host` also needs to know which of the
        // servers cannot be removed because its Raft groups still depend on them.
        self.shared.status.publish(|node_state, status| {
            let disks = reports.iter().map(|(_, disk)| disk);
            let waiting = disks.clone().filter(|disk| disk.step == LostDiskStep::GroupsNeedIt);
            node_state.waiting_for_groups = waiting.filter_map(|disk| disk.old_id).collect();
            status.lost_disks = disks.cloned().collect();
            should_notify_watchers
        });
        for disk in new_steps {
            self.shared.record(EventKind::LostDisk(disk));
        }
    }
}

/// Returns whether two reports name the same server and step, regardless of the step's details.
fn is_same_step(old: &LostDisk, new: &LostDisk) -> bool {
    old.server == new.server && discriminant(&old.step) == discriminant(&new.step)
}
