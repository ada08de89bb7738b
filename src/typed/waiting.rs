//! Waits until the state satisfies a condition.

use std::time::Duration;

use super::{Node, State};
use crate::handle::typed::End;
use crate::results::operations::{Freshness, ReadError};
use crate::runtime::LONGEST;

impl<S: State> Node<S> {
    /// Waits until `condition` returns a value for the state of this server, and returns this
    /// value.
    ///
    /// The first state contains every command that was acknowledged before this call. `condition`
    /// is called again after changes, not periodically. It may not see a state that exists only for
    /// a moment, because changes in quick succession are reported as one. No command is applied
    /// while it runs, so keep it short.
    ///
    /// Thousands of callers can wait at the same time. Dropping the future ends the wait. If this
    /// server loses its connection to the leader, it learns of no changes until it is connected
    /// again.
    ///
    /// ```no_run
    /// # use std::{collections::BTreeMap, time::Duration};
    /// # #[derive(Clone, serde::Serialize, serde::Deserialize)]
    /// # struct Config { version: u64, text: String }
    /// # impl kontiki::State for Config {
    /// #     type Command = String;
    /// #     type Response = ();
    /// #     fn apply(&mut self, _at: kontiki::LogId, text: String) { self.text = text; }
    /// # }
    /// # use kontiki::{Node, ReadError};
    /// /// Returns the next version of the configuration.
    /// async fn next_version(node: &Node<Config>, known: u64) -> Result<String, ReadError> {
    ///     // A restored backup can lower the version, so `>` would miss that change.
    ///     let next = |config: &Config| (config.version != known).then(|| config.text.clone());
    ///     node.wait_until(Duration::from_secs(60), next).await
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ReadError::ConditionNotMet`] after `timeout`. See [`ReadError`] for the other
    /// errors. While there is no leader, the call retries until the timeout.
    pub async fn wait_until<T>(
        &self,
        timeout: Duration,
        condition: impl FnMut(&S) -> Option<T>,
    ) -> Result<T, ReadError> {
        self.wait_until_with(Freshness::Current, timeout, condition).await
    }

    /// Like [`wait_until`](Self::wait_until), but begins with a state that is as current as
    /// `freshness` requires.
    ///
    /// With [`Freshness::AtIndex(0)`](Freshness::AtIndex), this is the current state of this
    /// server, also without a leader.
    ///
    /// # Errors
    ///
    /// See [`wait_until`](Self::wait_until).
    pub async fn wait_until_with<T>(
        &self,
        freshness: Freshness,
        timeout: Duration,
        condition: impl FnMut(&S) -> Option<T>,
    ) -> Result<T, ReadError> {
        let deadline = self.raft.runtime().now() + timeout.min(LONGEST);
        self.raft.ensure_fresh_until(freshness, deadline).await?;

        let result = self.raft.until(deadline, self.find(condition)).await;
        result.unwrap_or(Err(ReadError::ConditionNotMet))
    }

    /// Calls `condition` after each change, until it returns a value.
    async fn find<T>(&self, mut condition: impl FnMut(&S) -> Option<T>) -> Result<T, ReadError> {
        // Created before the first look at the state, so that no change is missed.
        let mut changes = self.state.progress().changes.watch(&self.raft);
        loop {
            self.raft.check_fence()?;

            // The read fails while a slow command holds the lock. Its end is the next change.
            if let Some(outcome) = self.state.try_read(&mut condition)
                && let Some(value) = outcome
            {
                return Ok(value);
            }
            changes.changed().await.map_err(End::into_error::<ReadError>)?;
        }
    }
}
