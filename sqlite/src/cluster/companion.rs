//! Connects the database to its node.

use std::fmt;
use std::sync::{Arc, Weak};

use kontiki::{BoxError, Bytes, Companion, Peers, Starting};

use super::{migrations, outcomes, queries, releases, tables};
use crate::Error;
use crate::envelope::{MIGRATION_HEAD_BYTES, Operation, VERSION};
use crate::server::Server;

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
            let _ = tables::compare_periodically(&task_server).await;
        });

        // Commands that need a new function would be rejected until the history has it.
        peers.delay_first_commands(releases::has_news(&server));
        peers.raft().spawn(|_| async move {
            let _ = migrations::run_when_possible(&server).await;
        });
    }

    fn wrap(&self, command: &[u8]) -> Result<Bytes, BoxError> {
        let server = self.0.upgrade().ok_or(Error::Closed)?;
        server.envelope(Operation::Command(command), server.options.max_steps)
    }

    fn respond(&self, query: &[u8]) -> Option<Bytes> {
        queries::respond(&*self.0.upgrade()?, query)
    }

    fn version(&self) -> u32 {
        VERSION
    }

    fn check(&self, start: &Starting) -> Result<(), BoxError> {
        let server = self.0.upgrade().ok_or(Error::Closed)?;
        let options = &server.options;
        let progress = server.progress();
        if progress.is_imported() && start.may_found {
            options.check_doubtful_version(progress.schema_version)?;
        }

        // A server that joins may receive a schema that has all migrations. And once the version of
        // a migration is active, the previous release could not start either.
        if start.version.is_unknown() && !start.may_found {
            return Ok(());
        }

        // Each pending migration must fit into a command.
        let known = progress.schema_version.max(start.version.application);
        let mut pending = (1_u32..).zip(&options.migrations).skip(known as usize);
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

impl fmt::Debug for ServerCompanion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Database")
            .field(&self.0.upgrade().map(|server| server.options.path.clone()))
            .finish()
    }
}
