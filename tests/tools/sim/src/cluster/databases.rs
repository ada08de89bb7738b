//! The databases of the servers.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use kontiki::runtime::Runtime as _;

use super::Cluster;
use crate::database::{Database, DatabaseFault};
use crate::machine::{Durable, Registers, Stored};
use crate::random::{Stream, one_in, stream};
use crate::real_database::RealDatabase;

/// The durable state of a machine, which is lost or hidden together with its data directory.
#[derive(Clone, Default)]
pub(crate) struct Volume {
    stored: Arc<Mutex<Stored>>,
    database: Arc<Mutex<Database>>,
    /// A fault has changed the database since the last start.
    is_changed: bool,
}

impl Cluster {
    /// Opens the state that the state machine of server `n` has kept across its restart, and
    /// injects the faults that show at a start. Returns `None` if states are in memory in this run.
    pub(crate) fn open_durable(&self, n: u64, registers: &Registers) -> Option<Durable> {
        let (stored, database) =
            self.with(n, |server| (Arc::clone(&server.stored), Arc::clone(&server.database)));
        let database = self.options.database.then_some(database);

        // Each restart counts as a power failure.
        if let Some(database) = &database {
            self.cut_database_power(n, database);
        }

        self.corrupt_checkpoint_if_planned(n);

        if !self.options.durable_state {
            return None;
        }

        // These properties depend only on the seed, so they are the same at each start.
        let mut rng = stream(!self.options.seed, Stream::Database);
        Some(Durable {
            in_parts: self.options.batches,
            registers: registers.clone(),
            stored,
            database,
            syncs_late: one_in(&mut rng, 4),
            has_size: !one_in(&mut rng, 4),
            is_open: false,
        })
    }

    /// Simulates a power failure, in which a database may lose what it has not fsynced.
    fn cut_database_power(&self, n: u64, database: &Mutex<Database>) {
        let mut database = database.lock().unwrap_or_else(PoisonError::into_inner);
        let owner_before = database.current().owner;
        let has_lost_commands = database.lose_power(self.sim.process(n).random());
        let owner = database.current().owner;
        drop(database);

        if has_lost_commands {
            self.checker.sometimes("a database lost commands that it had not synced");
        }

        // If the snapshot that has replaced the database of another server is lost, the fault is
        // back.
        if owner.is_some() && owner != owner_before {
            self.with(n, |server| server.has_changed_database |= server.had_database_fault);
        }
    }

