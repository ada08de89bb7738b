//! Limits the rate of warnings that clients can cause.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::common::lock::lock;
use crate::runtime::{Runtime, is_out_of_files};

/// Logs at most one warning for each reason in each [`WARNING_INTERVAL`].
pub(crate) struct Warnings {
    runtime: Arc<dyn Runtime>,
    reasons: Mutex<BTreeMap<&'static str, Occurrences>>,
}

struct Occurrences {
    total: u64,
    next_warning: Instant,
}

impl Warnings {
    pub(crate) fn new(runtime: Arc<dyn Runtime>) -> Self {
        Self { runtime, reasons: Mutex::default() }
    }

    /// Reports that a request from the address `from` has not reached its handler.
    pub(crate) fn refused(&self, from: &str, reason: &'static str) {
        match self.count(reason) {
            Some(total) => tracing::warn!(%from, total, "rejected an HTTP request: {reason}"),
            None => tracing::debug!(%from, "rejected an HTTP request: {reason}"),
        }
    }

    /// Reports an error of the listener. Most errors concern one connection, and need no warning.
    pub(super) fn accept_failed(&self, error: &io::Error) {
        if is_out_of_files(error) && self.count(NO_DESCRIPTORS).is_some() {
            tracing::warn!(%error, "{NO_DESCRIPTORS}");
        } else {
            tracing::debug!(%error, "accepting a connection failed");
        }
    }

    /// Counts an occurrence. If a warning is due, returns the number of all occurrences so far.
    fn count(&self, reason: &'static str) -> Option<u64> {
        let now = self.runtime.now();
        let mut reasons = lock(&self.reasons);
        let seen = reasons.entry(reason).or_insert(Occurrences { total: 0, next_warning: now });
        seen.total += 1;
        if now < seen.next_warning {
            return None;
        }

        seen.next_warning = now + WARNING_INTERVAL;
        Some(seen.total)
    }
}

const NO_DESCRIPTORS: &str = "cannot accept HTTP connections: no file descriptor is left; raise \
                              the limit of the process (LimitNOFILE, ulimit -n)";
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
