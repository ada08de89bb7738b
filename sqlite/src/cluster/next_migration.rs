//! Finds the next migration of this release, and shows why it has not run.

use kontiki::{Peers, Version};

use crate::lock::lock;
use crate::options::VERSION_ADVICE;
use crate::server::{Explanation, Server};
use crate::{Error, version};

/// One run of a migration.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) struct Attempt {
    pub(super) number: u32,
    pub(super) failed_attempts: u32,
}

pub(super) fn next_attempt(server: &Server) -> Attempt {
    let progress = server.progress();
    let number = progress.schema_version.saturating_add(1);
    Attempt { number, failed_attempts: progress.history.failed_attempts(number) }
}

/// Returns the next migration to propose, or `None` if the schema is up to date. Returns an error
/// if an earlier script has changed, or if the migration has failed before and is not to be
/// retried. `requested` is a retry that the application has requested.
pub(super) fn due_attempt(
    server: &Server,
    requested: Option<Attempt>,
) -> Result<Option<Attempt>, Error> {
    let progress = server.progress();
    let history = &progress.history;
    let number = progress.schema_version.saturating_add(1);
    server.options.check_history(history, progress.schema_version)?;
    let Some(checksum) = server.options.checksum(number) else { return Ok(None) };
    let attempt = Attempt { number, failed_attempts: history.failed_attempts(number) };

    // Only this process knows some failures, such as a script that is too large for the log.
    if let Some((failed_number, reason)) = &progress.unrecorded_failure
        && *failed_number == number
    {
        return Err(Error::Migration { number, reason: reason.clone() });
    }

    // A failed migration runs again only on request, or with another script or other functions.
    if let Some(failure) = history.failure_of(number)
        && requested != Some(attempt)
        && failure.checksum == checksum
        && failure.functions == history.functions_hash()
    {
        return Err(Error::Migration { number, reason: failure.reason.clone() });
    }
    Ok(Some(attempt))
}

/// Returns the error for a migration that the last round could not propose.
pub(super) fn obstacle(server: &Server) -> Option<Error> {
    let number = next_attempt(server).number;
    let condition = awaited_condition(server, number)?;
    let earlier = failure_reason(server, number).map(|reason| reason + "; ").unwrap_or_default();
    Some(Error::Migration { number, reason: format!("{earlier}it waits until {condition}") })
}

/// Shows in the node's status why the next migration has not run, and logs each problem once.
pub(super) fn publish(server: &Server, peers: &Peers) {
    let mut published = lock(&server.migrations.published);
    let attempt = next_attempt(server);
    let (explanation, advice) = explain(server, peers, attempt);

    // If an attempt has ended during this call, its error would be stored with the old count of
    // attempts, so the next call would log it again.
    if *published == explanation || attempt != next_attempt(server) {
        return;
    }
    peers.set_migration_error(explanation.error.clone());
    peers.set_pending_migration(explanation.wait.clone());

    if let Some(error) = &explanation.error {
        peers.report(format!("{error}{advice}"));
    }
    *published = explanation;
}

/// Returns why `attempt` has not run, and the advice that follows its error in the log.
fn explain(server: &Server, peers: &Peers, attempt: Attempt) -> (Explanation, String) {
    let Attempt { number, failed_attempts } = attempt;
    let mut explanation = Explanation { failed_attempts, ..Explanation::default() };

    if let Err(error) = due_attempt(server, None) {
        explanation.error = Some(error.to_string());
        return (explanation, advice_after(server, &error));
    }

    // Both a corrected script and its old error can exist. What the fix waits for matters.
    let failure = failure_reason(server, number);
    if let Some(condition) = awaited_condition(server, number) {
        let wait = format!("migration {number} waits until {condition}");
        let earlier = failure.map(|reason| format!("; its last attempt has failed: {reason}"));
        explanation.error = Some(wait.clone() + &earlier.unwrap_or_default());
        explanation.wait = Some(wait);
    } else {
        explanation.error = failure.map(|reason| Error::Migration { number, reason }.to_string());
        explanation.wait = awaited_rollout(server, peers, number)
            .map(|condition| format!("migration {number} waits until {condition}"));
    }
    (explanation, String::new())
}

fn advice_after(server: &Server, error: &Error) -> String {
    let Error::Migration { number, reason } = error else { return String::new() };
    let mut advice = "; it has changed nothing, so correct it in a new release".to_owned();
    if reason.contains("already exists") {
        advice += &format!(", or, if the database began as a plain file, {VERSION_ADVICE}");
    }
    if let Some(checksum) = server.options.checksum(*number) {
        advice += &format!(
            "; for clusters in which it has succeeded, declare the fix with \
             `Options::replaces_migration({number}, {checksum:#018x})`"
        );
    }
    advice
}

/// Returns the condition that the last round has found unmet for the migration `number`.
fn awaited_condition(server: &Server, number: u32) -> Option<String> {
    let mut obstacle = lock(&server.migrations.obstacle);
    // Forget that of another migration, which would seem current again after a restore.
    obstacle.take_if(|(blocked, _)| *blocked != number);
    obstacle.clone().map(|(_, condition)| condition)
}

/// Returns what the migration `number` waits for, if this release has it and others do not yet.
fn awaited_rollout(server: &Server, peers: &Peers, number: u32) -> Option<String> {
    if server.options.checksum(number).is_none() || peers.may_use_version(number) {
        return None;
    }

    let membership = peers.raft().status().membership;
    if membership.is_version_held() {
        return Some("the version is no longer pinned".to_owned());
    }
    let needs = Version { application: number, ..version::ENVELOPES };
    let id = membership.members().find(|member| !member.version.includes(needs))?.id;
    Some(format!("server {id} runs a release that contains it, or is removed"))
}

fn failure_reason(server: &Server, number: u32) -> Option<String> {
    server.progress().history.failure_of(number).map(|failure| failure.reason.clone())
}
