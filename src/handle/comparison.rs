//! Compares the states of the servers on request.

use std::sync::atomic::Ordering;
use std::time::Instant;

use super::Raft;
use crate::common::version::Version;
use crate::driver::{InternalEntry, Plan};
use crate::results::comparison::Comparison;
use crate::results::operations::{ProposeError, ReadError};
use crate::results::status::Status;
use crate::runtime::LONGEST;

impl Raft {
    /// [Compares](crate::guide::divergence) the states of all members now, which they otherwise do
    /// on their own schedule. A server that a quorum outvotes then heals itself.
    ///
    /// A running comparison ends first. The call then takes as long as this server needs to read
    /// its state. It waits at most as long again, and a
    /// [request timeout](crate::Config::request_timeout), for missing members.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NotYet`] until all servers run a release with comparisons, and the
    /// other errors of a command. A retry is always safe.
    #[doc(alias("verify", "hashkv", "consistency check"))]
    pub async fn compare_states(&self) -> Result<Comparison, ProposeError> {
        self.ensure_versions(Version::WITH_EXACT_VALUES).await?;

        self.wait_for_running_comparison().await;

        let began = self.runtime().now();
        let plan = Plan::new(&self.node_state().membership, self.runtime().wall_clock());
        let at = self.propose_long(&InternalEntry::CompareStates { plan }).await?.position();

        // A later comparison may replace this one, and is just as good.
        let result = |status: &Status| status.comparison.clone().filter(|newest| newest.at >= at);
        let has_ended = |status: &Status| result(status).is_some() || status.removed.is_some();
        let first = self.wait_until(LONGEST, has_ended).await;
        self.shared().check_member()?;
        let first = first.ok().as_ref().and_then(result);
        let first = first.ok_or_else(|| ReadError::from(self.stop_reason()))?;

        self.wait_for_missing_members(at, began).await;
        Ok(result(&self.status()).unwrap_or(first))
    }

    /// A new comparison would discard a running one, and the busy members would miss both.
    async fn wait_for_running_comparison(&self) {
        let is_running = || self.shared().is_fingerprinting.load(Ordering::Relaxed);
        if !is_running() {
            return;
        }

        let began = self.runtime().now();
        let previous = self.status().comparison.map_or(0, |last| last.at);
        let tick = self.shared().with_config(|config| config.tick);
        while is_running() && self.shared().stop_reason().is_none() {
            self.runtime().timer(self.runtime().now() + tick).await;
        }
        self.wait_for_missing_members(previous + 1, began).await;
    }

    /// Waits until a comparison from the position `at` on is complete, but only as long again as
    /// this server has needed since `began`, and a request timeout.
    async fn wait_for_missing_members(&self, at: u64, began: Instant) {
        let elapsed = self.runtime().now().saturating_duration_since(began);
        let patience = elapsed + self.shared().with_config(|config| config.request_timeout);
        let is_complete = |status: &Status| {
            status.comparison.as_ref().is_some_and(|last| last.at >= at && last.missing.is_empty())
        };
        let _ = self.wait_until(patience, is_complete).await;
    }
}
