//! Several commands with one call.
//!
//! They form an atomic batch: the leader appends all of them together and in order, or none. If a
//! later one is committed, so are the earlier ones (thesis 3.5). An atomic batch is never divided
//! on its way to the leader (`continues_atomic_batch` in `src/driver/commands/caller.rs`).

use std::time::Instant;

use bytes::Bytes;

use super::detached::Detached;
use super::results::{Results, count_applied};
use crate::common::oneshot::Receiver;
use crate::config::{COMMAND_OVERHEAD_BYTES, Config};
use crate::driver::{Call, Presence, ProposeCaller, Responder};
use crate::handle::Raft;
use crate::results::operations::{Applied, ProposeError};
use crate::storage::EntryKind;

impl Raft {
    /// Replicates several commands with one call, and returns the result of each, in the same
    /// order.
    ///
    /// The servers apply the commands in this order. If one is not applied, no later one is, also
    /// after retries and leader changes. This is no transaction: after a failure, the first
    /// commands may be applied without the others.
    ///
    /// One call costs less than a call for each command. To find the first error, collect the
    /// results:
    ///
    /// ```no_run
    /// # async fn example(raft: kontiki::Raft) -> Result<(), kontiki::Error> {
    /// let results = raft.propose_many(["open", "write", "close"]).await;
    /// let applied: Vec<kontiki::Applied> = results.into_iter().collect::<Result<_, _>>()?;
    /// println!("all {} commands were applied", applied.len());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A list that is too long for one message is proposed in parts. Each part follows when the one
    /// before it was applied, and has its own
    /// [`Config::request_timeout`](crate::Config::request_timeout). A part has at most 4,096
    /// commands and [`Config::max_append_bytes`](crate::Config::max_append_bytes), where each
    /// command counts 256 bytes more than its size. It is shorter if the state machine would need
    /// long for it. Dropping the future affects the current part like a
    /// [single command](Self::propose).
    ///
    /// # Errors
    ///
    /// If a command is invalid, for example too large, none is proposed. Its result contains the
    /// reason, and the results of the others are [`ProposeError::Skipped`]. After any other error,
    /// see [`ProposeError::is_not_applied`].
    #[must_use = "each command has its own result"]
    pub async fn propose_many(
        &self,
        commands: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Vec<Result<Applied, ProposeError>> {
        let mut commands: Vec<Bytes> = commands.into_iter().map(Into::into).collect();
        if commands.is_empty() {
            return Vec::new();
        }

        let prepared = match self.prepare(self.command_kind(), &mut commands) {
            Ok(prepared) => prepared,
            Err(refusal) => return refusal.into_results(commands.len()).await,
        };
        let Some(kind) = prepared.kind else {
            // The encoding of the commands depends on the cluster's version, which may still rise.
            return self.propose_after_wait(commands).await;
        };

        let propose = |presence| self.clone().propose_parts(kind, commands, None, presence);
        if kind.has_command_id() {
            // The retries of a session must continue if the caller drops the future.
            return Detached::new(&self.handle.runtime, propose).await;
        }
        propose(Presence::default()).await
    }

    /// Proposes commands in parts that each fit into a message, and returns one result per command.
    ///
    /// Each part follows when the one before it was applied, and has its own request timeout. For
    /// the first part, `first_deadline` replaces that timeout.
    pub(super) async fn propose_parts(
        self,
        kind: EntryKind,
        commands: Vec<Bytes>,
        mut first_deadline: Option<Instant>,
        presence: Presence,
    ) -> Results {
        let mut results = Results::new();
        while results.len() < commands.len() {
            let rest = &commands[results.len()..];
            let part_len = self.handle.atomic_batch_limits.first_part(rest);
            let part_len = part_len.min(self.shared().load.max_batch_commands());
            let part = rest[..part_len].to_vec();

            let deadline = first_deadline.take();
            let part_results = match &self.handle.own_session {
                Some(session) => {
                    self.propose_in_session(session, kind, &part, None, deadline, &presence).await
                }
                None => {
                    let attempt =
                        BatchAttempt { deadline, follows_unknown: false, presence: &presence };
                    self.propose_atomic_batch(kind, part, attempt).await
                }
            };
            results.extend(part_results);

            // After a failure, skip all later parts, which ends the loop.
            let applied = count_applied(&results);
            if let Some(Err(error)) = results.get(applied) {
                let skipped = error.of_skipped(applied);
                results.resize(commands.len(), Err(skipped));
            }
        }
        results
    }

    /// Replicates commands or internal entries as one atomic batch.
    pub(super) async fn propose_atomic_batch(
        &self,
        kind: EntryKind,
        commands: Vec<Bytes>,
        attempt: BatchAttempt<'_>,
    ) -> Results {
        let count = commands.len();
        let responses = match self.send_atomic_batch(kind, commands, attempt) {
            Ok(responses) => responses,
            Err(error) => return vec![Err(error); count],
        };

        let mut results = Results::with_capacity(count);
        // Await the last response first. It arrives after the others, so this task is woken only
        // once.
        for response in responses.into_iter().rev() {
            // A runtime that shuts down drops the node's task, so the outcome is unknown.
            let result = response.await.unwrap_or(Err(ProposeError::Unknown));
            results.push(self.advise(result));
        }
        results.reverse();
        results
    }

    /// Passes commands to the node as an atomic batch, which the leader must append in one
    /// proposal. Returns a receiver for the result of each command.
    fn send_atomic_batch(
        &self,
        kind: EntryKind,
        commands: Vec<Bytes>,
        attempt: BatchAttempt<'_>,
    ) -> Result<Vec<Receiver<Result<Applied, ProposeError>>>, ProposeError> {
        // Reserve the pending bytes of the whole batch at once, so that all commands fit or none.
        let overloaded = |limit| ProposeError::Overloaded { limit };
        let bytes_of = |command: &Bytes| command.len() + COMMAND_OVERHEAD_BYTES;
        let total_bytes: usize = commands.iter().map(bytes_of).sum();
        let mut permit = self.shared().budget.take(total_bytes).map_err(overloaded)?;

        // Each command gets its own response, and its share of the reserved bytes.
        let mut batch = Vec::with_capacity(commands.len());
        let mut receivers = Vec::with_capacity(commands.len());
        for (index, command) in commands.into_iter().enumerate() {
            let (responder, receiver) = Responder::local();
            let caller = ProposeCaller {
                responder,
                deadline: attempt.deadline,
                permit: permit.split_off(bytes_of(&command)),
                kind,
                // A companion proposes migrations and the like.
                may_take_long: matches!(attempt.presence, Presence::Internal),
                continues_atomic_batch: index > 0,
                has_entry_index: false,
                follows_unknown: attempt.follows_unknown,
                presence: attempt.presence.clone(),
            };
            batch.push((command, caller));
            receivers.push(receiver);
        }

        self.send(Call::ProposeMany(batch), overloaded)?;
        Ok(receivers)
    }
}

/// What the node must know about one attempt to propose an atomic batch; see [`ProposeCaller`].
#[derive(Clone, Copy)]
pub(super) struct BatchAttempt<'a> {
    /// By default, the attempt ends after the request timeout.
    pub(super) deadline: Option<Instant>,
    pub(super) follows_unknown: bool,
    pub(super) presence: &'a Presence,
}

