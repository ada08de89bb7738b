//! Limits of simulated processes: file descriptors and executor threads.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use super::disk::Disk;
use super::{Sim, SimProcess, SimState};
use crate::runtime::{OUT_OF_FILES, Runtime as _};

#[derive(Default)]
pub(super) struct Resources {
    max_descriptors: BTreeMap<u64, usize>,
    /// Open connections of each process.
    connections: BTreeMap<u64, usize>,
    threads: BTreeMap<u64, usize>,
    /// The maximum number of bytes in all directories of a process.
    disk_bytes: BTreeMap<u64, u64>,
    volume_bytes: BTreeMap<u64, u64>,
    /// The times at which the busy threads of a process become free.
    busy: BTreeMap<u64, Vec<Duration>>,
    exhausted: u64,
}

impl Resources {
    pub(super) fn open_connection(&mut self, process: u64) {
        *self.connections.entry(process).or_default() += 1;
    }

    pub(super) fn close_connection(&mut self, process: u64) {
        self.connections.entry(process).and_modify(|count| *count -= 1);
    }

    /// Returns when a thread of the process becomes free, or `None` if one is free now.
    pub(super) fn busy_until(&mut self, process: u64, now: Duration) -> Option<Duration> {
        let threads = *self.threads.get(&process)?;
        let busy = self.busy.get_mut(&process)?;
        busy.retain(|until| *until > now);
        if busy.len() < threads { None } else { busy.iter().min().copied() }
    }

    pub(super) fn remove_process(&mut self, process: u64) {
        self.busy.remove(&process);
    }
}

impl SimState {
    /// Returns an error if the process cannot open another file or connection.
    pub(super) fn check_descriptors(&mut self, process: u64) -> io::Result<()> {
        let Some(&max) = self.resources.max_descriptors.get(&process) else { return Ok(()) };
        if self.descriptors(process) < max {
            return Ok(());
        }
        self.resources.exhausted += 1;
        Err(io::Error::from_raw_os_error(OUT_OF_FILES[0]))
    }

    /// Returns how many more bytes fit on the disk of a process, or `None` without a limit.
    pub(super) fn free_disk_bytes(&self, directory: &(u64, String)) -> Option<u64> {
        let process = directory.0;
        let on_disk = self.resources.disk_bytes.get(&process).map(|max| {
            let used = self.directories(process).map(Disk::used).sum();
            max.saturating_sub(used)
        });
        let on_volume = self.resources.volume_bytes.get(&process).map(|max| {
            let volume = self.disks.get(directory).and_then(Disk::parent);
            let siblings = self.directories(process).filter(|disk| disk.parent() == volume);
            max.saturating_sub(siblings.map(Disk::used).sum())
        });

        on_disk.into_iter().chain(on_volume).min()
    }

    pub(super) fn directories(&self, process: u64) -> impl Iterator<Item = &Disk> {
        let disks = self.disks.range((process, String::new())..);
        disks.take_while(move |((owner, _), _)| *owner == process).map(|(_, disk)| disk)
    }

    fn descriptors(&self, process: u64) -> usize {
        let files: usize = self.directories(process).map(Disk::open_files).sum();
        files + self.resources.connections.get(&process).copied().unwrap_or(0)
    }
}

impl Sim {
    /// Limits the number of files and connections that a process can have open. Opening another one
    /// fails with `EMFILE`, or on Windows with `ERROR_TOO_MANY_OPEN_FILES`. A connection that
    /// cannot be accepted stays in the queue.
    pub fn set_max_descriptors(&self, process: u64, max: usize) {
        self.lock().resources.max_descriptors.insert(process, max);
    }

    /// Returns the number of open files and connections of a process.
    #[must_use]
    pub fn descriptors(&self, process: u64) -> usize {
        self.lock().descriptors(process)
    }

    /// Returns the number of open files of a process.
    #[must_use]
    pub fn open_files(&self, process: u64) -> usize {
        self.lock().directories(process).map(Disk::open_files).sum()
    }

    /// Returns how often a process could not open a file or connection because of this limit.
    #[must_use]
    pub fn descriptors_exhausted(&self) -> u64 {
        self.lock().resources.exhausted
    }

    /// Limits the space that all directories of a process share to what they use now and `free`
    /// more bytes. `None` removes the limit.
    pub fn set_free_disk_bytes(&self, process: u64, free: Option<u64>) {
        let mut state = self.lock();
        let used: u64 = state.directories(process).map(Disk::used).sum();
        match free {
            Some(free) => state.resources.disk_bytes.insert(process, used + free),
            None => state.resources.disk_bytes.remove(&process),
        };
    }

    /// Gives the directories of a process that have the same parent a common size. Only the
    /// simulator uses it. Not part of the API.
    #[doc(hidden)]
    pub fn set_volume_bytes(&self, process: u64, bytes: u64) {
        self.lock().resources.volume_bytes.insert(process, bytes);
    }

    /// Limits the number of threads that run the tasks of a process. Without a limit, each task has
    /// its own thread. Only [`compute`](SimProcess::compute) keeps a thread busy.
    pub fn set_threads(&self, process: u64, threads: usize) {
        self.lock().resources.threads.insert(process, threads.max(1));
    }
}

impl SimProcess {
    /// Occupies a descriptor until the result is dropped, as the connection of a client does. Only
    /// the simulator uses it. Not part of the API.
    ///
    /// # Errors
    ///
    /// Fails if the process has no free descriptor.
    #[doc(hidden)]
    pub fn open_descriptor(&self) -> io::Result<impl Send + use<>> {
        let mut state = self.sim.lock();
        state.check_descriptors(self.id)?;
        state.resources.open_connection(self.id);
        Ok(Descriptor { sim: self.sim.clone(), process: self.id })
    }

    /// Simulates a computation that occupies one thread for `time`. If the process has only one
    /// thread, its other tasks wait.
    pub async fn compute(&self, time: Duration) {
        self.occupy_thread(time);
        // Uses virtual time, because the drift of the local clock does not change the speed of the
        // processor.
        let test_process = self.sim.process(0);
        test_process.timer(test_process.now() + time).await;
    }

    fn occupy_thread(&self, time: Duration) {
        let mut state = self.sim.lock();
        let end = state.now + time;
        if self.is_current(&state) && state.resources.threads.contains_key(&self.id) {
            state.resources.busy.entry(self.id).or_default().push(end);
        }
    }
}

struct Descriptor {
    sim: Sim,
    process: u64,
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        self.sim.lock().resources.close_connection(self.process);
    }
}
