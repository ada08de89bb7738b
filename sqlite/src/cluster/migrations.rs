//! Proposes the migrations that the schema lacks.
//!
//! Migration *n* needs version *n* of the application, which becomes active when all servers have a
//! release that contains it. Its SQL is in the command, and each server may propose it: only the
//! first one in the log has an effect.
//!
//! The outcome comes from the history, because a slow migration outlasts the request that has
//! proposed it. A failed migration may have copied large tables, so it runs again only on request,
//! or with another script or other functions.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki::{Outcome, Peers, ProposeError, ReadError, Version};

use super::next_migration::{self, Attempt, due_attempt, next_attempt, obstacle};
use super::releases::{self, Releases};
use super::room;
use crate::envelope::Operation;
use crate::lock::lock;
use crate::server::Server;
use crate::{Error, version};

/// Runs all pending migrations, and retries a failed one. Returns the schema version.
pub(crate) async fn migrate(server: &Server) -> Result<u32, Error> {
    server.progress().unrecorded_failure = None;
    let peers = server.peers()?;
    let requested = next_attempt(server);
    loop {
        let applied = server.progress().applied;
        let result = run_pending(server, &peers, Some(requested)).await;

        // A slow migration makes the round time out. Keep waiting while entries are being applied.
        let has_timed_out = matches!(result, Err(Error::Read(ReadError::TimedOut)));
        let status = peers.raft().status();
        let is_applying = status.applied < status.commit || applied < server.progress().applied;
        if !is_applying || !has_timed_out {
            return result.map(|()| server.progress().schema_version);
        }
    }
}

/// Brings the schema up to date before a request that needs at least `min_version`. Waits for the
/// migrations that can run now. Returns an error if the schema is still too old afterwards, or if
/// there is no schema at all.
pub(crate) async fn ensure_schema(server: &Server, min_version: u32) -> Result<(), Error> {
    if server.progress().schema_version >= server.options.schema_version().max(min_version) {
        return Ok(());
    }

    // Do not wait for a migration that cannot run now, if the current schema is sufficient.
    let peers = server.peers()?;
    let can_serve = || {
        let progress = server.progress();
        progress.schema_version >= min_version && progress.has_tables
    };
    if can_serve() && (runnable_migration(server, &peers).is_none() || obstacle(server).is_some()) {
        return Ok(());
    }

    match run_pending_patiently(server, &peers).await {
        // This server could not catch up with a leader, so the request would wait in vain, too.
        Err(Error::Read(error)) => Err(error.into()),
        // The old schema serves the commands that do not need the new one.
        Err(_) if can_serve() => Ok(()),
        Ok(()) if server.progress().schema_version < min_version => Err(Error::Migration {
            number: min_version,
            reason: "this release does not contain it".to_owned(),
        }),
        result => result,
    }
}

/// Like [`run_pending`], but retries while the leader rejects proposals for a passing reason. The
/// migration can run in that case, so a request must not get the old schema instead.
///
/// After a restore, for example, the leader rejects proposals until it has loaded the backup, which
/// this server may have done earlier.
async fn run_pending_patiently(server: &Server, peers: &Peers) -> Result<(), Error> {
    let runtime = server.runtime()?;
    let deadline = runtime.now() + MAX_REJECTED_TIME;
    loop {
        match run_pending(server, peers, None).await {
            Err(Error::Propose(
                ProposeError::NoLeader(_)
                | ProposeError::Overloaded { .. }
                | ProposeError::StateReplaced
                | ProposeError::Superseded,
            )) => {}
            result => return result,
        }

        if runtime.now() >= deadline {
            return Err(ReadError::TimedOut.into());
        }
        server.sleep(RETRY_INTERVAL).await?;
    }
}

/// Returns whether a command was rejected for a function that is usable now. At the end of a
/// rollout, commands can be faster than the entry that records the function.
pub(crate) async fn has_got_function(server: &Server, reason: &str) -> bool {
    let is_hidden = || server.progress().hidden_functions().is_named_in(reason);
    if let Ok(peers) = server.peers()
        && is_hidden()
    {
        // After an error, the function stays hidden.
        let _ = round(server, &peers, ANY_VERSION, None).await;
    }
    !is_hidden() && server.progress().own_functions.is_named_in(reason)
}

