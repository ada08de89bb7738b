//! Waits until a node reaches a state.

use std::pin::pin;
use std::time::{Duration, Instant};

use futures::future::{Either, select};

use super::Raft;
use crate::driver::StatusWatch;
use crate::error::{LASTING_AFTER, MayLackLeader, StopReason};
use crate::results::status::{Health, Status, WaitError};
use crate::runtime::LONGEST;

impl Raft {
    /// Waits until this server is a member of the cluster and the cluster serves requests.
    ///
    /// A new cluster also activates its [version](crate::Membership::version) first, so that TTLs
    /// and all other features survive the loss of a server from then on. If a founder has already
    /// failed, this call returns after two election timeouts, or at its own `timeout`, without an
    /// error. [`Status::pending_expiry`] then names that founder.
    ///
    /// # Errors
    ///
    /// Returns an error after `timeout`. Returns it earlier if the node has stopped or was removed
    /// from the cluster. [`WaitError::health`] contains the reason, for example the address of a
    /// server that does not respond.
    pub async fn ready(&self, timeout: Duration) -> Result<(), WaitError> {
        let deadline = self.runtime().now() + timeout.min(LONGEST);
        self.wait_until_serving(deadline).await?;
        self.wait_for_first_activation(deadline).await
    }

    /// Waits until the node has stopped, because of [`shutdown`](Self::shutdown) or a failure, and
    /// has released its stores. Returns the reason.
    ///
    /// After a failure, this takes at most
    /// [`Config::request_timeout`](crate::Config::request_timeout), even if the disk or the state
    /// machine hangs.
    pub async fn stopped(&self) -> StopReason {
        let mut watch = self.watch();
        let mut node = self.node_state();
        loop {
            match node.stop_reason {
                Some(reason) => return reason,
                None => node = watch.next_state().await,
            }
        }
    }

    /// Waits until the status of this node satisfies `condition`, and returns that status.
    ///
    /// `condition` is called after each change that a [`StatusWatch`] reports,
    /// and every few ticks in between. [`Node::wait_until`](crate::Node::wait_until) waits for the
    /// state of the application.
    ///
    /// ```no_run
    /// # async fn example(raft: kontiki::Raft) -> Result<(), kontiki::Error> {
    /// use std::time::Duration;
    ///
    /// let three_voters = |status: &kontiki::Status| status.membership.voters().count() == 3;
    /// raft.wait_until(Duration::from_secs(30), three_voters).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns an error after `timeout`, or if the node has stopped.
    pub async fn wait_until(
        &self,
        timeout: Duration,
        condition: impl Fn(&Status) -> bool,
    ) -> Result<Status, WaitError> {
        let deadline = self.runtime().now() + timeout.min(LONGEST);
        let mut watch = self.watch();
        loop {
            let status = self.status();
            if condition(&status) {
                return Ok(status);
            }
            if !self.wait_for_change(&mut watch, deadline).await {
                return Err(WaitError { health: status.health() });
            }
        }
    }

    /// Waits until this server is a member of the cluster, and a read succeeds.
    pub(crate) async fn wait_until_serving(&self, deadline: Instant) -> Result<(), WaitError> {
        let mut watch = self.watch();
        loop {
            if self.status().health() == Health::Ready {
                // A new leader may be known before it can serve.
                let read = self.read_barrier();
                if let Some(Ok(_)) = self.until(deadline, read).await {
                    return Ok(());
                }
            }

            let health = self.status().health();
            let is_final = matches!(health, Health::Removed(_));
            if is_final || !self.wait_for_change(&mut watch, deadline).await {
                return Err(WaitError { health });
            }
        }
    }

    /// Waits while a new cluster activates its usual version, but not beyond `deadline`. Fails
    /// only if the server has stopped serving in the meantime.
    pub(crate) async fn wait_for_first_activation(
        &self,
        deadline: Instant,
    ) -> Result<(), WaitError> {
        let is_activating = || self.with_state(|node| node.is_activating());
        if !is_activating() {
            return Ok(());
        }

        let mut watch = self.watch();
        while is_activating() {
            if !self.wait_for_change(&mut watch, deadline).await {
                break;
            }
        }

        if self.status().health() == Health::Ready {
            return Ok(());
        }
        self.wait_until_serving(deadline).await
    }

    /// Waits for the status to change, or a few ticks, because not every reason for a retry changes
    /// the status. Returns `false` if `deadline` has passed or the node has stopped.
    ///
    /// Create `watch` before the first attempt, so that no change is missed.
    pub(super) async fn wait_for_change(&self, watch: &mut StatusWatch, deadline: Instant) -> bool {
        let now = self.runtime().now();
        if now >= deadline || self.node_state().stop_reason.is_some() {
            return false;
        }

        let retry_at = (now + RETRY_TICKS * self.handle.tick).min(deadline);
        let _ = self.until(retry_at, watch.next_state()).await;
        true
    }

    /// Adds advice to an error if this server has known no leader for long, lacks file
    /// descriptors, or is not part of a cluster.
    #[inline]
    pub(super) fn advise<T, E: MayLackLeader>(&self, result: Result<T, E>) -> Result<T, E> {
        result.map_err(|error| self.with_advice(error))
    }

    #[cold]
    fn with_advice<E: MayLackLeader>(&self, mut error: E) -> E {
        let Some(no_leader) = error.no_leader() else { return error };

        let status = self.status();
        no_leader.is_stalled = status.health() == Health::ExecutorStalled;
        no_leader.lacks_descriptors = self.shared().lacks_descriptors();
        if let Some(since) = status.no_leader_since {
            let has_cluster = !status.cluster.is_nil();
            no_leader.is_uninitialized = !has_cluster && status.join_error.is_none();

            // A server that could not connect has no evidence that the others are lost.
            let could_connect = !self.shared().lacked_descriptors_within(LASTING_AFTER);
            let has_lasted = self.runtime().now() >= since + LASTING_AFTER;
            no_leader.is_lasting = has_cluster && has_lasted && could_connect;
        }
        error
    }

    /// Returns the result of `work`, or `None` if it does not end before `deadline`.
    pub(crate) async fn until<T>(
        &self,
        deadline: Instant,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        match select(pin!(work), self.runtime().timer(deadline)).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }
}

/// The ticks after which a call is retried although the status has not changed.
const RETRY_TICKS: u32 = 4;
