//! Proposes the migrations that the schema lacks.
//!
//! Migration *n* needs version *n* of the application, which becomes active when all servers have a
//! release that contains it. Its SQL is in the command, and each server may propose it: only the
//! first one in the log has an effect.

use std::convert::Infallible;
use std::time::Duration;

use kontiki::{Peers, ProposeError};

use crate::Error;
use crate::envelope::Operation;
use crate::lock::lock;
use crate::options::VERSION_ADVICE;
use crate::server::{FailedMigration, Server};

struct SchemaState {
    version: u32,
    has_tables: bool,
}

/// Runs all pending migrations, and retries a failed one. Returns the schema version.
pub(crate) async fn migrate(server: &Server) -> Result<u32, Error> {
    clear_failure(server);
    run_pending(server).await
}

/// Allows a failed migration to run again. It may succeed after the content has changed.
pub(crate) fn clear_failure(server: &Server) {
    *lock(&server.migrations.failure) = None;
}

/// Waits for the migrations that can run now. Returns an error if the schema is older than
/// `min_version` afterwards, or if there is no schema at all.
pub(crate) async fn ensure_schema(server: &Server, min_version: u32) -> Result<(), Error> {
    let SchemaState { version, has_tables } = schema_state(server);
    if version >= server.options.schema_version().max(min_version) {
        return Ok(());
    }
    let (peers, must_wait) = (server.peers()?, version < min_version || !has_tables);
    let result = if must_wait || can_run_next(server, &peers) {
        run_pending(server).await
    } else {
        Ok(version)
    };
    let SchemaState { version, has_tables } = schema_state(server);
    match result {
        // During a rollout, the old schema serves the commands that do not need the new one.
        Err(Error::Migration { .. } | Error::Propose(ProposeError::NotYet { .. }))
            if version >= min_version && has_tables =>
        {
            Ok(())
        }
        Ok(_) if version < min_version => Err(Error::Migration {
            number: min_version,
            reason: "this release does not contain it".to_owned(),
        }),
        result => result.map(drop),
    }
}

/// Runs the migrations as soon as all servers have them, also after a restore of an older schema.
pub(super) async fn run_when_possible(server: &Server) -> Result<Infallible, Error> {
    let peers = server.peers()?;
    loop {
        if can_run_next(server, &peers) {
            // `run_pending` reports a rejection. After any other error, the next round tries again.
            let _ = run_pending(server).await;
        }
        server.sleep(POLL_INTERVAL).await?;
    }
}

/// Returns whether there is a next migration that has not failed, and that all members have.
fn can_run_next(server: &Server, peers: &Peers) -> bool {
    let next = schema_state(server).version.saturating_add(1);
    next <= server.options.schema_version()
        && failure(server, next).is_none()
        && peers.may_use_version(next)
}

async fn run_pending(server: &Server) -> Result<u32, Error> {
    let (peers, _guard) = (server.peers()?, server.migrations.running.lock().await);
    let mut has_caught_up = false;
    loop {
        let version = schema_state(server).version;
        let Some(sql) = server.options.migrations.get(version as usize) else { return Ok(version) };
        if !std::mem::replace(&mut has_caught_up, true) {
            // Catch up with the leader first, because another server may have run the migration.
            peers.raft().ensure_linearizable().await?;
            continue;
        }
        let number = version + 1;
        failure(server, number).map_or(Ok(()), Err)?;
        // A server with an older release must not get a schema that its commands do not expect.
        peers.raft().ensure_version(number).await?;
        match server.propose(Operation::Migrate { number, sql }).await {
            Err(Error::Constraint { message: reason, .. } | Error::Rejected(reason)) => {
                *lock(&server.migrations.failure) =
                    Some(FailedMigration { number, reason: reason.clone() });
                let advice = match reason.contains("already exists") {
                    true => {
                        format!(", or, if the database began as a plain file, {VERSION_ADVICE}")
                    }
                    false => String::new(),
                };
                let error = Error::Migration { number, reason };
                peers.report(format!(
                    "{error}; it has changed nothing, so correct it in a new release{advice}"
                ));
                return Err(error);
            }
            result => result?,
        };
        tracing::info!(number, "a migration has run");
    }
}

fn failure(server: &Server, next: u32) -> Option<Error> {
    let FailedMigration { number, reason } = lock(&server.migrations.failure).clone()?;
    (number == next).then_some(Error::Migration { number, reason })
}

fn schema_state(server: &Server) -> SchemaState {
    let progress = server.progress();
    SchemaState { version: progress.schema_version, has_tables: progress.has_tables }
}

const POLL_INTERVAL: Duration = Duration::from_millis(500);
