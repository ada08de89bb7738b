//! A deterministic simulation of processes with tasks, clocks, randomness, sockets and disks. It
//! runs in one thread, and one seed determines all events.
//!
//! Each simulated process has a [`Runtime`] and a [`Net`], both implemented by [`SimProcess`], and
//! any number of disks ([`SimFiles`]), which [`Builder::data_dir`](crate::Builder::data_dir) uses.
//! Killing a process drops its tasks, resets its connections and keeps the durable data of its
//! disks. Production code runs in the simulation without changes.
//! When all tasks are waiting, virtual time advances to the next timer.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant, SystemTime};

mod clock;
mod damage;
mod directories;
mod disk;
mod faults;
mod names;
mod net;
mod resources;
mod trace;

use async_trait::async_trait;
use futures::channel::oneshot;

use self::clock::{Clocks, SimTimer};
use self::disk::Disk;
pub use self::disk::SimFiles;
use self::faults::Faults;
pub use self::faults::Link;
use self::net::VirtualNetwork;
use self::resources::Resources;
use self::trace::{Trace, TraceEvent};
use super::connect::dial;
use super::{BoxFuture, BoxStream, Listener, Net, Runtime, Timer};
use crate::common::lock::lock;

/// A simulation. Clones refer to the same simulation, which ends when the last one is dropped.
#[derive(Clone)]
pub struct Sim {
    state: Arc<Mutex<SimState>>,
    ready: Arc<Ready>,
    /// `None` in handles that belong to a simulated process.
    _owner: Option<Arc<TaskOwner>>,
}

/// Drops all tasks with the last handle that can run the simulation. Otherwise the tasks and the
/// simulation would keep each other in memory.
struct TaskOwner(Arc<Mutex<SimState>>);

impl Drop for TaskOwner {
    fn drop(&mut self) {
        loop {
            let mut state = lock(&self.0);
            let tasks = std::mem::take(&mut state.tasks);
            let net = std::mem::take(&mut state.net);
            drop(state);

            let done = tasks.is_empty();
            // Dropping futures of the application may call into the simulation, so the lock must be
            // free.
            drop((tasks, net));
            if done {
                return;
            }
        }
    }
}

struct SimState {
    seed: u64,
    epoch: Instant,
    now: Duration,
    rng: fastrand::Rng,
    tasks: BTreeMap<u64, SimTask>,
    timers: BTreeMap<TimerKey, Waker>,
    count: u64,
    /// The number of times that tasks have run since the time has last advanced.
    polls: u64,
    /// The number of times that each process was killed or has exited. Handles of earlier
    /// generations have no effect.
    generations: BTreeMap<u64, u64>,
    clocks: Clocks,
    faults: Faults,
    net: VirtualNetwork,
    disks: BTreeMap<(u64, String), Disk>,
    /// The mount points of each process.
    mounts: BTreeSet<(u64, String)>,
    resources: Resources,
    trace: Trace,
}

struct SimTask {
    process: u64,
    /// `None` while it is being polled.
    future: Option<BoxFuture<'static>>,
    waker: Waker,
}

/// The tasks that can run. They have their own lock, so that a waker can be used while the
/// simulation is locked.
type Ready = Mutex<Vec<u64>>;

struct TaskWaker {
    id: u64,
    ready: Arc<Ready>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let mut ready = lock(&self.ready);
        if !ready.contains(&self.id) {
            ready.push(self.id);
        }
    }
}

/// The reason why a simulation stopped early.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum SimError {
    /// All tasks are waiting, and there is no timer that could wake one.
    #[error("all tasks are waiting and no timer is set (seed {seed}, after {after:?})")]
    Deadlock {
        /// The seed of the simulation.
        seed: u64,
        /// The virtual time that had passed.
        after: Duration,
    },
    /// The limit of virtual time was reached.
    #[error("the future did not complete within {limit:?} of virtual time (seed {seed})")]
    TimeLimit {
        /// The seed of the simulation.
        seed: u64,
        /// The limit.
        limit: Duration,
    },
}