/// The background task that runs each migration as soon as all servers have its script, also after
/// a restore of an older schema. It also updates the history: the replicated record of migration
/// checksums, and of the SQL functions that commands may use.
pub(super) async fn run_when_possible(server: &Server) -> Result<Infallible, Error> {
    let peers = server.peers()?;

    // The node delays its first commands, because they may need SQL functions that the history
    // still lacks. Retry the update until this server has reached a leader. Do not check the data
    // version first, because a new server does not know it yet.
    while releases::is_history_outdated(server) {
        let result = round(server, &peers, ANY_VERSION, None).await;
        if !matches!(result, Err(Error::Read(_))) {
            break;
        }
        next_migration::publish(server, &peers);
        server.sleep(POLL_INTERVAL).await?;
    }
    peers.delay_first_commands(false);

    loop {
        next_migration::publish(server, &peers);
        let number = runnable_migration(server, &peers);
        if number.is_some() || (keeps_history(&peers) && releases::is_history_outdated(server)) {
            // After an error, the next round tries again.
            let _ = round(server, &peers, number.unwrap_or(ANY_VERSION), None).await;
        }
        server.sleep(POLL_INTERVAL).await?;
    }
}

/// Runs rounds until the schema is up to date, or until the next migration cannot run. `requested`
/// is an attempt that may run although the same script has failed before.
async fn run_pending(
    server: &Server,
    peers: &Peers,
    requested: Option<Attempt>,
) -> Result<(), Error> {
    // An error may be outdated until this server has caught up and queried the others.
    let mut is_current = false;
    loop {
        match (due_attempt(server, requested), obstacle(server)) {
            (Ok(None), _) => return Ok(()),
            (Err(error), _) | (_, Some(error)) if is_current => return Err(error),
            (due, _) => {
                let version = match due {
                    Ok(Some(attempt)) => attempt.number,
                    _ => ANY_VERSION,
                };
                let has_run = round(server, peers, version, requested).await?;
                is_current = has_run || requested.is_none();
            }
        }
    }
}

/// Waits until the application `version` is active, and proposes the pending migrations. Only one
/// task at a time runs such a round. `requested` permits the retry of a failed migration.
///
/// Returns `true` if this call has completed a round. Returns `false` if another task has just run
/// one, or if a failed proposal may still have been applied. So an error never has an unknown
/// outcome, and a command that waits for the schema can return it as its own.
async fn round(
    server: &Server,
    peers: &Peers,
    version: u32,
    requested: Option<Attempt>,
) -> Result<bool, Error> {
    let finished_rounds = &server.migrations.finished_rounds;
    let rounds_before = finished_rounds.load(Ordering::Relaxed);

    // Catch up first, because the log may already have the outcome. Do so before taking the lock,
    // or the timeouts of all callers would add up.
    peers.raft().ensure_linearizable().await?;
    peers.ensure_version(Version { application: version, ..version::ENVELOPES }).await?;

    let _guard = server.migrations.round.lock().await;
    if finished_rounds.load(Ordering::Relaxed) != rounds_before {
        return Ok(false);
    }

    let result = propose_due(server, peers, requested).await;
    finished_rounds.fetch_add(1, Ordering::Relaxed);
    next_migration::publish(server, peers);
    match result {
        Err(Error::Propose(error)) if error.outcome() != Outcome::NotApplied => Ok(false),
        result => result.map(|()| true),
    }
}

