//! A flag for which one task can wait.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;

/// A flag that wakes a task when it is set. Only one task at a time may wait for it.
#[derive(Debug, Default)]
pub(crate) struct Flag {
    is_set: AtomicBool,
    waker: AtomicWaker,
}

impl Flag {
    pub(crate) fn set(&self) {
        let was_set = self.is_set.swap(true, Ordering::AcqRel);
        if !was_set {
            self.waker.wake();
        }
    }

    /// Clears the flag, and returns whether it was set.
    #[cfg(feature = "storage-file")]
    pub(crate) fn take(&self) -> bool {
        self.is_set.swap(false, Ordering::AcqRel)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    pub(crate) fn poll_set(&self, cx: &mut Context<'_>) -> Poll<()> {
        // Register first. In the other order, a `set` between the two steps would wake no task.
        self.waker.register(cx.waker());
        if self.is_set() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Waits until the flag is set. The flag stays set.
    pub(crate) async fn wait(&self) {
        poll_fn(|cx| self.poll_set(cx)).await;
    }

    /// Waits until the flag is set, and clears it. Several calls of `set` may count as one.
    #[cfg(all(feature = "storage-file", feature = "typed"))]
    pub(crate) async fn wait_and_clear(&self) {
        self.wait().await;
        self.take();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::task::{Wake, Waker};

    use super::*;

    /// A task that counts its wake-ups.
    #[derive(Default)]
    struct Task {
        flag: Flag,
        woken: AtomicUsize,
        /// Whether the flag was set at the last wake-up.
        saw_flag: AtomicBool,
    }

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.woken.fetch_add(1, Ordering::Relaxed);
            self.saw_flag.store(self.flag.is_set.load(Ordering::Acquire), Ordering::Relaxed);
        }
    }

    impl Task {
        fn poll(self: &Arc<Self>) -> bool {
            let waker = Waker::from(Arc::clone(self));
            pin!(self.flag.wait_and_clear()).poll(&mut Context::from_waker(&waker)).is_ready()
        }

        fn is_woken(&self) -> bool {
            self.woken.load(Ordering::Relaxed) > 0
        }
    }

    /// Sets a flag when it is dropped.
    struct SetOnDrop(Arc<Task>);

    impl Wake for SetOnDrop {
        fn wake(self: Arc<Self>) {
            unreachable!("another waker has replaced this one");
        }
    }

    impl Drop for SetOnDrop {
        fn drop(&mut self) {
            self.0.flag.is_set.store(true, Ordering::Release);
        }
    }

    /// Another thread executes the two steps of `set`, each before or after a poll.
    #[test]
    fn flag_is_not_lost_between_its_steps() {
        for steps_before in 0..=2 {
            let task = Arc::<Task>::default();
            let steps: [&dyn Fn(); 2] =
                [&|| task.flag.is_set.store(true, Ordering::Release), &|| task.flag.waker.wake()];
            for step in &steps[..steps_before] {
                step();
            }
            let is_ready = task.poll();
            for step in &steps[steps_before..] {
                step();
            }
            assert!(is_ready || task.is_woken() && task.poll(), "{steps_before}");
            assert!(!task.poll(), "it counts once");
        }
    }

    /// The woken task may run at once on another thread.
    #[test]
    fn flag_is_set_before_the_task_is_woken() {
        let task = Arc::<Task>::default();
        assert!(!task.poll());
        task.flag.set();
        assert!(task.saw_flag.load(Ordering::Relaxed));
    }

    /// The registration drops the previous waker, which acts as another thread at this moment. Its
    /// wake-up may have reached that waker, so the task must look at the flag afterwards.
    #[test]
    fn flag_during_the_registration_is_seen() {
        let task = Arc::<Task>::default();
        task.flag.waker.register(&Waker::from(Arc::new(SetOnDrop(Arc::clone(&task)))));
        assert!(task.poll());
    }

    #[test]
    fn several_calls_of_set_count_as_one() {
        let task = Arc::<Task>::default();
        for _ in 0..3 {
            task.flag.set();
        }
        assert!(task.poll() && !task.poll());
    }
}