impl Sim {
    /// Creates a simulation whose events are determined by `seed`.
    #[must_use]
    #[expect(
        clippy::disallowed_methods,
        reason = "the origin of instants, of which only differences are used"
    )]
    pub fn new(seed: u64) -> Self {
        let state = SimState {
            seed,
            epoch: Instant::now(),
            now: Duration::ZERO,
            rng: fastrand::Rng::with_seed(seed),
            tasks: BTreeMap::new(),
            timers: BTreeMap::new(),
            count: 0,
            polls: 0,
            generations: BTreeMap::new(),
            clocks: Clocks::default(),
            faults: Faults::default(),
            net: VirtualNetwork::default(),
            disks: BTreeMap::new(),
            mounts: BTreeSet::new(),
            resources: Resources::default(),
            trace: Trace::default(),
        };

        let state = Arc::new(Mutex::new(state));
        let owner = Some(Arc::new(TaskOwner(Arc::clone(&state))));
        Self { state, ready: Arc::default(), _owner: owner }
    }

    /// Returns the current generation of the process with this number. Process 0 is intended for
    /// the test itself.
    #[must_use]
    pub fn process(&self, id: u64) -> Arc<SimProcess> {
        let generation = self.lock().generation(id);
        Arc::new(SimProcess { sim: Self { _owner: None, ..self.clone() }, id, generation })
    }

    /// Kills a process, as a power loss does. Its tasks are dropped, its connections are reset, and
    /// its disks keep all durable data and a random part of the other data. Call
    /// [`process`](Self::process) to start it again.
    pub fn kill(&self, id: u64) {
        self.end_process(id, TraceEvent::Kill, Disk::crash);
    }

    /// Ends a process without a power loss. Like [`kill`](Self::kill), but its disks keep all
    /// written data. A later power loss may still remove data that was not fsynced.
    pub fn exit(&self, id: u64) {
        self.end_process(id, TraceEvent::Exit, |disk, _| disk.close());
    }

    /// Drops the tasks of a process, resets its connections, and passes its disks to `on_disk`.
    fn end_process(
        &self,
        process: u64,
        event: TraceEvent,
        on_disk: impl Fn(&mut Disk, &mut fastrand::Rng),
    ) {
        let mut state = self.lock();

        // A new generation invalidates the existing handles of the process.
        *state.generations.entry(process).or_insert(0) += 1;
        state.trace.event(event, &[process]);
        state.faults.remove_process(process);
        state.resources.remove_process(process);

        let tasks: Vec<_> = state.tasks.extract_if(.., |_, task| task.process == process).collect();
        let closed_listeners = state.net.reset(process);

        let SimState { disks, rng, .. } = &mut *state;
        for ((owner, _), disk) in disks {
            if *owner == process {
                on_disk(disk, rng);
            }
        }
        drop(state);

        // Dropping futures of the application may call into the simulation, so the lock must be
        // free.
        drop((tasks, closed_listeners));
    }

    /// Runs the simulation for this much virtual time.
    ///
    /// # Panics
    ///
    /// Panics if a task panics, or in a livelock: tasks have run 20 million times, and no virtual
    /// time has passed. No time limit could end such a test.
    pub fn run_for(&self, time: Duration) {
        let end = self.elapsed() + time;
        while self.step(end) {}
        self.lock().advance_to(end);
    }

    /// Runs the simulation until `future` completes, which runs as a task of process 0.
    ///
    /// # Errors
    ///
    /// Returns [`SimError`] if `future` cannot complete, or not within `limit` of virtual time.
    ///
    /// # Panics
    ///
    /// See [`run_for`](Self::run_for).
    pub fn run_until<T: Send + 'static>(
        &self,
        limit: Duration,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, SimError> {
        let (done, mut result) = oneshot::channel();
        self.process(0).spawn(Box::pin(async move {
            // This function holds the receiver.
            let _ = done.send(future.await);
        }));

        let mut value = None;
        self.step_until(limit, &mut || {
            value = result.try_recv().ok().flatten();
            value.is_some()
        })?;
        Ok(value.expect("the future has completed"))
    }

    /// Returns the virtual time since the start of the simulation.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.lock().now
    }

    /// Returns a hash of all events: delivered data, timers, file operations, and those added with
    /// [`record_event`](Self::record_event). Equal seeds give equal hashes in every process and on
    /// every machine.
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        self.lock().trace.hash
    }

    /// Also records the trace as text from now on.
    pub fn keep_trace(&self) {
        self.lock().trace.lines.get_or_insert_default();
    }

    /// Returns the recorded lines.
    #[must_use]
    pub fn trace(&self) -> Vec<String> {
        self.lock().trace.lines.clone().unwrap_or_default()
    }

    /// Adds a line to the trace. The hash does not cover it.
    pub fn record(&self, line: &str) {
        self.lock().trace.line(|| line.to_owned());
    }

    /// Adds an event to the trace. The hash covers its numbers, and not its name.
    pub fn record_event(&self, name: &str, numbers: &[u64]) {
        self.lock().trace.custom(name, numbers);
    }

    /// Polls one task, or advances the time to the next timer. Returns `false` if neither is
    /// possible before `end`.
    fn step(&self, end: Duration) -> bool {
        let mut state = self.lock();
        let mut ready = lock(&self.ready);

        // The time advances only while all tasks are waiting.
        if ready.is_empty() {
            drop(ready);
            let Some(waker) = state.expire_next_timer(end) else { return false };
            drop(state);
            waker.wake();
            return true;
        }

        let position = state.rng.usize(..ready.len());
        let id = ready.swap_remove(position);
        drop(ready);

        self.poll_task(state, id);
        true
    }

    /// Polls a task that was woken, or postpones it if its process cannot run now.
    fn poll_task(&self, mut state: MutexGuard<'_, SimState>, task_id: u64) {
        let SimState { tasks, faults, resources, now, .. } = &mut *state;
        // A waker can outlive its task.
        let Some(task) = tasks.get_mut(&task_id) else { return };
        let process = task.process;

        // The task must wait while its process is paused or has no free thread.
        let is_deferred = faults.defer_if_paused(process, task_id);
        if is_deferred {
            return;
        }
        if let Some(until) = resources.busy_until(process, *now) {
            let waker = task.waker.clone();
            state.wake_at(until, waker);
            return;
        }

        // Take the future out of the state, to poll it without the lock.
        let Some(mut future) = task.future.take() else { return };
        let waker = task.waker.clone();

        // Virtual time advances only while all tasks wait. A task that is always ready would
        // therefore hang the test without reaching any timeout, so limit the polls per instant.
        state.polls += 1;
        if state.polls > MAX_POLLS_PER_INSTANT {
            let SimState { seed, now, .. } = *state;
            drop(state);
            panic!("livelock: process {process} keeps running at {now:?} (seed {seed})");
        }

        // The future calls into the simulation, so the lock must be free.
        drop(state);
        let poll = future.as_mut().poll(&mut Context::from_waker(&waker));

        let mut state = self.lock();
        if poll.is_ready() {
            state.tasks.remove(&task_id);
        } else if let Some(task) = state.tasks.get_mut(&task_id) {
            // The task is pending, so put its future back for the next poll.
            task.future = Some(future);
            return;
        }

        // The task is done, or its process was killed while it ran. Drop the future while the lock
        // is free.
        drop(state);
        drop(future);
    }

    fn step_until(
        &self,
        limit: Duration,
        is_done: &mut dyn FnMut() -> bool,
    ) -> Result<(), SimError> {
        let end = self.elapsed() + limit;
        while !is_done() {
            let has_progressed = self.step(end);
            if !has_progressed {
                let state = self.lock();
                if state.timers.is_empty() {
                    return Err(SimError::Deadlock { seed: state.seed, after: state.now });
                }
                return Err(SimError::TimeLimit { seed: state.seed, limit });
            }
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, SimState> {
        lock(&self.state)
    }
}

impl fmt::Debug for Sim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sim").finish_non_exhaustive()
    }
}

