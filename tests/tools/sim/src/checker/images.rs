//! Servers that are set back to an image of their disk. They keep their ids, so they may repeat a
//! vote or forget an entry that a leader has counted.

use kontiki::{LogId, NodeId};

use super::Checker;
use super::disk::Disk;
use super::marks::SnapshotFile;

/// What the checker knew about a disk when an image was taken.
pub(crate) struct DiskImage {
    disk: Disk,
    newest_file: Option<SnapshotFile>,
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
        let members = self.membership();
        let state = self.lock();
        let Some(own_disk) = state.disks.get(&id) else { return false };
        let last = LogId {
            term: own_disk.term_at(own_disk.last()).unwrap_or_default(),
            index: own_disk.last(),
        };
        let leader = state.leaders.get(&own_disk.term).map(|leader| leader.raft_id());

        // A later entry of a later term has replaced those that were never committed.
        let has_entries =
            |disk: &Disk| disk.holds(last) || disk.term_at(disk.last()) > Some(own_disk.term);
        let has_votes = |disk: &Disk| {
            let follows_leader = leader.is_some_and(|leader| disk.vote == 0 || disk.vote == leader);
            disk.term > own_disk.term || (disk.term == own_disk.term && follows_leader)
        };

        let mut others = members.voters().filter(|voter| voter.id != id);
        others.all(|voter| {
            state.disks.get(&voter.id).is_some_and(|disk| has_entries(disk) && has_votes(disk))
        })
    }

    /// Records that a server is set back. It may stop, or fail to start, and is replaced then.
    pub(crate) fn restore_image(&self, id: NodeId, image: DiskImage) {
        let mut state = self.lock();
        state.sometimes("a server was set back to an image");
        state.disks.insert(id, image.disk);
        state.votes.retain(|(voter, _), _| *voter != id);
        match image.newest_file {
            Some(file) => state.newest_files.insert(id, file),
            None => state.newest_files.remove(&id),
        };
        state.damaged.insert(id);
    }
}
