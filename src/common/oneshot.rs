//! A channel for one value. Each command has one for its response.
//!
//! It behaves like that of `futures`, which takes three locks to send a value and four to receive
//! it.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use futures::channel::oneshot::Canceled;

use super::lock::lock;

/// Sends the value. The receiver gets an error if the sender is dropped instead.
#[derive(Debug)]
pub(crate) struct Sender<T>(Option<Arc<Channel<T>>>);

/// Waits for the value.
#[derive(Debug)]
pub(crate) struct Receiver<T>(Arc<Channel<T>>);

#[derive(Debug)]
struct Channel<T> {
    state: Mutex<ChannelState<T>>,
    is_abandoned: AtomicBool,
}

#[derive(Debug)]
enum ChannelState<T> {
    /// The value, or `None` if it was received, or if the sender or the receiver was dropped.
    Ended(Option<T>),
    /// Before the first poll of the receiver, the waker does nothing.
    Waiting(Waker),
}

pub(crate) fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let state = Mutex::new(ChannelState::Waiting(Waker::noop().clone()));
    let channel = Arc::new(Channel { state, is_abandoned: AtomicBool::new(false) });
    (Sender(Some(Arc::clone(&channel))), Receiver(channel))
}

impl<T> Sender<T> {
    /// Sends the value, or drops it if there is no receiver any more.
    pub(crate) fn send(mut self, value: T) {
        self.end(Some(value));
    }

    /// Returns whether the receiver was dropped or [abandoned](Receiver::abandon).
    pub(crate) fn is_abandoned(&self) -> bool {
        self.0.as_ref().is_some_and(|channel| channel.is_abandoned.load(Ordering::Relaxed))
    }

    fn end(&mut self, value: Option<T>) {
        let Some(channel) = self.0.take() else { return };
        let before = std::mem::replace(&mut *lock(&channel.state), ChannelState::Ended(value));

        // Release this reference before the wake-up, so that dropping the receiver needs no lock.
        drop(channel);
        if let ChannelState::Waiting(waker) = before {
            waker.wake();
        }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.end(None);
    }
}

impl<T> Receiver<T> {
    /// Tells the sender that the value is no longer wanted. It can still be received.
    pub(crate) fn abandon(&self) {
        self.0.is_abandoned.store(true, Ordering::Relaxed);
    }
}

impl<T> Future for Receiver<T> {
    type Output = Result<T, Canceled>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = lock(&self.0.state);
        let old_waker = match &mut *state {
            ChannelState::Ended(value) => return Poll::Ready(value.take().ok_or(Canceled)),
            ChannelState::Waiting(waker) if waker.will_wake(cx.waker()) => return Poll::Pending,
            ChannelState::Waiting(waker) => std::mem::replace(waker, cx.waker().clone()),
        };

        // Drop the old waker without the lock, because a waker is foreign code.
        drop(state);
        drop(old_waker);
        Poll::Pending
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        // After the response, the sender does not exist any more, and the lock is not needed.
        if Arc::strong_count(&self.0) > 1 {
            self.abandon();

            // The sender must not wake a task that does not wait for it.
            let old = std::mem::replace(&mut *lock(&self.0.state), ChannelState::Ended(None));
            drop(old);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;
    use std::thread;

    use futures::executor::block_on;

    use super::*;
    use crate::common::interleavings::{self, interleavings};

    /// A task that counts how often it is woken.
    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    impl Task {
        fn poll<T>(self: &Arc<Self>, receiver: &mut Receiver<T>) -> Poll<Result<T, Canceled>> {
            let waker = Waker::from(Arc::clone(self));
            Pin::new(receiver).poll(&mut Context::from_waker(&waker))
        }

        fn wakes(&self) -> usize {
            self.0.load(Ordering::Relaxed)
        }
    }

    #[test]
    fn last_task_is_woken_once() {
        let (first, last) = (Arc::new(Task::default()), Arc::new(Task::default()));
        let (sender, mut receiver) = channel();
        for task in [&first, &first, &last, &last] {
            assert!(task.poll(&mut receiver).is_pending());
        }
        assert_eq!(Arc::strong_count(&first), 1, "its waker was replaced");
        sender.send(7);
        assert_eq!((first.wakes(), last.wakes()), (0, 1));
        assert_eq!(last.poll(&mut receiver), Poll::Ready(Ok(7)));
    }

    #[test]
    fn dropped_sender_wakes_the_receiver() {
        let task = Arc::new(Task::default());
        let (sender, mut receiver) = channel::<()>();
        assert!(task.poll(&mut receiver).is_pending());
        drop(sender);
        assert_eq!(task.wakes(), 1);
        assert_eq!(task.poll(&mut receiver), Poll::Ready(Err(Canceled)));
    }

    #[test]
    fn dropped_receiver_is_not_woken() {
        let (task, value) = (Arc::new(Task::default()), Arc::new(()));
        let (sender, mut receiver) = channel();
        assert!(task.poll(&mut receiver).is_pending());
        drop(receiver);
        assert_eq!(Arc::strong_count(&task), 1, "its waker was dropped");
        sender.send(Arc::clone(&value));
        assert_eq!((task.wakes(), Arc::strong_count(&value)), (0, 1));
    }

    /// Both threads catch up with each other many times. After a lost wake-up, the test would hang.
    #[test]
    fn threads_lose_no_value() {
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..100_000).map(|_| channel()).unzip();
        thread::scope(|scope| {
            scope.spawn(move || {
                for (number, sender) in senders.into_iter().enumerate() {
                    // Every third sender is dropped.
                    if number % 3 > 0 {
                        sender.send(number);
                    }
                }
            });
            for (number, receiver) in receivers.into_iter().enumerate() {
                let expected = if number % 3 > 0 { Ok(number) } else { Err(Canceled) };
                assert_eq!(block_on(receiver), expected);
            }
        });
    }

    /// The receiver is polled with new wakers, and may be dropped as its last step.
    #[test]
    fn every_order_ends_the_receiver_and_frees_the_value() {
        for (sends, stays) in [(true, true), (true, false), (false, true), (false, false)] {
            for order in interleavings(&[1, 3]) {
                let (value, mut task) = (Arc::new(()), interleavings::Task::default());
                let (sender, receiver) = channel();
                let (mut sender, mut receiver) = (Some(sender), Some(receiver));
                let mut result = Poll::Pending;
                let mut poll = |task: &mut interleavings::Task,
                                receiver: &mut Option<Receiver<_>>| {
                    if let (Poll::Pending, Some(receiver)) = (result, receiver) {
                        result = task.poll(|cx| Pin::new(receiver).poll(cx)).map(|got| got.is_ok());
                    }
                };
                for step in &order {
                    match step {
                        (0, _) if sends => sender.take().unwrap().send(Arc::clone(&value)),
                        (0, _) => sender = None,
                        (_, 2) if !stays => receiver = None,
                        _ => {
                            task.wake();
                            poll(&mut task, &mut receiver);
                        }
                    }
                }
                poll(&mut task, &mut receiver);
                assert!(!stays || result == Poll::Ready(sends), "{order:?}");
                assert_eq!(Arc::strong_count(&value), 1, "{order:?}");
            }
        }
    }
}