/// The time of a timer, and a unique number.
type TimerKey = (Duration, u64);

impl SimState {
    fn generation(&self, process: u64) -> u64 {
        self.generations.get(&process).copied().unwrap_or(0)
    }

    fn advance_to(&mut self, time: Duration) {
        if time > self.now {
            self.now = time;
            self.polls = 0;
        }
    }

    /// Advances the time to the next timer, and returns its waker. Returns `None` if no timer
    /// expires by `end`.
    fn expire_next_timer(&mut self, end: Duration) -> Option<Waker> {
        let timer = self.timers.first_entry()?;
        let (due_at, _) = *timer.key();
        if due_at > end {
            return None;
        }
        let waker = timer.remove();

        self.advance_to(due_at);
        let nanos = u64::try_from(due_at.as_nanos()).unwrap_or(u64::MAX);
        self.trace.event(TraceEvent::Timer, &[nanos]);
        Some(waker)
    }

    fn number(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    fn wake_at(&mut self, at: Duration, waker: Waker) -> TimerKey {
        let timer = (at, self.number());
        self.timers.insert(timer, waker);
        timer
    }
}

/// One generation of a simulated process, with its tasks, clock and sockets. After the process was
/// killed, its calls have no effect.
#[derive(Debug)]
pub struct SimProcess {
    sim: Sim,
    id: u64,
    generation: u64,
}

impl SimProcess {
    /// Returns the number of the process.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns a directory on the disk of the process.
    #[must_use]
    pub fn files(self: &Arc<Self>, directory: &str) -> Arc<SimFiles> {
        SimFiles::open(Arc::clone(self), directory)
    }

