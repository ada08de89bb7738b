//! Connects the database to its node.

use std::fmt;
use std::sync::{Arc, Weak};

use kontiki::{BoxError, Bytes, Companion, Peers};

use super::{migrations, outcomes, queries, tables};
use crate::Error;
use crate::envelope::Operation;
use crate::server::Server;

/// The [`Companion`] of the state machine. The reference is weak to avoid a cycle: [`Server`] holds
/// a handle of the node, and the node holds the companion.
pub(crate) struct ServerCompanion(pub(crate) Weak<Server>);

impl Companion for ServerCompanion {
    fn start(&self, peers: Peers) {
        let Some(server) = self.0.upgrade() else { return };
        server.connect(peers.clone());
        let [for_outcomes, for_tables, for_migrations] = [(); 3].map(|()| Arc::clone(&server));
        // The tasks fail only if the node stops.
        peers
            .raft()
            .spawn(|_| async move { drop(outcomes::compare_periodically(&for_outcomes).await) });
        peers
            .raft()
            .spawn(|_| async move { drop(tables::compare_periodically(&for_tables).await) });
        if !server.options.migrations.is_empty() {
            peers.raft().spawn(|_| async move {
                drop(migrations::run_when_possible(&for_migrations).await)
            });
        }
    }

    fn wrap(&self, command: &[u8]) -> Result<Bytes, BoxError> {
        let server = self.0.upgrade().ok_or(Error::Closed)?;
        server.envelope(Operation::Command(command), server.options.max_steps)
    }

    fn respond(&self, query: &[u8]) -> Option<Bytes> {
        queries::respond(&*self.0.upgrade()?, query)
    }

    fn has_imported_state(&self) -> bool {
        self.0.upgrade().is_some_and(|server| server.progress().is_imported())
    }
}

impl fmt::Debug for ServerCompanion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Database")
            .field(&self.0.upgrade().map(|it| it.options.path.clone()))
            .finish()
    }
}
