//! A bounded queue whose consumer takes all items at once.

use std::sync::Mutex;
use std::task::{Context, Poll, Waker};

use crate::common::lock::lock;

/// A queue with many producers and one consumer. A batch costs one lock and at most one wake-up,
/// which ordinary channels cannot offer. Producers never wait: an item that does not fit is
/// returned.
#[derive(Debug)]
pub(crate) struct Mailbox<T> {
    state: Mutex<MailboxState<T>>,
    max_items: usize,
}

#[derive(Debug)]
struct MailboxState<T> {
    items: Vec<T>,
    waker: Option<Waker>,
    closed: bool,
}

/// An item that was not added, and why.
#[derive(Debug)]
pub(crate) enum Rejected<T> {
    Closed(T),
    Full(T),
}

impl<T> Mailbox<T> {
    pub(crate) fn new(max_items: usize) -> Self {
        let state = MailboxState { items: Vec::new(), waker: None, closed: false };
        Self { state: Mutex::new(state), max_items }
    }

    pub(crate) fn max_items(&self) -> usize {
        self.max_items
    }

    pub(crate) fn len(&self) -> usize {
        lock(&self.state).items.len()
    }

    pub(crate) fn push(&self, item: T) -> Result<(), Rejected<T>> {
        self.push_below(item, self.max_items)
    }

    /// Like [`push`](Self::push), but ignores the limit. Used for the item that stops the
    /// consumer, and for one that would be expensive to repeat.
    pub(crate) fn push_last(&self, item: T) -> Result<(), Rejected<T>> {
        self.push_below(item, usize::MAX)
    }

    fn push_below(&self, item: T, max_items: usize) -> Result<(), Rejected<T>> {
        let mut state = lock(&self.state);
        if state.closed {
            return Err(Rejected::Closed(item));
        }
        if state.items.len() >= max_items {
            return Err(Rejected::Full(item));
        }

        state.items.push(item);

        // Wake the consumer without the lock, because a waker is foreign code.
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(())
    }

    /// Swaps all items into `into`, which must be empty. Returns `Pending` if there are none.
    pub(crate) fn poll_take(&self, cx: &Context<'_>, into: &mut Vec<T>) -> Poll<()> {
        let mut state = lock(&self.state);
        if state.items.is_empty() {
            match &mut state.waker {
                Some(waker) => waker.clone_from(cx.waker()),
                None => state.waker = Some(cx.waker().clone()),
            }
            return Poll::Pending;
        }

        std::mem::swap(&mut state.items, into);
        Poll::Ready(())
    }

    /// Drops spare capacity.
    pub(crate) fn free_memory(&self) {
        lock(&self.state).items.shrink_to_fit();
    }

    /// Rejects further items, and returns those that were not taken.
    pub(crate) fn close(&self) -> Vec<T> {
        let mut state = lock(&self.state);
        state.closed = true;
        std::mem::take(&mut state.items)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::interleavings::{Task, interleavings};

    /// P42.
    #[test]
    fn full_mailbox_returns_the_item() {
        let mailbox = Mailbox::new(2);
        let cx = Context::from_waker(Waker::noop());
        let mut taken = Vec::new();
        assert!(mailbox.poll_take(&cx, &mut taken).is_pending());
        assert!(mailbox.push(1).is_ok() && mailbox.push(2).is_ok());
        assert!(matches!(mailbox.push(3), Err(Rejected::Full(3))));
        assert!(mailbox.poll_take(&cx, &mut taken).is_ready());
        assert_eq!(taken, [1, 2]);
        assert!(mailbox.push(4).is_ok());
        assert_eq!(mailbox.close(), [4]);
        assert!(matches!(mailbox.push(5), Err(Rejected::Closed(5))));
    }

    /// Two producers add two items each. The consumer takes items three times, is woken once for
    /// another reason, and may close the mailbox at the end.
    #[test]
    fn every_order_delivers_or_returns_each_item() {
        let orders = interleavings(&[2, 2, 1, 4]);
        for (order, closes) in orders.iter().flat_map(|order| [(order, false), (order, true)]) {
            let (mailbox, mut consumer) = (Mailbox::new(2), Task::default());
            let (mut accepted, mut taken) = (Vec::new(), Vec::new());
            for &step in order {
                match step {
                    (0, _) => accepted.extend(mailbox.push(step).ok().map(|()| step)),
                    (1, _) => accepted.extend(mailbox.push_last(step).ok().map(|()| step)),
                    (2, _) => consumer.wake(),
                    (_, 3) if closes => taken.extend(mailbox.close()),
                    _ => {
                        let mut items = Vec::new();
                        let _ = consumer.poll(|cx| mailbox.poll_take(cx, &mut items));
                        taken.extend(items);
                    }
                }
                assert!(mailbox.len() == 0 || !consumer.is_asleep(), "{order:?}");
            }
            assert!(!closes || mailbox.len() == 0, "an item stays forever: {order:?}");
            taken.extend(mailbox.close());
            assert_eq!(taken, accepted, "{order:?}");
        }
    }
}
