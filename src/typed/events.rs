//! The latest events of a server.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use super::changes::Changes;
use super::publish::{AnyEvent, PublishedEvents};
use crate::common::lock::lock;

/// Retains a limited number of events for subscribers, which read them in their own tasks.
#[derive(Debug, Default)]
pub(super) struct EventLog {
    retained: Mutex<Retained>,
    /// There are events of which the subscribers were not notified.
    has_changed: AtomicBool,
    pub(super) changes: Arc<Changes>,
}

#[derive(Debug, Default)]
struct Retained {
    /// All events after this position are retained.
    complete_after: u64,
    /// In the order of their positions.
    commands: VecDeque<CommandEvents>,
    /// The number of events.
    count: usize,
}

/// The position of a command that has published events, and these events.
type CommandEvents = (u64, Arc<[AnyEvent]>);

/// The events after a position are not complete.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Incomplete;

impl EventLog {
    /// Adds the events of the command at `position`. Drops the oldest ones if there are too many.
    pub(super) fn append(&self, position: u64, published: PublishedEvents) {
        let PublishedEvents { events, max_retained } = published;
        let mut dropped = Vec::new();
        let mut retained = lock(&self.retained);
        retained.count += events.len();
        retained.commands.push_back((position, events.into()));

        // Drop whole commands, oldest first, but always keep the newest one.
        while retained.count > max_retained
            && retained.commands.len() > 1
            && let Some((position, events)) = retained.commands.pop_front()
        {
            retained.count -= events.len();
            retained.complete_after = retained.complete_after.max(position);
            dropped.push(events);
        }
        drop(retained);
        self.has_changed.store(true, Ordering::Relaxed);

        // Dropped without the lock, because events are foreign code.
        drop(dropped);
    }

    /// Drops all events. The state at `position` did not result from the commands before it.
    pub(super) fn restart(&self, position: u64) {
        let new = Retained { complete_after: position, ..Retained::default() };
        let old = std::mem::replace(&mut *lock(&self.retained), new);
        self.has_changed.store(true, Ordering::Relaxed);
        drop(old);
    }

    /// Ends the subscriptions that are before `position`. Later events stay available.
    pub(super) fn invalidate_before(&self, position: u64) {
        let mut retained = lock(&self.retained);
        if position <= retained.complete_after {
            return;
        }
        retained.complete_after = position;
        drop(retained);

        self.changes.notify();
    }

    /// Notifies the subscribers, if there is something new.
    pub(super) fn notify(&self) {
        let has_changed = self.has_changed.swap(false, Ordering::Relaxed);
        if has_changed {
            self.changes.notify();
        }
    }

    /// Returns the position after which all events are retained.
    pub(super) fn complete_after(&self) -> u64 {
        lock(&self.retained).complete_after
    }

    /// Returns the events of the first command after a position that has published some, or `None`
    /// if there is none yet.
    pub(super) fn next(&self, after: u64) -> Result<Option<CommandEvents>, Incomplete> {
        let retained = lock(&self.retained);
        if after < retained.complete_after {
            return Err(Incomplete);
        }
        let next = retained.commands.partition_point(|(position, _)| *position <= after);
        Ok(retained.commands.get(next).cloned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::typed::publish::of_type;

    /// Appends a command with these events, of which three are retained.
    fn append(log: &EventLog, position: u64, events: &[u64]) {
        let events = events.iter().map(|event| Arc::new(*event) as AnyEvent).collect();
        log.append(position, PublishedEvents { events, max_retained: 3 });
    }

    fn next(log: &EventLog, after: u64) -> Result<Option<(u64, Vec<u64>)>, Incomplete> {
        let next = log.next(after)?;
        Ok(next.map(|(position, events)| (position, of_type(&events))))
    }

    #[test]
    fn events_are_returned_in_the_order_of_the_log() {
        let log = EventLog::default();
        assert_eq!(next(&log, 0), Ok(None));
        append(&log, 2, &[1, 2]);
        append(&log, 5, &[3]);
        assert_eq!(next(&log, 0), Ok(Some((2, vec![1, 2]))));
        assert_eq!(next(&log, 2), Ok(Some((5, vec![3]))));
        assert_eq!(next(&log, 4), Ok(Some((5, vec![3]))));
        assert_eq!(next(&log, 5), Ok(None));
        assert_eq!(next(&log, 9), Ok(None), "a server that is behind has no error");
    }

    #[test]
    fn oldest_commands_are_dropped_completely() {
        let log = EventLog::default();
        append(&log, 2, &[1, 2]);
        append(&log, 5, &[3, 4]);
        assert_eq!(next(&log, 1), Err(Incomplete));
        assert_eq!(next(&log, 2), Ok(Some((5, vec![3, 4]))));
        append(&log, 6, &[5, 6, 7, 8]);
        assert_eq!(next(&log, 4), Err(Incomplete));
        let last = Ok(Some((6, vec![5, 6, 7, 8])));
        assert_eq!(next(&log, 5), last, "the last command is retained in any case");
    }

    #[test]
    fn skipped_positions_stay_invalid_when_older_events_are_dropped() {
        let log = EventLog::default();
        append(&log, 2, &[1, 2]);
        log.invalidate_before(7);
        append(&log, 9, &[3, 4]);
        assert_eq!(next(&log, 6), Err(Incomplete));
        assert_eq!(next(&log, 7), Ok(Some((9, vec![3, 4]))));
    }

    #[test]
    fn replaced_state_ends_earlier_positions() {
        let log = EventLog::default();
        append(&log, 2, &[1]);
        log.restart(4);
        assert_eq!(next(&log, 2), Err(Incomplete));
        assert_eq!(next(&log, 4), Ok(None));
        append(&log, 5, &[2]);
        assert_eq!(next(&log, 4), Ok(Some((5, vec![2]))));
    }
}
