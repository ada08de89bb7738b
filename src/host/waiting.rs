//! Lets callers wait until the servers have done what the catalog requires.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::catalog::GroupPlan;
use super::shared::SharedHost;
use crate::common::id::GroupId;
use crate::common::lock::lock;
use crate::common::oneshot;
use crate::error::StopReason;
use crate::results::group::GroupError;
use crate::results::operations::{Freshness, ReadError};

/// What a caller waits for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Goal {
    /// The group has had a leader.
    Formed,
    /// The group has the members that the catalog requires.
    Settled,
}

impl Goal {
    fn is_reached_by(self, group: &GroupPlan) -> bool {
        match self {
            Self::Formed => group.is_formed,
            Self::Settled => group.is_settled,
        }
    }
}

/// The callers, by the number of their group. The comparison of the catalog with the replicas
/// answers them, because thousands of groups can be created at the same time, and each caller would
/// otherwise look at each change.
#[derive(Debug, Default)]
pub(super) struct Waiting(Mutex<BTreeMap<u64, Vec<GroupCaller>>>);

#[derive(Debug)]
struct GroupCaller {
    goal: Goal,
    deadline: Instant,
    sender: oneshot::Sender<Result<(), GroupError>>,
}

impl SharedHost {
    /// Waits until a group has reached `goal`, and until this server has tried to open its replica.
    pub(super) async fn reached(&self, group: GroupId, goal: Goal) -> Result<(), GroupError> {
        let raft = self.catalog.raft();
        let deadline = self.runtime.now() + TIMEOUT;

        // Catch up first, because the local catalog may lack the group.
        raft.ensure_fresh_until(Freshness::Current, deadline).await?;
        self.set_current();

        let (sender, receiver) = oneshot::channel();
        let caller = GroupCaller { goal, deadline, sender };
        lock(&self.waiting.0).entry(group.0).or_default().push(caller);
        self.work.set();

        match raft.until(deadline, receiver).await {
            Some(Ok(result)) => result,
            Some(Err(_)) if self.is_stopping() => Err(ReadError::from(StopReason::Shutdown).into()),
            Some(Err(_)) | None => Err(GroupError::Pending { group }),
        }
    }

    /// Completes the calls that wait for a Raft group to reach a goal: its first leader, or its
    /// planned members. Also ends the calls whose group was removed, or whose deadline has passed.
    pub(super) fn answer_waiting(&self) {
        let now = self.runtime.now();
        let mut waiting = lock(&self.waiting.0);
        if waiting.is_empty() {
            return;
        }

        // Read the list of groups only after locking the callers. An earlier copy could lack the
        // group that a new caller has just created, and that group would seem removed.
        let groups = self.catalog.read_stale(|catalog| catalog.groups.clone());
        waiting.retain(|number, callers| {
            let Some(group) = groups.get(number) else {
                for caller in callers.drain(..) {
                    caller.sender.send(Err(GroupError::NotFound { group: GroupId(*number) }));
                }
                return false;
            };

            // Callers also wait until this server has tried to open its own replica.
            if !self.is_opening(group) {
                for caller in callers.extract_if(.., |caller| caller.goal.is_reached_by(group)) {
                    caller.sender.send(Ok(()));
                }
            }

            callers.retain(|caller| now < caller.deadline);
            !callers.is_empty()
        });
    }

    #[cfg(test)]
    #[cfg(feature = "runtime-sim")]
    pub(super) fn awaited_groups(&self) -> usize {
        lock(&self.waiting.0).len()
    }

    /// Reports to all callers that the host has stopped.
    pub(super) fn drop_waiting(&self) {
        lock(&self.waiting.0).clear();
    }

    /// Waits until this server knows the groups, and has tried to open all of its replicas. Returns
    /// `false` at the deadline, or if the host stops.
    pub(super) async fn all_opened(&self, deadline: Instant) -> bool {
        loop {
            let raft = self.catalog.raft();
            let mut is_current = self.is_current.load(Ordering::Acquire);
            if !is_current {
                is_current = raft.ensure_fresh_until(Freshness::Current, deadline).await.is_ok();
            }
            if is_current {
                self.set_current();
            }

            let groups = self.catalog.read_stale(|catalog| catalog.groups.clone());
            let now = self.runtime.now();
            if self.is_stopping() || now >= deadline {
                return false;
            }
            if is_current && !groups.values().any(|group| self.is_opening(group)) {
                return true;
            }

            self.runtime.timer(now + self.config.tick).await;
        }
    }

    /// Returns whether this server knows the groups, and has tried to open all of its replicas. The
    /// result stays true afterwards, or each new group would take its servers out of service.
    #[cfg(feature = "operator")]
    pub(super) fn has_opened(&self) -> bool {
        if !self.was_open.load(Ordering::Relaxed) && self.is_current.load(Ordering::Acquire) {
            let groups = self.catalog.read_stale(|catalog| catalog.groups.clone());
            let is_open = !groups.values().any(|group| self.is_opening(group));
            self.was_open.fetch_or(is_open, Ordering::Relaxed);
        }
        self.was_open.load(Ordering::Relaxed)
    }

    /// Returns whether this server has a replica of a group, but has not tried to open it yet.
    fn is_opening(&self, group: &GroupPlan) -> bool {
        let Some(local) = group.replica_on(self.id()) else { return false };
        self.replicas().get(&local.id).is_none_or(|replica| replica.state.is_opening())
    }
}

/// A move takes as long as the state needs. The servers continue after this time.
const TIMEOUT: Duration = Duration::from_secs(60);
