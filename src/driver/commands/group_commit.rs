//! Group commit: requests that arrive together share one proposal, one log write and one read
//! round.

/// Decides whether the driver takes the pending requests now, or first lets other tasks run.
///
/// Clients in a closed loop send their next request as soon as they receive a response. An executor
/// may run the driver directly after the first of them: tokio, for instance, next runs the task
/// that was woken last. Without a pause, the first request gets its own log write. The others miss
/// this write, and requests never share a write again. With 64 durable clients on tokio, the pause
/// doubles the throughput.
#[derive(Debug, Default)]
pub(crate) struct GroupCommit {
    /// The number of callers that received a response since requests were last taken.
    responses: usize,
    /// The number of requests that were pending when the driver last decided to wait.
    pending: usize,
    /// The other tasks have run since the last response.
    has_paused: bool,
}

impl GroupCommit {
    pub(crate) fn responses_sent(&mut self, count: usize) {
        self.responses += count;
        if count > 0 {
            self.has_paused = false;
        }
    }

    /// Records that the callers have run since they received their responses.
    pub(crate) fn callers_have_run(&mut self) {
        self.has_paused = true;
    }

    /// Returns whether callers receive a response and may immediately send their next request.
    pub(crate) fn expects_requests(&self) -> bool {
        self.responses > 0 && !self.has_paused
    }

    /// Returns whether the driver should run the other tasks once before it takes the `pending`
    /// requests.
    ///
    /// This is the case while fewer requests are pending than callers received a response, and more
    /// than at the last decision. So a single client never waits, and callers that send no further
    /// request cause only one pause.
    pub(crate) fn should_wait(&mut self, pending: usize) -> bool {
        let is_growing = pending > self.pending;
        let expects_more = pending < self.responses;
        if is_growing && expects_more {
            self.pending = pending;
            return true;
        }

        *self = Self::default();
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_wait_for_callers_that_continue() {
        let mut group = GroupCommit::default();
        group.responses_sent(4);
        assert!(group.should_wait(1));
        assert!(group.should_wait(3));
        assert!(!group.should_wait(4));
    }

    #[test]
    fn requests_do_not_wait_for_callers_that_stop() {
        let mut group = GroupCommit::default();
        group.responses_sent(4);
        assert!(group.should_wait(2));
        assert!(!group.should_wait(2), "no further request arrived");
        assert!(!group.should_wait(1), "earlier responses do not count any more");
    }

    #[test]
    fn requests_are_expected_until_the_callers_have_run() {
        let mut group = GroupCommit::default();
        assert!(!group.expects_requests());
        group.responses_sent(1);
        assert!(group.expects_requests());
        group.callers_have_run();
        group.responses_sent(0);
        assert!(!group.expects_requests(), "the caller has sent none");
        group.responses_sent(1);
        assert!(group.expects_requests());
        assert!(!group.should_wait(2));
        assert!(!group.expects_requests(), "the requests have arrived");
    }

    #[test]
    fn request_of_a_single_client_does_not_wait() {
        let mut group = GroupCommit::default();
        assert!(!group.should_wait(1), "no caller received a response");
        group.responses_sent(1);
        assert!(!group.should_wait(1));
    }
}