    /// Returns whether this generation of the process is still running.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.is_current(&self.sim.lock())
    }

    fn is_current(&self, state: &SimState) -> bool {
        state.generation(self.id) == self.generation
    }
}

impl Runtime for SimProcess {
    fn spawn(&self, task: BoxFuture<'static>) {
        let mut state = self.sim.lock();
        if !self.is_current(&state) {
            drop(state);
            drop(task);
            return;
        }

        let id = state.number();
        let waker = Waker::from(Arc::new(TaskWaker { id, ready: Arc::clone(&self.sim.ready) }));
        state
            .tasks
            .insert(id, SimTask { process: self.id, future: Some(task), waker: waker.clone() });
        waker.wake();
    }

    fn now(&self) -> Instant {
        let state = self.sim.lock();
        state.epoch + state.clocks.of(self.id).local(state.now)
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        Box::pin(SimTimer::new(self.sim.clone(), self.id, deadline))
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        let (done, end) = oneshot::channel();
        self.spawn(Box::pin(async move {
            work();
            // The caller may have dropped the future.
            let _ = done.send(());
        }));
        Box::pin(async move {
            // Cancelled only when the process is killed, which also drops the caller.
            let _ = end.await;
        })
    }

    fn wall_clock(&self) -> SystemTime {
        let state = self.sim.lock();
        let clock = state.clocks.of(self.id);
        SystemTime::UNIX_EPOCH + clock.wall(WALL_CLOCK_AT_START + clock.local(state.now))
    }

    fn random(&self) -> u64 {
        self.sim.lock().rng.u64(..)
    }

    /// Returns a directory on the disk of the process, as [`files`](SimProcess::files) does.
    #[cfg(feature = "storage-file")]
    fn directory(&self, path: &std::path::Path) -> std::io::Result<Arc<dyn super::Files>> {
        let Self { sim, id, generation } = self;
        let process = Arc::new(Self { sim: sim.clone(), id: *id, generation: *generation });
        Ok(process.files(&path.to_string_lossy()))
    }

    fn is_simulated(&self) -> bool {
        true
    }
}

#[async_trait]
impl Net for SimProcess {
    async fn dial(&self, address: &str) -> std::io::Result<BoxStream> {
        dial(self, address).await
    }

    async fn listen(&self, address: &str) -> std::io::Result<Box<dyn Listener>> {
        net::listen(self, address)
    }

    async fn lookup(&self, address: &str) -> std::io::Result<Vec<String>> {
        let (time, addresses) = self.sim.lock().net.names.lookup(address);
        if !time.is_zero() {
            self.timer(self.now() + time).await;
        }
        addresses
    }

    async fn connect(&self, address: &str) -> std::io::Result<BoxStream> {
        net::connect(self, address).await
    }

    fn connects_to_kernel(&self) -> bool {
        true
    }
}

/// The documentation of [`Sim::run_for`] states this number.
const MAX_POLLS_PER_INSTANT: u64 = 20_000_000;
/// The wall-clock time at the start: 2026-01-01 21:30 UTC.
const WALL_CLOCK_AT_START: Duration = Duration::from_secs(1_767_303_000);

#[cfg(test)]
mod tests;