    /// Injects a pending `MarkDamaged` fault into the snapshot store, which holds the checkpoint
    /// (mark) of a database.
    fn corrupt_checkpoint_if_planned(&self, n: u64) {
        let has_damaged_mark = self.with(n, |server| std::mem::take(&mut server.has_damaged_mark));
        if has_damaged_mark {
            self.disk_failures(n).damages_snapshot.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether the state is in real databases, which the simulator cannot copy.
    pub(crate) fn has_real_databases(&self) -> bool {
        self.workload.is_some() && self.options.database
    }

    /// Returns the real database of a server, if it has one.
    pub(crate) fn real_database(&self, n: u64) -> Option<Arc<RealDatabase>> {
        if !self.has_real_databases() {
            return None;
        }

        let database = self.with(n, |server| Arc::clone(&server.database));
        let mut database = database.lock().unwrap_or_else(PoisonError::into_inner);
        Some(Arc::clone(database.real.get_or_insert_with(|| Arc::new(RealDatabase::new()))))
    }

    /// Injects a fault into the database of server `n`, which is down. Its next start may fail
    /// because of this.
    pub(crate) fn change_database(&self, n: u64, fault: DatabaseFault) {
        // The simulator can delete the real database of a user, but cannot copy or edit it.
        if fault != DatabaseFault::Deleted && self.has_real_databases() {
            return;
        }

        let (situation, database) = match fault {
            DatabaseFault::Deleted => ("a database was deleted", Database::default()),
            DatabaseFault::FromBeforeKontiki => {
                ("a server got data from before kontiki", Database::from_before_kontiki())
            }
            DatabaseFault::OfOtherServer(other) => {
                ("a server got the database of another one", self.database(other))
            }
            DatabaseFault::OldCopy => {
                let copy = self.database(n).old_copy(self.sim.process(n).random());
                ("a database was replaced by an old copy", copy)
            }
            // The database stays intact, but the node cannot read its checkpoint (mark).
            DatabaseFault::MarkDamaged => {
                self.note_disk_failure(n);
                self.with(n, |server| server.has_damaged_mark = true);
                self.checker.sometimes("a mark was damaged");
                return;
            }
            // These do not change the content of the database. The caller injects them.
            DatabaseFault::LogLost | DatabaseFault::NotMounted(_) => return,
        };

        self.checker.sometimes(situation);
        self.set_database(n, database);
        self.with(n, |server| {
            // The first flag concerns only the next start. The second one stays set.
            server.has_changed_database = true;
            server.had_database_fault = true;
        });
    }

    pub(crate) fn set_database(&self, n: u64, database: Database) {
        self.with(n, |server| server.database = Arc::new(Mutex::new(database)));
    }

    pub(crate) fn database(&self, n: u64) -> Database {
        let database = self.with(n, |server| Arc::clone(&server.database));
        database.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the space that the database of a server takes. Only its ballast counts.
    pub(crate) fn database_bytes(&self, n: u64) -> u64 {
        let database = self.with(n, |server| Arc::clone(&server.database));
        database.lock().unwrap_or_else(PoisonError::into_inner).current().values.ballast_bytes()
    }

    /// Gives a machine another durable state, and returns the previous one. A running server
    /// continues with the previous one.
    pub(crate) fn replace_volume(&self, n: u64, volume: Volume) -> Volume {
        self.with(n, |server| Volume {
            stored: std::mem::replace(&mut server.stored, volume.stored),
            database: std::mem::replace(&mut server.database, volume.database),
            is_changed: std::mem::replace(&mut server.has_changed_database, volume.is_changed),
        })
    }

    /// Returns a copy of the durable state that shares nothing with the server.
    pub(super) fn copy_volume(&self, n: u64) -> Volume {
        let stored = self.with(n, |server| Arc::clone(&server.stored));
        let stored = stored.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let stored = Arc::new(stored.into());
        let database = Arc::new(self.database(n).into());
        Volume { stored, database, is_changed: self.with(n, |server| server.has_changed_database) }
    }

    /// Hides the database of a server that is down, and returns it.
    pub(crate) fn unmount_database(&self, n: u64) -> Volume {
        self.checker.sometimes("the disk of a database was not mounted");
        self.with(n, |server| server.has_hidden_database = true);
        self.replace_volume(n, Volume::default())
    }

    /// Gives a server that is down its database back. If the server has run with the empty one, its
    /// own database is an old copy now.
    pub(crate) fn mount_database(&self, n: u64, volume: Volume) {
        let is_used = self.database(n).is_used();
        let replaced = self.replace_volume(n, volume);
        // Another fault may have replaced the empty database after the server had used it.
        let has_run = is_used || replaced.is_changed;

        self.with(n, |server| {
            server.has_hidden_database = false;
            server.has_changed_database |= has_run;
            server.had_database_fault |= has_run;
        });
    }

    /// Records that a hidden database does not return.
    pub(crate) fn keep_database(&self, n: u64) {
        self.with(n, |server| server.has_hidden_database = false);
    }

    /// Records that two data directories of a machine have used its database.
    pub(crate) fn share_database(&self, n: u64) {
        self.with(n, |server| {
            server.has_shared_database = true;
            // Only the other directory has accepted a changed database, so the next start may fail.
            server.has_changed_database |= server.had_database_fault;
        });
    }
}
