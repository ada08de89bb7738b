//! States in a database, and the faults of a database.

use std::sync::Arc;
use std::time::Duration;

use super::Plugin;
use crate::database::DatabaseFault;
use crate::options::{Kind, Options};
use crate::plan::{Fault, Timed};
use crate::random::{Stream, stream};
use crate::run::{Action, Run};

pub(super) const PLUGIN: Plugin = Plugin {
    percent: 30,
    switch_on: |options, _| {
        options.database = true;
        options.batches = true;
    },
    is_on: |options| options.database,
    evidence: &["a mark was written"],
    draw_faults,
    ..Plugin::PLAIN
};

impl Run {
    /// Restarts a server with a fault of its database, if the cluster survives its loss.
    pub(crate) fn database_fault(&mut self, n: u64, fault: DatabaseFault, now: u64) {
        let cluster = Arc::clone(&self.cluster);
        if !cluster.options.database || !self.can_lose(&[n]) {
            return;
        }
        if let DatabaseFault::NotMounted(ms) = fault {
            return self.with_other_faults(|run| run.hide_database(n, ms));
        }

        cluster.kill(n);
        if fault == DatabaseFault::LogLost {
            cluster.checker.sometimes("a server lost its log, but not its database");
            let database = cluster.database(n);
            self.replace_after(n, 0);
            return cluster.set_database(n, database);
        }
        cluster.change_database(n, fault);
        self.schedule_at(now + 100, Action::Start(n));
    }

    /// Restarts a server without the disk of its database, and later with it.
    fn hide_database(&mut self, n: u64, ms: u64) {
        let cluster = Arc::clone(&self.cluster);
        self.crash(n, self.now_ms() + 1);
        let id = cluster.id(n);
        let volume = cluster.unmount_database(n);
        self.run_for(Duration::from_millis(ms));

        // A server that has joined with the new database may be needed by now, even if it is down.
        // The mount would hide its writes ("A volume is mounted late" in Guarantees).
        let is_unused = cluster.raft(n).is_none() && !cluster.database(n).is_used();
        if cluster.id(n) == id && (is_unused || self.can_lose(&[n])) {
            self.crash(n, self.now_ms() + 1);
            cluster.mount_database(n, volume);
        } else {
            // The server continues with the new database.
            cluster.keep_database(n);
        }
    }
}

/// Draws the faults of a run that delete, corrupt or exchange the database of a server.
fn draw_faults(options: &Options) -> Vec<Timed> {
    let mut rng = stream(options.seed, Stream::DatabaseFaults);
    // Skip multi-group servers: they have a database for each replica, and none of their own.
    let has_faults = options.groups == 0 && options.has(Kind::Wipe);
    let count = if has_faults { rng.u64(4..12).min(options.faults_ms / 1_500) } else { 0 };

    let mut faults = Vec::new();
    for _ in 0..count {
        let at_ms = rng.u64(..options.faults_ms);
        let server = rng.u64(options.servers());
        let fault = match rng.u8(..6) {
            // This database has data from before the application used kontiki. A single voter would
            // form a cluster with that data, which no client has written. The parity of the time
            // serves as a coin toss.
            0 if at_ms.is_multiple_of(2) && options.has_list && options.voters > 1 => {
                DatabaseFault::FromBeforeKontiki
            }
            0 => DatabaseFault::Deleted,
            1 => DatabaseFault::LogLost,
            2 => DatabaseFault::MarkDamaged,
            3 => DatabaseFault::OfOtherServer(rng.u64(options.servers())),
            4 => DatabaseFault::NotMounted(rng.u64(..6 * options.election_ms())),
            _ => DatabaseFault::OldCopy,
        };
        faults.push(Timed { at_ms, fault: Fault::Database { server, fault } });
    }
    faults
}
