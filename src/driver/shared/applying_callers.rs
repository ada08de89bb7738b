//! The callers whose entries the state machine is about to apply.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use crate::common::id::LogId;
use crate::common::lock::lock;
use crate::driver::commands::caller::ProposeCaller;
use crate::results::operations::ProposeError;

/// The callers whose entries the state machine's task applies, in order of index. That task
/// responds to them. The driver fails them at their deadline.
#[derive(Debug, Default)]
pub(crate) struct ApplyingCallers {
    callers: Mutex<VecDeque<(LogId, ProposeCaller)>>,
    /// The number of callers that had left when their responses were ready.
    departed: AtomicUsize,
}

impl ApplyingCallers {
    pub(crate) fn extend(&self, callers: Vec<(LogId, ProposeCaller)>) {
        let mut waiting = lock(&self.callers);
        if waiting.is_empty() {
            *waiting = callers.into();
        } else {
            waiting.extend(callers);
        }
    }

    /// Returns whether there are callers up to `index`.
    pub(crate) fn has_up_to(&self, index: u64) -> bool {
        lock(&self.callers).front().is_some_and(|(position, _)| position.index <= index)
    }

    /// Removes and returns the callers up to `index`, which must receive their responses now. The
    /// first response releases the bytes of all their commands with one operation.
    pub(crate) fn take_up_to(&self, index: u64) -> Vec<(LogId, ProposeCaller)> {
        let mut callers = lock(&self.callers);
        let count = callers.partition_point(|(position, _)| position.index <= index);
        let mut taken: Vec<_> = if count == callers.len() {
            std::mem::take(&mut *callers).into()
        } else {
            callers.drain(..count).collect()
        };
        drop(callers);

        if let Some(((_, first), others)) = taken.split_first_mut() {
            first.permit.merge(others.iter_mut().map(|(_, other)| &mut other.permit));
        }

        let departed = taken.iter().filter(|(_, caller)| caller.has_left()).count();
        if departed > 0 {
            self.departed.fetch_add(departed, Ordering::Relaxed);
        }
        taken
    }

    /// Returns how many responses have come too late for their callers since the last call.
    pub(crate) fn take_departed(&self) -> usize {
        self.departed.swap(0, Ordering::Relaxed)
    }

    /// Fails the calls whose deadline has passed. Entries that load a state have more time.
    pub(crate) fn expire(&self, now: Instant) {
        self.fail(|caller| caller.is_expired_after_commit(now));
    }

    /// Fails all calls whose deadline has passed, because the state machine hangs.
    pub(crate) fn expire_while_stalled(&self, now: Instant) {
        self.fail(|caller| caller.is_expired(now));
    }

    /// Fails all calls, because no task responds to them any more.
    pub(crate) fn fail_all(&self) {
        self.fail(|_| true);
    }

    fn fail(&self, filter: impl Fn(&ProposeCaller) -> bool) {
        let mut callers = lock(&self.callers);
        let mut waiting = Vec::from(std::mem::take(&mut *callers));
        let failed: Vec<_> = waiting.extract_if(.., |(_, caller)| filter(caller)).collect();
        *callers = waiting.into();
        drop(callers);

        for (_, caller) in failed {
            caller.respond(Err(ProposeError::Unknown));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::commands::caller::Presence;
    use crate::driver::responder::Responder;
    use crate::driver::shared::budget::Budget;
    use crate::storage::EntryKind;

    #[test]
    fn bytes_of_applied_commands_are_released_together() {
        let (callers, budget) = (ApplyingCallers::default(), Budget::new(50));
        let caller = |index| {
            let caller = ProposeCaller {
                responder: Responder::None,
                deadline: None,
                permit: budget.take(10).unwrap(),
                kind: EntryKind::Application,
                may_take_long: false,
                continues_atomic_batch: false,
                has_entry_index: false,
                follows_unknown: false,
                presence: Presence::default(),
            };
            (LogId { term: 1, index }, caller)
        };
        callers.extend((1..=5).map(caller).collect());
        let mut taken = callers.take_up_to(3).into_iter();
        assert!(budget.take(1).is_err());
        let (_, first) = taken.next().unwrap();
        first.respond(Err(ProposeError::Unknown));
        assert!(budget.take(31).is_err(), "two commands are still pending");
        assert!(budget.take(30).is_ok());
        drop(taken);
        callers.fail_all();
        assert!(!budget.is_used());
    }
}
