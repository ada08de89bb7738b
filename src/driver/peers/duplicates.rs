//! Deduplicates requests from other servers.
//!
//! A transport may deliver a request twice. Executing the second copy could apply a command twice,
//! or return a result that contradicts the first one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::common::id::NodeId;
use crate::common::limits::Limits;
use crate::transport::Request;

/// Remembers which requests this server has accepted.
///
/// Memory is bounded by [`Limits::max_request_paths`] and [`Limits::max_requests_out_of_order`]. A
/// duplicate is therefore missed when it arrives after this process has restarted or after its path
/// was evicted. Use [`may_have_evicted`](Self::may_have_evicted) to detect that case and report the
/// outcome as unknown. Only one case remains undetected: the server still leads in the same term,
/// and the duplicate arrives after more than the maximum number of other paths were used.
#[derive(Debug)]
pub(crate) struct RequestDeduplicator {
    paths: BTreeMap<RequestPath, AcceptedNumbers>,
    /// Counts accepted requests; orders paths by last use.
    uses: u64,
    /// Requests of this term and earlier terms may have been evicted.
    evicted_term: u64,
    limits: Arc<Limits>,
}

/// The sender, its process start, and the remaining hops. A forwarded request can legitimately
/// arrive a second time with fewer hops, on its way to a newer leader.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct RequestPath {
    origin: NodeId,
    incarnation: u64,
    hops: u8,
}

#[derive(Debug, Default)]
struct AcceptedNumbers {
    /// All lower numbers count as accepted.
    first_tracked: u64,
    accepted: BTreeSet<u64>,
    last_use: u64,
    /// This server's term at the last use.
    term: u64,
}

impl RequestDeduplicator {
    /// Creates an empty deduplicator for a process that starts in `term`.
    pub(crate) fn new(term: u64, limits: Arc<Limits>) -> Self {
        Self { paths: BTreeMap::new(), uses: 0, evicted_term: term, limits }
    }

    /// Returns whether `request` is new, and marks it as accepted. `term` is this server's term.
    ///
    /// A request that is too old to be tracked counts as a duplicate. Its sender then times out and
    /// reports the outcome as unknown.
    pub(crate) fn accept(&mut self, request: &Request, term: u64) -> bool {
        let path = RequestPath {
            origin: request.id.origin,
            incarnation: request.id.incarnation,
            hops: request.hops,
        };
        let is_known = self.paths.contains_key(&path);
        if !is_known && self.limits.max_request_paths.is_full(self.paths.len()) {
            self.evict_least_recently_used();
        }

        self.uses += 1;
        let numbers = self.paths.entry(path).or_default();
        numbers.last_use = self.uses;
        numbers.term = term;
        numbers.accept(request.id.number, &self.limits)
    }

    /// Returns whether a request that appears new, and was sent to the leader of `term`, may have
    /// been accepted earlier.
    pub(crate) fn may_have_evicted(&self, term: u64) -> bool {
        term <= self.evicted_term
    }

    /// Forgets which requests have arrived out of order. A request that is still on its way, and
    /// was sent before one that has arrived, then counts as a duplicate.
    pub(crate) fn free_memory(&mut self) {
        for numbers in self.paths.values_mut() {
            if let Some(last) = numbers.accepted.last() {
                numbers.first_tracked = last.saturating_add(1);
                numbers.accepted.clear();
            }
        }
    }

    fn evict_least_recently_used(&mut self) {
        let oldest = self.paths.iter().min_by_key(|(_, numbers)| numbers.last_use);
        let (&path, numbers) = oldest.expect("the map is full");
        self.evicted_term = self.evicted_term.max(numbers.term);
        self.paths.remove(&path);
    }
}

impl AcceptedNumbers {
    /// Returns whether `number` is new, and marks it as accepted.
    fn accept(&mut self, number: u64, limits: &Limits) -> bool {
        if number < self.first_tracked {
            return false;
        }
        let is_new = self.accepted.insert(number);
        if !is_new {
            return false;
        }

        if limits.max_requests_out_of_order.is_exceeded(self.accepted.len() as u64)
            && let Some(oldest) = self.accepted.pop_first()
        {
            self.first_tracked = oldest.saturating_add(1);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::{RequestBody, RequestId};

    const TERM: u64 = 1;

    fn request(incarnation: u64, number: u64) -> Request {
        let id = RequestId { origin: 2.into(), incarnation, number };
        Request { id, hops: 2, term: TERM, timeout_ms: 0, body: RequestBody::ReadIndex }
    }

    fn new_deduplicator() -> RequestDeduplicator {
        RequestDeduplicator::new(0, Arc::default())
    }

    #[test]
    fn duplicate_is_rejected() {
        let mut dedup = new_deduplicator();
        assert!(dedup.accept(&request(1, 5), TERM));
        assert!(!dedup.accept(&request(1, 5), TERM));
    }

    #[test]
    fn reordered_restarted_and_forwarded_requests_are_accepted() {
        let mut dedup = new_deduplicator();
        assert!(dedup.accept(&request(1, 5), TERM));
        assert!(dedup.accept(&request(1, 4), TERM), "arrived out of order");
        assert!(dedup.accept(&request(2, 5), TERM), "sent after a restart of the sender");
        assert!(dedup.accept(&Request { hops: 1, ..request(1, 5) }, TERM), "forwarded");
    }

    #[test]
    fn untracked_old_request_counts_as_duplicate() {
        let mut dedup = new_deduplicator();
        let max = Limits::default().max_requests_out_of_order.max() as u64;
        for number in 0..=max {
            assert!(dedup.accept(&request(1, 10 + number), TERM));
        }
        assert!(!dedup.accept(&request(1, 10), TERM), "evicted from the window");
        assert!(!dedup.accept(&request(1, 9), TERM), "never seen, but older than the window");
    }

    #[test]
    fn freed_memory_causes_no_second_execution() {
        let mut dedup = new_deduplicator();
        assert!(dedup.accept(&request(1, 5), TERM) && dedup.accept(&request(1, 7), TERM));
        dedup.free_memory();
        assert!(!dedup.accept(&request(1, 5), TERM));
        assert!(!dedup.accept(&request(1, 6), TERM), "its sender reports an unknown outcome");
        assert!(dedup.accept(&request(1, 8), TERM));
    }

    #[test]
    fn eviction_is_reported_for_its_term() {
        let mut dedup = new_deduplicator();
        let max = Limits::default().max_request_paths.max();
        for incarnation in 0..max as u64 {
            assert!(dedup.accept(&request(incarnation, 1), TERM));
        }
        assert!(!dedup.may_have_evicted(TERM));

        assert!(dedup.accept(&request(max as u64, 1), TERM + 1));

        assert_eq!(dedup.paths.len(), max);
        assert!(dedup.may_have_evicted(TERM));
        assert!(!dedup.may_have_evicted(TERM + 1));
        assert!(dedup.accept(&request(0, 1), TERM), "the evicted duplicate appears new");
    }
}
