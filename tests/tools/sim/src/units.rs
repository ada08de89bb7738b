//! Clients that propose several commands with one call.

use bytes::Bytes;
use kontiki::{Applied, ProposeError, Raft};

use crate::client::Client;
use crate::releases::needs;

impl Client {
    /// Proposes several commands with one call of `propose_many`, and checks each result. Returns
    /// whether at least one is known to be applied.
    pub(crate) async fn write_unit(&mut self, raft: &Raft) -> bool {
        let count = self.cluster.options.unit_commands;
        let prepared: Vec<_> = (0..count).map(|_| self.prepare()).collect();
        let mut pending = Vec::new();
        let mut payloads = Vec::new();
        for command in prepared {
            // `begin` records the call for the checker, and `finish` below records its outcome.
            let (begun, bytes) = self.begin(raft, command);
            pending.push(begun);
            payloads.push(bytes);
        }

        let numbers: Vec<u64> = pending.iter().map(|command| command.number).collect();
        let cluster = &self.cluster;
        cluster.checker.unit_proposed(&numbers);

        // The number of a command encodes the application release that it needs.
        let first_release = 1;
        let release = numbers.iter().copied().map(needs).max().unwrap_or(first_release);
        let results = self.propose_when_supported(raft, release, payloads).await;

        // If the call has not returned in time, each command gets `None`: an unknown outcome.
        let mut results = results.into_iter().flatten();
        let mut applied_count = 0;
        for command in &pending {
            let result = self.check_result(command.number, results.next());
            let is_applied = self.finish(raft, command, result);
            if is_applied {
                applied_count += 1;
            }
        }

        if applied_count > 0 && applied_count < pending.len() {
            cluster.checker.sometimes("a call was applied in part");
        }
        applied_count > 0
    }

    /// Waits until all servers support `release`, and then proposes the commands. Returns one
    /// result for each command, or `None` if the proposal has not returned in time.
    async fn propose_when_supported(
        &self,
        raft: &Raft,
        release: u32,
        commands: Vec<Bytes>,
    ) -> Option<Vec<Result<Applied, ProposeError>>> {
        if let Err(error) = self.ensure_version(raft, release).await {
            return Some(vec![Err(error); commands.len()]);
        }

        let cluster = &self.cluster;
        let proposed = raft.propose_many(commands);
        let limit = cluster.max_unit_time(cluster.options.unit_commands);
        cluster.call_within(limit, raft.id(), "propose many", proposed).await
    }
}
