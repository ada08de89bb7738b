//! A database in memory that outlives its node: a list of all commands.

use std::sync::{Arc, Mutex, MutexGuard};

use kontiki::blocking::{self, BlockingStateMachine, WriteSnapshot};
use kontiki::storage::{SnapshotMeta, StorageError};
use kontiki::{BoxError, Bytes, Command, LogId, LogTime, Membership, NodeId, StateMachine};

#[derive(Clone, Default)]
pub(super) struct Database(Arc<Mutex<Disk>>);

#[derive(Clone, Default)]
pub(super) struct Disk {
    pub(super) content: Vec<u8>,
    pub(super) applied: LogId,
    pub(super) owner: Option<NodeId>,
    /// What `sync` returns instead of the applied position.
    pub(super) stuck_at: Option<LogId>,
    pub(super) is_full: bool,
    pub(super) hides_size: bool,
    /// Whether its server has no space to receive a backup before it restores it.
    pub(super) streams_backups: bool,
    pub(super) captures: u64,
    pub(super) fails_next_capture: bool,
    /// Whether each membership change adds a byte.
    pub(super) records_changes: bool,
    /// Adds a byte when it has passed.
    pub(super) deadline: Option<LogTime>,
}

impl Database {
    pub(super) fn disk(&self) -> MutexGuard<'_, Disk> {
        self.0.lock().unwrap()
    }

    pub(super) fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(self.disk().clone())))
    }

    pub(super) fn content(&self) -> Vec<u8> {
        self.disk().content.clone()
    }

    pub(super) fn machine(&self) -> Box<dyn StateMachine> {
        blocking::machine(self.clone())
    }
}

impl BlockingStateMachine for Database {
    fn applied(&mut self) -> Result<LogId, BoxError> {
        Ok(self.disk().applied)
    }

    fn sync(&mut self) -> Result<LogId, BoxError> {
        let disk = self.disk();
        match disk.is_full {
            true => Err(StorageError::Other(BoxError::from("the database is full").into()).into()),
            false => Ok(disk.stuck_at.unwrap_or(disk.applied)),
        }
    }

    fn claim(&mut self, owner: NodeId) -> Result<NodeId, BoxError> {
        Ok(*self.disk().owner.get_or_insert(owner))
    }

    fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let mut disk = self.disk();
        for command in &commands {
            disk.content.extend(&command.data);
            disk.applied = command.log_id;
        }
        Ok(vec![Bytes::new(); commands.len()])
    }

    fn membership_changed(&mut self, at: LogId, _: &Membership) -> Result<(), BoxError> {
        let mut disk = self.disk();
        if disk.records_changes {
            disk.content.push(b'm');
            disk.applied = at;
        }
        Ok(())
    }

    fn next_deadline(&mut self) -> Result<Option<LogTime>, BoxError> {
        Ok(self.disk().deadline)
    }

    fn expire(&mut self, at: LogId, _: LogTime) -> Result<(), BoxError> {
        let mut disk = self.disk();
        disk.content.push(b'e');
        (disk.applied, disk.deadline) = (at, None);
        Ok(())
    }

    fn snapshot(&mut self) -> Result<WriteSnapshot, BoxError> {
        self.disk().captures += 1;
        if std::mem::take(&mut self.disk().fails_next_capture) {
            return Err("the database is busy".into());
        }
        let content = self.content();
        Ok(Box::new(move |to| Ok(to.write_all(&content)?)))
    }

    fn snapshot_size(&mut self) -> Result<Option<u64>, BoxError> {
        let disk = self.disk();
        Ok((!disk.hides_size).then_some(disk.content.len() as u64))
    }

    fn restore(
        &mut self,
        meta: &SnapshotMeta,
        from: &mut dyn std::io::Read,
    ) -> Result<(), BoxError> {
        let mut content = Vec::new();
        from.read_to_end(&mut content)?;
        let mut disk = self.disk();
        (disk.content, disk.applied, disk.owner) = (content, meta.log_id, None);
        Ok(())
    }

    fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}
