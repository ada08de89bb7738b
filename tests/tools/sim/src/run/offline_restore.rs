//! An operator stops the cluster, and forms a new one from its last backup.

use std::sync::Arc;

use futures::io::Cursor;
use kontiki::recovery::{self, OldWitness};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::transport::Bound;
use kontiki::{BoxError, LogId, Raft};

use super::Run;
use super::recovered::check_skipped_ahead;
use crate::checker::Invariant;
use crate::cluster::{Cluster, State};
use crate::machine::{Registers, Write, with_number};

/// A backup, and the state that it must contain.
pub(super) struct Backup {
    bytes: Vec<u8>,
    at: LogId,
    state: Registers,
    server: u64,
}

impl Run {
    /// Writes a backup of the idle cluster.
    pub(super) fn back_up(&self) -> Option<Backup> {
        if self.cluster.workload.is_some() {
            return None;
        }

        let server = self.cluster.leader()?;
        let raft = self.cluster.raft(server)?;
        let state = self.cluster.registers(server);
        let writing = async move {
            let mut bytes = Vec::new();
            raft.backup(&mut bytes).await.map(|at| (bytes, at))
        };

        let within = 100 * self.cluster.options.election_timeout();
        let (bytes, at) = self.cluster.sim.run_until(within, writing).ok()?.ok()?;
        Some(Backup { bytes, at, state, server })
    }

    /// Restores a backup on an empty server. The old servers are off, and may start again.
    pub(super) fn restore_offline(&self, backup: Backup) {
        let cluster = Arc::clone(&self.cluster);
        for n in cluster.numbers(|state| state == State::Stopped) {
            cluster.exit(n);
        }

        cluster.checker.sometimes("a backup formed a new cluster");
        let within = 400 * cluster.options.election_timeout();
        let restoring = Arc::clone(&cluster).serve_restored(backup);
        let what = match cluster.sim.run_until(within, restoring) {
            Ok(Ok(true)) => return self.check_retired_witness(),
            Ok(Ok(false)) => "its state differs from that of the backup".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        self.violated(Invariant::StateMachineSafety, &format!("a backup was restored: {what}"));
    }

    /// Checks that the witness elects no server of the old cluster.
    pub(super) fn check_retired_witness(&self) {
        let record = self.cluster.objects().record();
        if record.is_some_and(|record| record.server != 0)
            && self.cluster.checker.membership().has_witness()
        {
            self.violated(
                Invariant::RecordKept,
                "the witness of the old cluster has no final record",
            );
        }
    }
}

impl Cluster {
    /// Forms a new cluster of one server from a backup. Returns whether the server has the state of
    /// the backup.
    async fn serve_restored(self: Arc<Self>, backup: Backup) -> Result<bool, BoxError> {
        let Backup { bytes, at: last_in_backup, state, server: n } = backup;
        let process = self.sim.process(n);
        let bytes = Box::pin(Cursor::new(bytes));

        // Restore the backup into empty stores.
        let log = MemoryLogStore::new();
        let snapshots = Arc::new(MemorySnapshotStore::new());
        let empty_log = Box::new(log.clone());
        match self.read_stopped(n).await?.witness_object() {
            // The restore also retires the old cluster's witness, so that it elects no old server.
            Some(object) => {
                let object_names = self.objects().names();
                let old_witness = OldWitness::new(process.clone(), Arc::new(self.witness_of(n)));
                let old_witness = old_witness.with_object(object).with_listing(object_names);
                old_witness.restore(bytes, empty_log, snapshots.clone()).await?;
            }
            None => recovery::restore(bytes, &*process, empty_log, snapshots.clone()).await?,
        }

        // Start a node on these stores.
        let (machine, registers) = self.empty_unwatched_machine(n);
        let transport = Bound::new(self.transport(n, &process).await?, self.address(n));
        let raft = Raft::builder(process, Box::new(machine))
            .configure(|config| *config = self.options.config())
            .configure(|config| config.application_version = self.release(n))
            .transport(transport)
            .log_store(Box::new(log))
            .snapshot_store(snapshots)
            .start()
            .await?;

        // Compare the state, and check that new commands follow the skipped positions.
        raft.ensure_linearizable().await?;
        let has_backup_state = registers.is_equal(&state);
        let command_number = 0;
        let any_write = Write::Put { key: 0, value: 0 }.encode();
        let no_padding = [];
        let command = with_number(command_number, &any_write, &no_padding);
        let first_position = raft.propose(command).await?.log_id;
        check_skipped_ahead(first_position, last_in_backup)?;
        Ok(has_backup_state)
    }
}
