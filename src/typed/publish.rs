//! The events that a state publishes while it applies a command.

use std::any::Any;
use std::cell::RefCell;
use std::sync::Arc;

use super::State;

/// A state that publishes events, such as the key that a command has changed.
///
/// [`Node::subscribe`](super::Node::subscribe) returns them on each server, in the order of the
/// log. They are not stored: a server that applies a command again after a restart also publishes
/// its events again.
///
/// # Examples
///
/// ```
/// use std::collections::BTreeMap;
///
/// use kontiki::{LogId, Publish, State};
///
/// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// struct Flags(BTreeMap<String, bool>);
///
/// impl State for Flags {
///     type Command = (String, bool);
///     type Response = ();
///
///     fn apply(&mut self, _at: LogId, (name, value): (String, bool)) {
///         if self.0.insert(name.clone(), value) != Some(value) {
///             Self::publish((name, value));
///         }
///     }
/// }
///
/// impl Publish for Flags {
///     type Event = (String, bool);
/// }
/// ```
pub trait Publish: State {
    /// An event. Each subscriber receives a clone.
    type Event: Clone + Send + Sync + 'static;

    /// The maximum number of events that a server retains for slow or new subscribers. It retains
    /// those of the last command in any case. Default: 10,000.
    const MAX_RETAINED_EVENTS: usize = MAX_RETAINED_EVENTS;

    /// Publishes an event of the current command. Call this method only in
    /// [`apply`](State::apply), [`expire`](State::expire) and
    /// [`membership_changed`](State::membership_changed), and on the same thread. Elsewhere, it has
    /// no effect.
    ///
    /// It has no argument `self`, so that it can be called while parts of the state are borrowed.
    fn publish(event: Self::Event) {
        PUBLISHED.with_borrow_mut(|published| {
            if let Some(published) = published {
                published.events.push(Arc::new(event));
                published.max_retained = Self::MAX_RETAINED_EVENTS;
            }
        });
    }
}

/// An event of any type. The state machine does not know whether its state publishes events.
pub(super) type AnyEvent = Arc<dyn Any + Send + Sync>;

/// The events of one command.
#[derive(Debug, Default)]
pub(super) struct PublishedEvents {
    pub(super) events: Vec<AnyEvent>,
    pub(super) max_retained: usize,
}

/// Calls `f`. Only events that are published on this thread during the call are collected.
pub(super) fn collect<T>(f: impl FnOnce() -> T) -> T {
    /// Ends the collection, also after a panic.
    struct PublisherEnd;
    impl Drop for PublisherEnd {
        fn drop(&mut self) {
            drop(PUBLISHED.take());
        }
    }

    PUBLISHED.set(Some(PublishedEvents::default()));
    let _end = PublisherEnd;
    f()
}

/// Returns the events since the last call, if there are any. Call this inside [`collect`].
pub(super) fn take() -> Option<PublishedEvents> {
    PUBLISHED.with_borrow_mut(|published| {
        let published = published.as_mut()?;
        if published.events.is_empty() {
            return None;
        }
        Some(std::mem::take(published))
    })
}

/// Returns the events of this type.
pub(super) fn of_type<E: Clone + 'static>(events: &[AnyEvent]) -> Vec<E> {
    events.iter().filter_map(|event| event.downcast_ref::<E>().cloned()).collect()
}

pub(super) const MAX_RETAINED_EVENTS: usize = 10_000;

thread_local! {
    /// `None` outside of [`collect`].
    static PUBLISHED: RefCell<Option<PublishedEvents>> = const { RefCell::new(None) };
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::common::id::LogId;
    use crate::state::machine::Command;
    use crate::typed::machine;

    /// Publishes the numbers below each command.
    #[derive(Clone, Default, Deserialize, Serialize)]
    struct Counter(u64);

    impl State for Counter {
        type Command = u64;
        type Response = u64;

        fn apply(&mut self, _: LogId, count: u64) -> u64 {
            (0..count).for_each(Self::publish);
            self.0 += count;
            self.0
        }
    }

    impl Publish for Counter {
        type Event = u64;
    }

    #[test]
    fn events_have_the_position_of_their_command() {
        let (mut machine, state) = machine(Counter::default());
        let command = |(index, data): (u64, &'static str)| Command {
            log_id: LogId { term: 1, index },
            data: data.into(),
        };
        let commands = [(5, "2"), (6, "0"), (8, "1")].map(command);
        machine.apply(commands.into()).now_or_never().unwrap().unwrap();
        let next = |after| {
            let next = state.progress().events.next(after).unwrap();
            next.map(|(position, events)| (position, of_type::<u64>(&events)))
        };
        assert_eq!(next(0), Some((5, vec![0, 1])));
        assert_eq!(next(5), Some((8, vec![0])));
        assert_eq!(next(8), None);
        assert_eq!(state.progress().position(), 8);
    }

    #[test]
    fn events_without_a_collector_are_dropped() {
        Counter::default().apply(LogId::default(), 3);
        assert!(collect(take).is_none());
        let panic = std::panic::catch_unwind(|| collect::<()>(|| panic!("planted")));
        assert!(panic.is_err());
        Counter::publish(1);
        assert!(take().is_none());
    }
}