/// Proposes the pending schema migrations in order, until one fails or must wait for other members.
/// `requested_retry` permits the retry of a migration that has failed before.
async fn propose_due(
    server: &Server,
    peers: &Peers,
    requested_retry: Option<Attempt>,
) -> Result<(), Error> {
    // Migration n is due once application version n is active, which shows that all members have
    // it. Otherwise, a server with an older release would get a schema that it does not expect.
    let active_version = peers.version().application;
    let next_due = || match due_attempt(server, requested_retry) {
        Ok(Some(attempt)) if attempt.number <= active_version => Some(attempt),
        // The migration is not due yet, or the schema is up to date.
        Ok(Some(_) | None) => None,
        // An applied script has changed, or a failed migration must not be retried.
        Err(_) => None,
    };

    // Compare the migration scripts and SQL functions of the members' releases, and store what they
    // share in the replicated history. A cluster with an older data format keeps no history.
    let mut releases = None;
    if keeps_history(peers) && (next_due().is_some() || releases::is_history_outdated(server)) {
        // Cover all migrations that are due or already applied.
        let script_count = active_version.max(server.progress().schema_version);
        releases = Some(Releases::compare(server, peers, script_count).await?);
    }

    while let Some(attempt) = next_due() {
        // The data format may have been upgraded since the check above. Leave the migration to the
        // next call, which compares the releases first.
        if releases.is_none() && keeps_history(peers) {
            break;
        }

        // Stop if the members do not permit the migration yet. The reason is stored for the status.
        let obstacle = find_obstacle(server, peers, releases.as_ref(), attempt).await?;
        let shown = obstacle.clone().or_else(|| room::awaited_cleanup(peers));
        *lock(&server.migrations.obstacle) = shown.map(|condition| (attempt.number, condition));
        if obstacle.is_some() {
            break;
        }

        propose_attempt(server, attempt).await?;
    }
    Ok(())
}

/// Returns the condition for which `attempt` must wait: equal releases, or disk space.
async fn find_obstacle(
    server: &Server,
    peers: &Peers,
    releases: Option<&Releases>,
    attempt: Attempt,
) -> Result<Option<String>, Error> {
    let is_retry = attempt.failed_attempts > 0;
    match releases.and_then(|releases| releases.obstacle(is_retry)) {
        Some(fault) => Ok(Some(format!("all members have the same release, but {fault}"))),
        None => room::awaited_space(server, peers, attempt.number).await,
    }
}

/// Proposes one run of a migration. A failure of the script is recorded, and not returned.
async fn propose_attempt(server: &Server, attempt: Attempt) -> Result<(), Error> {
    let Attempt { number, failed_attempts } = attempt;
    let sql = &server.options.migrations[number as usize - 1];
    match server.propose(Operation::Migrate { number, failed_attempts, sql }).await {
        Ok(_) if server.progress().schema_version >= number => {
            tracing::info!(number, "a migration has run")
        }
        // The migration has failed, or the proposal was a duplicate. The state machine has
        // recorded any failure, and `due_attempt` sees it.
        Ok(_) | Err(Error::Constraint { .. } | Error::Rejected(_)) => {}
        // The script never reaches the log, so only this process can remember the failure.
        Err(Error::Propose(ProposeError::TooLarge { .. })) => {
            server.progress().unrecorded_failure = Some((number, too_large(sql)));
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Returns whether the cluster records migrations and usable functions, which needs data version 8.
fn keeps_history(peers: &Peers) -> bool {
    peers.version().includes(version::HISTORY)
}

/// Returns the reason why a script is refused.
pub(crate) fn too_large(sql: &str) -> String {
    format!(
        "its script of {} bytes does not fit into a command; split it, or first raise \
         `max_command_bytes` on all servers",
        sql.len()
    )
}

/// Returns the number of the next migration, if it is due, and if all members have announced it.
fn runnable_migration(server: &Server, peers: &Peers) -> Option<u32> {
    let Ok(Some(Attempt { number, .. })) = due_attempt(server, None) else { return None };
    peers.may_use_version(number).then_some(number)
}

/// The application version for a round that waits for no migration. Every cluster has reached it.
const ANY_VERSION: u32 = 0;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a request waits for a migration that the leader keeps rejecting. The documentation of
/// `Sqlite::read` contains it.
const MAX_REJECTED_TIME: Duration = Duration::from_secs(10);
