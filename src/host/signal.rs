//! Wakes a task when there is work for it.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use futures::task::AtomicWaker;

/// Wakes one task. Several signals before the task looks count as one.
#[derive(Debug, Default)]
pub(super) struct Signal {
    is_set: AtomicBool,
    waker: AtomicWaker,
}

impl Signal {
    pub(super) fn set(&self) {
        self.is_set.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Waits for the next signal. Only one task may call this.
    pub(super) async fn wait(&self) {
        poll_fn(|cx| {
            self.waker.register(cx.waker());
            match self.is_set.swap(false, Ordering::AcqRel) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::task::{Context, Wake, Waker};

    use super::*;

    /// A task that counts its wake-ups.
    #[derive(Default)]
    struct Task {
        signal: Signal,
        woken: AtomicUsize,
        /// Whether the signal was set at the last wake-up.
        saw_signal: AtomicBool,
    }

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.woken.fetch_add(1, Ordering::Relaxed);
            self.saw_signal.store(self.signal.is_set.load(Ordering::Acquire), Ordering::Relaxed);
        }
    }

    impl Task {
        fn poll(self: &Arc<Self>) -> bool {
            let waker = Waker::from(Arc::clone(self));
            pin!(self.signal.wait()).poll(&mut Context::from_waker(&waker)).is_ready()
        }

        fn is_woken(&self) -> bool {
            self.woken.load(Ordering::Relaxed) > 0
        }
    }

    /// Sets a signal when it is dropped.
    struct SetOnDrop(Arc<Task>);

    impl Wake for SetOnDrop {
        fn wake(self: Arc<Self>) {
            unreachable!("another waker has replaced this one");
        }
    }

    impl Drop for SetOnDrop {
        fn drop(&mut self) {
            self.0.signal.is_set.store(true, Ordering::Release);
        }
    }

    /// Another thread executes the two steps of `set`, each before or after a poll.
    #[test]
    fn signal_is_not_lost_between_its_steps() {
        for steps_before in 0..=2 {
            let task = Arc::<Task>::default();
            let steps: [&dyn Fn(); 2] =
                [&|| task.signal.is_set.store(true, Ordering::Release), &|| {
                    task.signal.waker.wake()
                }];
            steps[..steps_before].iter().for_each(|step| step());
            let is_ready = task.poll();
            steps[steps_before..].iter().for_each(|step| step());
            assert!(is_ready || task.is_woken() && task.poll(), "{steps_before}");
            assert!(!task.poll(), "it counts once");
        }
    }

    /// The woken task may run at once on another thread.
    #[test]
    fn signal_is_set_before_the_task_is_woken() {
        let task = Arc::<Task>::default();
        assert!(!task.poll());
        task.signal.set();
        assert!(task.saw_signal.load(Ordering::Relaxed));
    }

    /// The registration drops the previous waker, which acts as another thread at this moment. Its
    /// wake-up may have reached that waker, so the task must look at the signal afterwards.
    #[test]
    fn signal_during_the_registration_is_seen() {
        let task = Arc::<Task>::default();
        task.signal.waker.register(&Waker::from(Arc::new(SetOnDrop(Arc::clone(&task)))));
        assert!(task.poll());
    }

    #[test]
    fn several_signals_count_as_one() {
        let task = Arc::<Task>::default();
        (0..3).for_each(|_| task.signal.set());
        assert!(task.poll() && !task.poll());
    }
}