/// The limits of an atomic batch. It must fit in one proposal, and in the limit on pending bytes.
#[derive(Clone, Copy, Debug)]
pub(in crate::handle) struct AtomicBatchLimits {
    max_commands: usize,
    max_bytes: usize,
}

impl AtomicBatchLimits {
    pub(in crate::handle) fn new(config: &Config) -> Self {
        let max_bytes = usize::try_from(config.max_proposal_bytes()).unwrap_or(usize::MAX);
        Self {
            max_commands: config.limits.max_bundle_commands.max(),
            max_bytes: max_bytes.min(config.max_pending_bytes),
        }
    }

    /// Returns how many of the first commands fit into one atomic batch. A command that exceeds the
    /// limit forms a batch of its own.
    fn first_part(&self, commands: &[Bytes]) -> usize {
        let mut count = 0;
        let mut bytes = 0;
        for command in commands.iter().take(self.max_commands) {
            bytes += command.len() + COMMAND_OVERHEAD_BYTES;
            if bytes > self.max_bytes {
                break;
            }
            count += 1;
        }
        count.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn atomic_batch_fits_in_one_proposal() {
        let config = Config { max_append_bytes: 1_000, ..Config::default() };
        let mut limits = AtomicBatchLimits::new(&config);
        let commands = [0, 200, 500, 5_000, 1].map(|length| Bytes::from(vec![0; length]));
        assert_eq!(limits.first_part(&commands), 2);
        assert_eq!(limits.first_part(&commands[2..]), 1);
        assert_eq!(limits.first_part(&commands[3..]), 1, "a single longer command is proposed");
        limits.max_commands = 1;
        assert_eq!(limits.first_part(&commands), 1);
        let config = Config { max_pending_bytes: 300, ..Config::default() };
        assert_eq!(AtomicBatchLimits::new(&config).first_part(&commands), 1);
    }
}
