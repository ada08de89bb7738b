//! Connects the database to its node.

use std::convert::Infallible;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kontiki::{BoxError, Bytes, Companion, Peers, Starting};

use super::{migrations, outcomes, queries, releases};
use crate::background::run_blocking;
use crate::envelope::{MIGRATION_HEAD_BYTES, Operation, limit_rows};
use crate::server::Server;
use crate::{Error, version};

/// The [`Companion`] of the state machine. The reference is weak to avoid a cycle: [`Server`] holds
/// a handle of the node, and the node holds the companion.
pub(crate) struct ServerCompanion(pub(crate) Weak<Server>);

impl Companion for ServerCompanion {
    fn start(&self, peers: Peers) {
        let Some(server) = self.0.upgrade() else { return };
        server.connect(peers.clone());

        // The tasks fail only if the node stops, so their results are ignored.
        let task_server = Arc::clone(&server);
        peers.raft().spawn(|_| async move {
            let _ = outcomes::compare_periodically(&task_server).await;
        });

        let task_server = Arc::clone(&server);
        peers.raft().spawn(|_| async move {
            let _ = measure_disk_periodically(&task_server).await;
        });

        // Commands that need a new function would be rejected until the history has it.
        peers.delay_first_commands(releases::is_history_outdated(&server));
        peers.raft().spawn(|_| async move {
            let _ = migrations::run_when_possible(&server).await;
        });
    }

    fn wrap(&self, command: &[u8]) -> Result<Bytes, BoxError> {
        let server = self.0.upgrade().ok_or(Error::Closed)?;
        server.envelope(Operation::Command(command), server.options.max_steps)
    }

    fn restrict(&self, envelope: &mut [u8]) {
        let Some(server) = self.0.upgrade() else { return };
        if server.peers().is_ok_and(|peers| peers.version().includes(version::EXACT_RESULTS)) {
            limit_rows(envelope, server.disk.max_cleanup_rows());
        }
    }

    fn respond(&self, query: &[u8]) -> Option<Bytes> {
        queries::respond(&*self.0.upgrade()?, query)
    }

    /// Refuses to start the node if a pending migration is too large to be proposed, or might
    /// change the data of a user-supplied file a second time.
    fn check(&self, start: &Starting) -> Result<(), BoxError> {
        let server = self.0.upgrade().ok_or(Error::Closed)?;
        let options = &server.options;
        let progress = server.progress();

        // A user-supplied file that may begin a new cluster must show which migrations it has had.
        if progress.is_imported() && start.may_found {
            options.check_version_not_lost(progress.schema_version)?;
        }

        // A new server that joins a cluster cannot tell which migrations are pending: it may
        // receive a schema that has all of them.
        let is_joining = start.version.is_unknown() && !start.may_found;
        if is_joining {
            return Ok(());
        }

        // Each pending migration must fit into a command. Skip those up to the active application
        // version: the previous release can no longer start, so a refusal would permit no rollback.
        let skipped = progress.schema_version.max(start.version.application);
        let mut pending = (1_u32..).zip(&options.migrations).skip(skipped as usize);
        match pending.find(|(_, sql)| MIGRATION_HEAD_BYTES + sql.len() > start.max_envelope_bytes) {
            Some((number, sql)) => {
                Err(format!("migration {number} is refused: {}", migrations::too_large(sql)).into())
            }
            None => Ok(()),
        }
    }

    fn has_imported_state(&self) -> bool {
        self.0.upgrade().is_some_and(|server| server.progress().is_imported())
    }
}

/// Notices when other programs take or free space. The writer measures after its own changes.
async fn measure_disk_periodically(server: &Arc<Server>) -> Result<Infallible, Error> {
    loop {
        let usage = server.measure_disk_in_background().await?;
        if usage.is_some_and(|usage| usage.should_truncate_wal())
            && let Some(files) = server.files.get().cloned()
        {
            let free_wal = move |_| {
                files.free_wal();
                Ok(())
            };
            run_blocking(&*server.runtime()?, free_wal).await?;
        }
        server.sleep(MEASURE_INTERVAL).await?;
    }
}

impl fmt::Debug for ServerCompanion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Database")
            .field(&self.0.upgrade().map(|server| server.options.path.clone()))
            .finish()
    }
}

const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
