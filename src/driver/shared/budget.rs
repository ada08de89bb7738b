//! The memory for pending commands.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Limits the total size of pending commands of all callers.
#[derive(Debug)]
pub(crate) struct Budget {
    used: AtomicUsize,
    max: usize,
    /// The budget of all groups of a `Host`, which also counts the bytes of this one.
    common: Option<Arc<Self>>,
}

/// A share of a budget, which is released when the permit is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Budget {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), max, common: None })
    }

    /// Returns the budget of one group. It is half of what the other groups leave, so that a group
    /// whose commands do not complete cannot use all of it.
    pub(crate) fn part(self: &Arc<Self>) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), max: self.max, common: Some(Arc::clone(self)) })
    }

    /// Reserves `bytes`, or returns the limit if they do not fit. If nothing else is reserved, a
    /// share of any size fits.
    pub(crate) fn take(self: &Arc<Self>, bytes: usize) -> Result<Permit, usize> {
        // Count the bytes first. If they do not fit, dropping the permit releases them again.
        let used_before = self.used.fetch_add(bytes, Ordering::Relaxed);
        let permit = Permit { budget: Arc::clone(self), bytes };

        // A group of a `Host` may use only as much as it leaves free for the other groups.
        let mut total_before = used_before;
        if let Some(common) = &self.common {
            total_before = common.used.fetch_add(bytes, Ordering::Relaxed);
            let free = self.max.saturating_sub(total_before + bytes);
            let is_fair = used_before == 0 || used_before + bytes <= free;
            if !is_fair {
                return Err(self.max);
            }
        }

        let fits = total_before == 0 || total_before + bytes <= self.max;
        if fits { Ok(permit) } else { Err(self.max) }
    }

    pub(crate) fn is_used(&self) -> bool {
        self.used.load(Ordering::Relaxed) > 0
    }
}

impl Permit {
    /// Returns a permit for a part of the bytes.
    pub(crate) fn split_off(&mut self, bytes: usize) -> Self {
        self.bytes -= bytes;
        Self { budget: Arc::clone(&self.budget), bytes }
    }

    /// Releases all bytes now.
    pub(crate) fn release(&mut self) {
        drop(self.split_off(self.bytes));
    }

    /// Takes over the shares of other permits of the same budget, so that one operation releases
    /// all of them.
    pub(crate) fn merge<'a>(&mut self, others: impl Iterator<Item = &'a mut Self>) {
        for other in others {
            self.bytes += other.bytes;
            other.bytes = 0;
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
            if let Some(common) = &self.budget.common {
                common.used.fetch_sub(self.bytes, Ordering::Relaxed);
            }
        }
    }
}
