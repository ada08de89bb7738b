//! Commands whose result contains more than the response.

use super::node::decode;
use super::{Node, State};
use crate::results::operations::{Applied, ProposeError};

impl<S: State> Node<S> {
    /// Like [`propose`](Self::propose), but also returns the position of the command in the log.
    ///
    /// A client can then read its own write at any server:
    ///
    /// ```
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Counter(u64);
    /// # impl kontiki::State for Counter {
    /// #     type Command = u64;
    /// #     type Response = u64;
    /// #     fn apply(&mut self, _at: kontiki::LogId, add: u64) -> u64 { self.0 += add; self.0 }
    /// # }
    /// use kontiki::{Error, Freshness, Node};
    ///
    /// async fn add(here: &Node<Counter>, there: &Node<Counter>) -> Result<u64, Error> {
    ///     let applied = here.propose_with_position(&5).await?;
    ///     let own_write = Freshness::AtIndex(applied.log_id.index);
    ///     Ok(there.read_with(own_write, |counter| counter.0).await?)
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// See [`ProposeError`].
    pub async fn propose_with_position(
        &self,
        command: &S::Command,
    ) -> Result<Applied<S::Response>, ProposeError> {
        let command = self.encode(command).await?;
        let applied = self.raft().propose(command).await?;
        decode::<S>(applied)
    }

    /// Replicates several commands with one call, and returns the result of each, in the same
    /// order.
    ///
    /// If a command is not applied, no later one is. This is no transaction;
    /// [`Raft::propose_many`](crate::Raft::propose_many) explains the guarantees, the limits and
    /// the errors.
    #[must_use = "each command has its own result"]
    #[doc(alias("client_write_many"))]
    pub async fn propose_many(
        &self,
        commands: &[S::Command],
    ) -> Vec<Result<Applied<S::Response>, ProposeError>> {
        let mut encoded = Vec::with_capacity(commands.len());
        for (index, command) in commands.iter().enumerate() {
            match self.encode(command).await {
                Ok(command) => encoded.push(command),
                Err(error) => return error.reject_all(index, commands.len()),
            }
        }

        let results = self.raft().propose_many(encoded).await;
        results.into_iter().map(|result| result.and_then(decode::<S>)).collect()
    }
}
