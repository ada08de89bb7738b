//! The threads that copy, encode and decode a state.
//!
//! A large state keeps its thread. Allocators such as that of glibc give each new thread the next
//! arena, and reuse freed memory only within an arena. With a new thread for each step of each
//! snapshot, the process would keep the memory of a whole state in many arenas.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::thread;

use futures::channel::oneshot;

use crate::common::lock::lock;

/// The idle thread of one state. It ends when this value is dropped.
#[derive(Default)]
pub(crate) struct KeptThread {
    idle: Mutex<Option<mpsc::Sender<Job>>>,
    /// A `Host` has too many small states for a thread each.
    is_large: AtomicBool,
}

/// Runs work on the thread of a state if that is idle, and otherwise on a new one. The default
/// keeps no thread.
#[derive(Clone, Default)]
pub(crate) struct Threads(Weak<KeptThread>);

/// Does the work, and returns the function that sends its result.
type Job = Box<dyn FnOnce() -> Box<dyn FnOnce()> + Send>;

impl Threads {
    #[cfg_attr(not(feature = "typed"), expect(dead_code, reason = "only typed states keep one"))]
    pub(crate) fn of(kept: &Arc<KeptThread>) -> Self {
        Self(Arc::downgrade(kept))
    }

    /// Records that the state has at least this size when it is encoded.
    pub(super) fn note_size(&self, bytes: usize) {
        if bytes >= MIN_KEPT_BYTES
            && let Some(kept) = self.0.upgrade()
        {
            kept.is_large.store(true, Ordering::Relaxed);
        }
    }

    /// Starts `run(work)`. Returns `work` if the system cannot create a thread.
    pub(super) fn spawn<W: Send + 'static, T: Send + 'static>(
        &self,
        work: W,
        run: impl FnOnce(W) -> T + Send + 'static,
    ) -> Result<oneshot::Receiver<thread::Result<T>>, W> {
        let Some(thread) = self.idle_or_new() else { return Err(work) };

        let (sender, result) = oneshot::channel();
        let job: Job = Box::new(move || {
            let result = catch_unwind(AssertUnwindSafe(|| run(work)));
            // The caller may have been cancelled.
            Box::new(move || drop(sender.send(result)))
        });

        // If the thread has ended, the receiver reports that.
        let _ = thread.send(job);
        Ok(result)
    }

    /// Takes the idle thread, or starts a new one. Returns `None` if the system cannot create one.
    fn idle_or_new(&self) -> Option<mpsc::Sender<Job>> {
        if let Some(kept) = self.0.upgrade() {
            let idle = lock(&kept.idle).take();
            if idle.is_some() {
                return idle;
            }
        }

        let (sender, jobs) = mpsc::channel();
        let threads = self.clone();
        thread::Builder::new()
            .name("kontiki-state".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(move || threads.serve(jobs))
            .ok()?;
        Some(sender)
    }

    fn serve(&self, mut jobs: mpsc::Receiver<Job>) {
        while let Ok(job) = jobs.recv() {
            let respond = job();
            // Become idle before responding, so that the next step of the snapshot gets this
            // thread.
            jobs = self.offer();
            respond();
        }
    }

    /// Returns the receiver of the next job, which is closed unless the state keeps this thread.
    fn offer(&self) -> mpsc::Receiver<Job> {
        let (sender, jobs) = mpsc::channel();
        if let Some(kept) = self.0.upgrade()
            && kept.is_large.load(Ordering::Relaxed)
        {
            lock(&kept.idle).get_or_insert(sender);
        }
        jobs
    }
}

/// The encoded size from which on a state keeps its thread.
const MIN_KEPT_BYTES: usize = 16 << 20;
/// The size of the stack. Decoding needs up to 2 KiB for each level of a nested state. The system
/// provides only the memory that is used.
const STACK_BYTES: usize = 64 << 20;

#[cfg(test)]
#[cfg(feature = "typed")]
mod tests {
    use std::cell::RefCell;

    use futures::executor::block_on;

    use super::*;

    fn thread_id(threads: &Threads) -> thread::ThreadId {
        block_on(threads.spawn((), |()| thread::current().id()).unwrap()).unwrap().unwrap()
    }

    #[test]
    fn only_a_large_state_keeps_its_thread() {
        let kept = Arc::default();
        let threads = Threads::of(&kept);
        threads.note_size(MIN_KEPT_BYTES - 1);
        assert_ne!(thread_id(&threads), thread_id(&threads));
        threads.note_size(MIN_KEPT_BYTES);
        let first = thread_id(&threads);
        let panicked = threads.spawn((), |()| std::panic::resume_unwind(Box::new(())));
        block_on(panicked.unwrap()).unwrap().unwrap_err();
        assert_eq!(thread_id(&threads), first);
    }

    #[test]
    fn busy_thread_delays_no_other_work() {
        let kept = Arc::default();
        let (threads, (end, ended)) = (Threads::of(&kept), mpsc::channel::<()>());
        threads.note_size(MIN_KEPT_BYTES);
        let first = thread_id(&threads);
        let busy = threads.spawn(ended, |ended| ended.recv()).unwrap();
        assert_ne!(thread_id(&threads), first);
        end.send(()).unwrap();
        block_on(busy).unwrap().unwrap().unwrap();
    }

    #[test]
    fn thread_ends_with_its_state() {
        thread_local! {
            static ALIVE: RefCell<Option<oneshot::Sender<()>>> = const { RefCell::new(None) };
        }
        let kept = Arc::default();
        let (threads, (alive, mut ended)) = (Threads::of(&kept), oneshot::channel());
        threads.note_size(MIN_KEPT_BYTES);
        block_on(threads.spawn(alive, |alive| ALIVE.set(Some(alive))).unwrap()).unwrap().unwrap();
        assert_eq!(ended.try_recv(), Ok(None));
        drop(kept);
        block_on(ended).unwrap_err();
    }
}
