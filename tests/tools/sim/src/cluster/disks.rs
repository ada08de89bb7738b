//! Disks that are slow, stalled, full or failing.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kontiki::runtime::sim::{SimFiles, SimProcess};

use super::Cluster;
use crate::checker::Invariant;
use crate::failing_disk::DiskFailures;
use crate::log_files::create_old_log;
use crate::options::DiskKind;
use crate::random::{Stream, stream};

impl Cluster {
    /// Prepares and examines the log of a server that is about to start.
    pub(super) async fn prepare_log(&self, n: u64, process: &Arc<SimProcess>) {
        let options = &self.options;
        if options.disk != DiskKind::Bytes {
            return;
        }
        let [files, _] = self.directories(n, process);
        if self.has_old_log(n) && self.checker.membership().index() == 0 {
            create_old_log(&files, options.segment_bytes).await.expect("faults have not begun");
        }
        self.log_files.starts(n, files, options.disks.fsync_watermark);
    }

    pub(super) fn has_old_log(&self, n: u64) -> bool {
        self.options.disks.has_old_logs && self.options.groups == 0 && self.wipes(n) == 0
    }

    /// Returns the bytes that give a command the size of a real one.
    pub(crate) fn padding(&self, number: u64) -> Vec<u8> {
        let len = self.options.command_bytes;
        if !self.options.disks.has_lookalikes || len == 0 {
            return vec![0; len];
        }

        let mut rng = stream(number, Stream::Disks);
        let server = rng.u64(self.options.servers());
        self.log_files.lookalike(server, len, &mut rng)
    }

    pub(crate) fn set_slowness(&self, n: u64, times: u32) {
        self.with(n, |server| server.disk_speed.times.store(times, Ordering::Relaxed));
        self.with(n, |server| server.disk_speed.is_steady.store(false, Ordering::Relaxed));
        for files in self.disturbed_directories(n, times > 1) {
            files.set_slowness(times);
        }
    }

    /// Lets each fsync of a server take up to `max_ms`. With objects, it takes at least 40 % of it.
    pub(crate) fn set_fsync_time(&self, n: u64, max_ms: u64) {
        let usual_ms = if self.options.disk == DiskKind::Bytes { 2 } else { 1 };
        self.set_slowness(n, u32::try_from(max_ms / usual_ms).unwrap_or(u32::MAX));
        self.with(n, |server| server.disk_speed.is_steady.store(true, Ordering::Relaxed));
    }

    /// Stalls the disk of a server, or resumes it.
    pub(crate) fn set_disk_stalled(&self, n: u64, stalled: bool) {
        self.with(n, |server| server.disk_speed.stalled.store(stalled, Ordering::Relaxed));
        for files in self.disturbed_directories(n, stalled) {
            files.set_stalled(stalled);
        }
    }

    /// Prevents that the files of a server's log are removed or renamed, if their names contain
    /// `part`.
    pub(crate) fn set_files_in_use(&self, n: u64, part: Option<&str>) {
        self.with(n, |server| server.has_files_in_use = part.is_some());
        let [log_files, _] = self.directories(n, &self.sim.process(n));
        log_files.set_files_in_use(part);
    }

    /// Lets other programs release the files of a log before it takes the room of its snapshot. The
    /// guide admits that the server may otherwise stay full.
    pub(crate) fn release_files_on_short_volumes(&self) {
        let Some(volume_bytes) = self.options.volume_bytes() else { return };
        for n in self.options.servers() {
            let is_short = || self.free_bytes(n).is_some_and(|free| free < volume_bytes / 2);
            if self.with(n, |server| server.has_files_in_use) && is_short() {
                self.checker.excuse(Invariant::Progress, "files in use would fill a small volume");
                self.set_files_in_use(n, None);
            }
        }
    }

    /// Makes the next write of a server's log fail.
    pub(crate) fn fail_sync(&self, n: u64) {
        if self.options.disk == DiskKind::Objects {
            self.with(n, |server| server.log.fail_next_write());
        }
        let [log_files, _] = self.directories(n, &self.sim.process(n));
        log_files.fail_next_sync();
    }

    pub(crate) fn disk_failures(&self, n: u64) -> Arc<DiskFailures> {
        self.with(n, |server| Arc::clone(&server.disk_failures))
    }

    /// Records that the disk of a server fails, so that the server may stop.
    pub(crate) fn note_disk_failure(&self, n: u64) {
        self.checker.count(|counts| counts.disk_faults += 1);
        self.with(n, |server| server.disk_failed = true);
    }

    /// Makes the disk of a server full, or frees its space.
    pub(crate) fn set_full(&self, n: u64, full: bool) {
        self.with(n, |server| server.disk_is_full = full);
        for files in self.disturbed_directories(n, full) {
            files.set_max_bytes(full.then_some(0));
        }
    }

    /// Leaves this much space on the disk of a server. `None` removes the limit.
    pub(crate) fn set_free_bytes(&self, n: u64, free: Option<u64>) {
        self.with(n, |server| server.disk_is_full = free.is_some());
        self.sim.set_free_disk_bytes(n, free);
    }

    /// Returns whether the disk of a server is slow, stalled or full.
    pub(crate) fn has_slow_disk(&self, n: u64) -> bool {
        self.with(n, |server| {
            server.disk_is_full
                || (server.has_files_in_use && self.options.volume_bytes().is_some())
                || server.disk_speed.times.load(Ordering::Relaxed) > 1
                || server.disk_speed.stalled.load(Ordering::Relaxed)
        })
    }

    /// Copies the value of [`disk_failed`](Self::disk_failed) to one of many groups.
    pub(crate) fn copy_disk_failure(&self, n: u64, failed: bool) {
        self.with(n, |server| server.disk_failed = failed);
    }

    /// Returns whether a fault was injected into the disk of a server.
    pub(crate) fn disk_failed(&self, n: u64) -> bool {
        self.with(n, |server| server.disk_failed)
    }

    /// Records that a machine gets a directory with corrupt data. Its id may be unreadable.
    pub(crate) fn note_damaged_directory(&self, n: u64) {
        self.with(n, |server| server.has_damaged_directory = true);
    }

    /// Ends the faults of a data directory that is about to be hidden.
    pub(crate) fn repair_directory(&self, n: u64) {
        self.set_slowness(n, 1);
        self.set_disk_stalled(n, false);
        for files in self.current_and_moved_directories(n) {
            files.set_max_bytes(None);
        }
    }

    /// Returns the directories on which a fault begins, or on which it ends. The library may have
    /// moved them in the meantime.
    fn disturbed_directories(&self, n: u64, begins: bool) -> Vec<Arc<SimFiles>> {
        if begins {
            self.directories(n, &self.sim.process(n)).into()
        } else {
            self.current_and_moved_directories(n)
        }
    }

    /// Returns the directories of a server's stores, including those that `join_again` has moved.
    fn current_and_moved_directories(&self, n: u64) -> Vec<Arc<SimFiles>> {
        let process = self.sim.process(n);
        let data_dir = self.data_dir(n);

        let mut directories = Vec::new();
        if self.joins_again() {
            for parent in ["replaced", "replaced.deleting", "replaced.moving"] {
                for name in ["log", "snapshots"] {
                    let path = format!("{data_dir}/{parent}/{name}");
                    if self.sim.exists(n, &path) {
                        directories.push(process.files(&path));
                    }
                }
            }
        }
        directories.extend(self.directories(n, &process));
        directories
    }
}
