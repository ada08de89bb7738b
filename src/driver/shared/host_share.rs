//! What the nodes of one [`Host`](crate::Host) share. A node that runs alone has none of it.

use std::collections::BTreeSet;
#[cfg(any(feature = "metrics", all(feature = "storage-file", feature = "typed")))]
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use super::SharedNode;
use super::budget::Budget;
use crate::common::lock::lock;
#[cfg(all(feature = "storage-file", feature = "typed"))]
use crate::storage::DataDir;

/// The limits that all nodes of a `Host` share, and the servers that have failed.
#[derive(Debug)]
pub(crate) struct HostShare {
    /// The name of this server.
    #[cfg(feature = "metrics")]
    name: OnceLock<String>,
    /// Set before the groups are opened, if the `Host` has one.
    #[cfg(all(feature = "storage-file", feature = "typed"))]
    pub(crate) data_dir: OnceLock<Arc<DataDir>>,
    /// Limits the pending commands of all nodes.
    pub(in crate::driver) budget: Arc<Budget>,
    /// The number of calls that wait in groups without a leader.
    pub(in crate::driver) leaderless_calls: Arc<AtomicUsize>,
    /// The number of snapshots that nodes may take at the same time.
    max_snapshots: usize,
    /// The nodes that take a snapshot.
    snapshots: Mutex<Vec<Weak<SharedNode>>>,
    /// Whether the groups keep their versions, because the cluster of the servers does.
    is_version_held: AtomicBool,
    /// Whether a group has waited long for the disk since the catalog has last looked.
    has_slow_disk: AtomicBool,
    /// The failed servers, by the address that their replicas have in the memberships.
    failed: Mutex<BTreeSet<String>>,
}

impl HostShare {
    #[cfg(all(feature = "storage-file", feature = "typed"))]
    pub(crate) fn new(max_pending_bytes: usize, max_snapshots: usize) -> Arc<Self> {
        Arc::new(Self {
            #[cfg(feature = "metrics")]
            name: OnceLock::new(),
            data_dir: OnceLock::new(),
            budget: Budget::new(max_pending_bytes),
            leaderless_calls: Arc::default(),
            max_snapshots,
            snapshots: Mutex::default(),
            is_version_held: AtomicBool::new(true),
            has_slow_disk: AtomicBool::new(false),
            failed: Mutex::default(),
        })
    }

    /// Sets the name of this server. Call it once, before the groups are opened.
    #[cfg(all(feature = "metrics", feature = "storage-file", feature = "typed"))]
    pub(crate) fn set_name(&self, name: String) {
        let _ = self.name.set(name);
    }

    #[cfg(feature = "metrics")]
    pub(crate) fn name(&self) -> &str {
        self.name.get().map_or("", String::as_str)
    }

    /// Records whether the other servers can reach `server`.
    #[cfg(all(feature = "storage-file", feature = "typed"))]
    pub(crate) fn set_alive(&self, server: &str, is_alive: bool) {
        let mut failed = lock(&self.failed);
        if is_alive {
            failed.remove(server);
        } else {
            failed.insert(server.to_owned());
        }
    }

    /// Returns whether `server` has sent a message recently. Unknown servers count as alive.
    pub(crate) fn is_alive(&self, server: &str) -> bool {
        !lock(&self.failed).contains(server)
    }

    pub(in crate::driver) fn note_slow_disk(&self) {
        self.has_slow_disk.store(true, Ordering::Relaxed);
    }

    #[cfg(all(feature = "storage-file", feature = "typed"))]
    pub(crate) fn take_slow_disk(&self) -> bool {
        self.has_slow_disk.swap(false, Ordering::Relaxed)
    }

    /// Sets whether the groups keep their versions. Returns whether this is a change.
    #[cfg(all(feature = "storage-file", feature = "typed"))]
    pub(crate) fn hold_version(&self, is_held: bool) -> bool {
        let was_held = self.is_version_held.swap(is_held, Ordering::Relaxed);
        was_held != is_held
    }

    pub(in crate::driver) fn is_version_held(&self) -> bool {
        self.is_version_held.load(Ordering::Relaxed)
    }

