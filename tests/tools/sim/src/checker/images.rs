//! Servers that are set back to an image of their disk. They keep their ids, so they may repeat a
//! vote or forget an entry that a leader has counted.

use kontiki::{LogId, NodeId};

use super::Checker;
use super::disk::Disk;

/// What the checker knew about a disk when an image was taken.
pub(crate) struct DiskImage {
    disk: Disk,
    newest_file: Option<(LogId, bool)>,
}

impl Checker {
    pub(crate) fn image(&self, id: NodeId) -> DiskImage {
        let state = self.lock();
        let disk = state.disks.get(&id).cloned().unwrap_or_default();
        DiskImage { disk, newest_file: state.newest_files.get(&id).copied() }
    }

    /// Returns whether a server that is down may forget what it has stored. All other voters must
    /// have its entries, and must have left its term or follow the leader of this term.
    pub(crate) fn may_forget(&self, id: NodeId) -> bool {
        let (members, state) = (self.membership(), self.lock());
        let Some(own) = state.disks.get(&id) else { return false };
        let last = LogId { term: own.term_at(own.last()).unwrap_or_default(), index: own.last() };
        let leader = state.leaders.get(&own.term).map(|leader| leader.raft_id());
        // A later entry of a later term has replaced those that were never committed.
        let has_entries =
            |disk: &Disk| disk.holds(last) || disk.term_at(disk.last()) > Some(own.term);
        let has_votes = |disk: &Disk| {
            disk.term > own.term
                || disk.term == own.term && leader.is_some_and(|one| [0, one].contains(&disk.vote))
        };
        let mut others = members.voters().filter(|voter| voter.id != id);
        others.all(|voter| {
            state.disks.get(&voter.id).is_some_and(|one| has_entries(one) && has_votes(one))
        })
    }

    /// Records that a server is set back. It may stop, or fail to start, and is replaced then.
    pub(crate) fn restore_image(&self, id: NodeId, image: DiskImage) {
        let mut state = self.lock();
        state.sometimes("a server was set back to an image");
        state.disks.insert(id, image.disk);
        state.votes.retain(|(voter, _), _| *voter != id);
        state.newest_files.remove(&id);
        state.newest_files.extend(image.newest_file.map(|file| (id, file)));
        state.damaged.insert(id);
    }
}
