//! What the handles of a node must know about its load, before they pass on a call.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};

use crate::common::limits::Limits;
use crate::error::NoLeader;

/// The event loop writes these values, and handles read them without a lock.
#[derive(Debug)]
pub(crate) struct Load {
    max_batch_commands: AtomicUsize,
    refuses_commands: AtomicBool,
    has_full_followers: AtomicBool,
    /// The disk space for commands at the last tick, or `i64::MAX` if no limit is known.
    pub(crate) free_bytes: AtomicI64,
    /// This member has had no usable leader for longer than a failover takes.
    is_leaderless: AtomicBool,
    /// The pending calls that have begun during that time. All groups of a `Host` share this
    /// number.
    pub(in crate::driver) leaderless_calls: Arc<AtomicUsize>,
    limits: Arc<Limits>,
}

/// Lets a call wait for a leader until this value is dropped.
pub(crate) struct WaitPermit<'a>(Option<&'a AtomicUsize>);

impl Load {
    pub(in crate::driver) fn new(limits: Arc<Limits>) -> Self {
        Self {
            max_batch_commands: AtomicUsize::new(usize::MAX),
            refuses_commands: AtomicBool::new(false),
            has_full_followers: AtomicBool::new(false),
            free_bytes: AtomicI64::new(i64::MAX),
            is_leaderless: AtomicBool::new(false),
            leaderless_calls: Arc::default(),
            limits,
        }
    }

    /// Returns an error if too many calls wait for a leader already.
    ///
    /// Each waiting call usually holds the connection of a client. Without a limit, they would take
    /// the file descriptors that the servers need to elect a leader.
    #[inline]
    pub(crate) fn permit_wait(&self) -> Result<WaitPermit<'_>, NoLeader> {
        if !self.is_leaderless.load(Ordering::Relaxed) {
            return Ok(WaitPermit(None));
        }

        // Count the call first. If it does not fit, dropping the permit undoes that.
        let waiting = self.leaderless_calls.fetch_add(1, Ordering::Relaxed);
        let permit = WaitPermit(Some(&self.leaderless_calls));
        if self.limits.max_leaderless_calls.is_full(waiting) {
            return Err(NoLeader::default());
        }
        Ok(permit)
    }

    pub(in crate::driver) fn set_leaderless(&self, is_leaderless: bool) {
        self.is_leaderless.store(is_leaderless, Ordering::Relaxed);
    }

    /// Returns how many commands the state machine applies in one job.
    pub(crate) fn max_batch_commands(&self) -> usize {
        self.max_batch_commands.load(Ordering::Relaxed)
    }

    pub(in crate::driver) fn set_max_batch_commands(&self, commands: usize) {
        self.max_batch_commands.store(commands, Ordering::Relaxed);
    }

    /// Returns whether the node has recently refused commands because of an overload.
    pub(crate) fn refuses_commands(&self) -> bool {
        self.refuses_commands.load(Ordering::Relaxed)
    }

    pub(in crate::driver) fn set_refuses_commands(&self, refuses: bool) {
        self.refuses_commands.store(refuses, Ordering::Relaxed);
    }

    /// Returns whether this node leads, and the full disks of its followers prevent a quorum.
    pub(crate) fn has_full_followers(&self) -> bool {
        self.has_full_followers.load(Ordering::Relaxed)
    }

    pub(in crate::driver) fn set_has_full_followers(&self, are_full: bool) {
        self.has_full_followers.store(are_full, Ordering::Relaxed);
    }
}

impl Drop for WaitPermit<'_> {
    #[inline]
    fn drop(&mut self) {
        if let Some(calls) = self.0 {
            calls.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
