//! Publishes what the features know about servers that have lost their disks.

use std::mem::discriminant;

use super::reporter::Source;
use crate::driver::context::NodeContext;
use crate::membership::{LostDisk, LostDiskStep};
use crate::results::event::EventKind;

impl NodeContext {
    /// Replaces the entries of the status that the feature `source` has reported before. Records an
    /// event if a server reaches another step, but not if only its remaining time has changed.
    pub(crate) fn report_lost_disks(&mut self, source: Source, lost: Vec<LostDisk>) {
        let all = &mut self.reporter.lost_disks;
        let before = all.iter().filter(|(from, _)| *from == source).map(|(_, one)| one);
        if before.clone().eq(&lost) {
            return;
        }
        let is_same = |old: &LostDisk, new: &LostDisk| {
            old.server == new.server && discriminant(&old.step) == discriminant(&new.step)
        };
        let new = lost.iter().filter(|new| !before.clone().any(|old| is_same(old, new)));
        let new: Vec<LostDisk> = new.cloned().collect();
        let has_changed = !new.is_empty() || before.count() != lost.len();
        all.retain(|(from, _)| *from != source);
        all.extend(lost.into_iter().map(|one| (source, one)));
        all.sort_by_key(|(from, _)| *from);
        self.shared.status.publish(|node, status| {
            let waiting = all.iter().filter(|(_, one)| one.step == LostDiskStep::GroupsNeedIt);
            node.waiting_for_groups = waiting.filter_map(|(_, one)| one.old_id).collect();
            status.lost_disks = all.iter().map(|(_, one)| one.clone()).collect();
            has_changed
        });
        new.into_iter().for_each(|one| self.shared.record(EventKind::LostDisk(one)));
    }
}
