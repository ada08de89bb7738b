//! Faults of databases.

use std::sync::Arc;

use super::{Action, Run};
use crate::database::DatabaseFault;

impl Run {
    pub(super) fn database_fault(&mut self, n: u64, fault: DatabaseFault, now: u64) {
        let cluster = Arc::clone(&self.cluster);
        if !cluster.options.database || !self.can_lose(&[n]) {
            return;
        }
        cluster.kill(n);
        if fault == DatabaseFault::LogLost {
            cluster.checker.sometimes("a server lost its log, but not its database");
            let database = cluster.database(n);
            self.replace(n);
            return cluster.set_database(n, database);
        }
        cluster.change_database(n, fault);
        self.schedule_at(now + 100, Action::Start(n));
    }
}