    /// Permits a node to take a snapshot, unless too many other nodes do so.
    ///
    /// A snapshot does not count while its state machine has written nothing for some time.
    /// Otherwise, a few that hang would prevent all others. One that waits for the disk still
    /// counts, because further ones would wait there too, each with a copy of its state.
    pub(in crate::driver) fn begin_snapshot_of(
        self: &Arc<Self>,
        node: &Arc<SharedNode>,
    ) -> Option<SnapshotPermit> {
        let timeout = STALL_TIMEOUTS * node.with_config(|config| config.election_timeout);
        let now = node.now();
        // The time without progress begins now.
        node.note_store_call(false);

        self.permit(Arc::downgrade(node), |other| {
            let idle_since = other.upgrade().and_then(|other| other.snapshot_idle_since());
            idle_since.is_none_or(|since| now.saturating_duration_since(since) < timeout)
        })
    }

    /// Takes a permit that never expires.
    #[cfg(all(test, feature = "storage-file", feature = "typed"))]
    pub(in crate::driver) fn begin_snapshot(self: &Arc<Self>) -> Option<SnapshotPermit> {
        self.permit(Weak::new(), |_| true)
    }

    fn permit(
        self: &Arc<Self>,
        node: Weak<SharedNode>,
        is_active: impl Fn(&Weak<SharedNode>) -> bool,
    ) -> Option<SnapshotPermit> {
        let mut snapshots = lock(&self.snapshots);
        if snapshots.len() >= STALLED_FACTOR * self.max_snapshots {
            return None;
        }
        let active_count = snapshots.iter().filter(|other| is_active(other)).count();
        if active_count >= self.max_snapshots {
            return None;
        }

        snapshots.push(Weak::clone(&node));
        Some(SnapshotPermit { host: Arc::clone(self), node })
    }
}

/// The permission to take a snapshot. Another node gets it when this value is dropped.
#[derive(Debug)]
pub(in crate::driver) struct SnapshotPermit {
    host: Arc<HostShare>,
    node: Weak<SharedNode>,
}

impl Drop for SnapshotPermit {
    fn drop(&mut self) {
        let mut snapshots = lock(&self.host.snapshots);
        if let Some(offset) = snapshots.iter().position(|node| node.ptr_eq(&self.node)) {
            snapshots.swap_remove(offset);
        }
    }
}

/// The number of election timeouts without progress after which a snapshot no longer counts.
const STALL_TIMEOUTS: u32 = 5;
/// The factor by which all snapshots may exceed the limit, with those that do not count. They may
/// only be slow, and each has a copy of its state.
const STALLED_FACTOR: usize = 8;

#[cfg(all(test, feature = "storage-file", feature = "typed"))]
mod tests {
    use super::*;

    impl HostShare {
        /// Asserts that no node holds a part of a limit.
        pub(crate) fn assert_unused(&self) {
            assert!(!self.budget.is_used(), "pending commands");
            assert_eq!(self.leaderless_calls.load(Ordering::Relaxed), 0, "calls without a leader");
            assert_eq!(lock(&self.snapshots).len(), 0, "snapshot permits");
        }
    }

    #[test]
    fn snapshots_share_a_limit() {
        let share = HostShare::new(1, 2);
        let first = share.begin_snapshot();
        let _second = share.begin_snapshot();
        assert!(first.is_some() && share.begin_snapshot().is_none());
        drop(first);
        assert!(share.begin_snapshot().is_some());
    }

    #[test]
    fn stalled_snapshots_are_limited_too() {
        let share = HostShare::new(1, 2);
        let mut permits: Vec<_> =
            std::iter::from_fn(|| share.permit(Weak::new(), |_| false)).collect();
        assert_eq!(permits.len(), 2 * STALLED_FACTOR);
        permits.truncate(2);
        assert!(share.begin_snapshot().is_none(), "they count again when they continue");
    }

    #[test]
    fn group_uses_half_of_what_the_others_leave() {
        let share = HostShare::new(1_000, 1);
        let groups = [(); 4].map(|()| share.budget.part());
        let fill = |at: usize| std::iter::from_fn(|| groups[at].take(5).ok()).collect::<Vec<_>>();
        let filled = [fill(0), fill(1), fill(2)];
        assert_eq!(filled.each_ref().map(|permits| 5 * permits.len()), [500, 250, 125]);
        // The first command only has to fit.
        assert_eq!(groups[3].take(126).unwrap_err(), 1_000);
        groups[3].take(125).unwrap();
        drop(filled);
        assert!(!share.budget.is_used() && !groups.iter().any(|group| group.is_used()));
        groups[0].take(2_000).unwrap();
    }

    #[test]
    fn unknown_servers_count_as_alive() {
        let share = HostShare::new(1, 1);
        assert!(share.is_alive("a"));
        share.set_alive("a", false);
        assert!(!share.is_alive("a") && share.is_alive("b"));
        share.set_alive("a", true);
        assert!(share.is_alive("a"));
    }
}
