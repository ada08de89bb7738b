//! Resolves ambiguous errors, which may be deterministic or local to this server.
//!
//! For example, deleting a row that an FTS5 index lacks has the same result code as a corrupt page.
//! If servers always stopped at that code, one command could stop the whole cluster. If they always
//! rejected the command, a server with a corrupt page would diverge. So the server blocks inside
//! `apply`, and queries its peers for their outcomes.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki::{NodeId, Peers};

use super::queries::{self, Outcome, Query};
use crate::error::RESET_ADVICE;
use crate::progress::BlockedCommand;
use crate::response::Rejection;
use crate::server::Server;
use crate::writer::{Resolution, STEP_LIMIT_EXCEEDED};

/// Decides whether the `error` of the command at `index` is deterministic, or local to this server,
/// by polling the peers for their outcomes of the same command.
///
/// All servers must reject a command with a deterministic error. After a local error, such as a
/// corrupt page, a rejection would make this replica diverge. Returns how to continue with the
/// command, or the reason why this server must stop.
pub(crate) async fn resolve(
    server: &Server,
    index: u64,
    error: Rejection,
) -> Result<Resolution, String> {
    let reason = error.reason.clone();
    let unconfirmed_error = || format!("{reason}; the other servers have not confirmed this error");
    let runtime = server.runtime().map_err(|_| unconfirmed_error())?;

    // Show the error code to peers that query this command. Committing its rejection clears the
    // code.
    server.progress().blocked_command = Some(BlockedCommand { index, code: error.code });

    let started_at = runtime.now();
    let mut backoff = INITIAL_BACKOFF;
    let mut has_warned = false;
    loop {
        // At startup, the node applies commands before the peers are available, so keep polling.
        if let Ok(peers) = server.peers() {
            let outcomes = queries::send(&peers, Query::Outcome(index))
                .await
                .map_err(|_| unconfirmed_error())?;

            // Peers that have not reached the command get a grace period to contradict the error.
            let is_grace_period_over = runtime.now() >= started_at + LAGGING_PEER_TIMEOUT;

            // A quorum must have the same error. If it names a SQL function that the cluster uses
            // but this server lacks, all members must.
            let needs_all = needs_all_members(server, &error);
            let is_shared = is_error_shared(&peers, &outcomes, error.code, needs_all);

            match evaluate_outcomes(&outcomes, is_shared, is_grace_period_over) {
                Verdict::Confirmed => return Ok(Resolution::Reject(error)),
                Verdict::Contradicted(peer) => return resolve_contradiction(server, peer, &error),
                Verdict::Forgotten => {
                    return Err(format!(
                        "{reason}; the other servers no longer know the outcome of this command; \
                         {RESET_ADVICE}"
                    ));
                }
                Verdict::Inconclusive => {
                    if is_grace_period_over && !has_warned {
                        has_warned = true;
                        peers.report(waiting_message(index, &reason, needs_all));
                    }
                }
            }
        } else if !server.expects_peers() {
            // The peers never become available: the application has wrapped this state machine
            // without forwarding `StateMachine::companion`, which provides them.
            return Err(unconfirmed_error());
        }

        runtime.timer(runtime.now() + backoff).await;
        backoff = MAX_BACKOFF.min(2 * backoff);
    }
}

/// Returns whether all members must confirm `error`, instead of a quorum. That is so if it names a
/// SQL function that the cluster uses but this server lacks: a member that is down may have the
/// function, and would later apply the command.
fn needs_all_members(server: &Server, error: &Rejection) -> bool {
    server.progress().missing_functions().is_named_in(&error.reason)
}

/// Handles an `error` that `peer` did not get. Returns the reason why this server must stop, unless
/// the command has only exceeded its limit of SQLite VM steps. The peer has then finished it within
/// the limit, so this server must finish it, too.
fn resolve_contradiction(
    server: &Server,
    peer: NodeId,
    error: &Rejection,
) -> Result<Resolution, String> {
    if error.code == STEP_LIMIT_EXCEEDED {
        // Withdraw the error, so that peers no longer count it.
        server.progress().blocked_command = None;
        return Ok(Resolution::IgnoreStepLimit);
    }

    let reason = &error.reason;
    Err(format!(
        "{reason}; server {peer} did not get this error, so start this server with the same \
         release, functions and version of SQLite; if it has these, its database is corrupt: \
         {RESET_ADVICE}"
    ))
}

/// Returns whether a quorum, counting this server, has the ambiguous error `code`. With
/// `needs_all`, each member must have it.
fn is_error_shared(
    peers: &Peers,
    outcomes: &BTreeMap<NodeId, Outcome>,
    code: i32,
    needs_all: bool,
) -> bool {
    let own_id = peers.raft().id();
    let has_error = |id| id == own_id || outcomes.get(&id) == Some(&Outcome::Ambiguous(code));
    if !peers.is_quorum(has_error) {
        return false;
    }
    !needs_all || peers.raft().status().membership.members().all(|member| has_error(member.id))
}

fn waiting_message(index: u64, reason: &str, needs_all: bool) -> String {
    let consequence = if needs_all {
        "this server waits until all members respond, or it restarts with a release that still has \
         the function"
    } else {
        "this server waits until a quorum has the same error, or another server has applied the \
         command; start the other servers"
    };
    format!("the command {index} has failed ({reason}); {consequence}")
}

/// What the outcomes of the peers say about an error of this server.
#[derive(Debug, Eq, PartialEq)]
enum Verdict {
    /// A quorum has the same error, so the command is rejected.
    Confirmed,
    /// This peer has processed the command without the error.
    Contradicted(NodeId),
    /// No responding peer remembers the outcome.
    Forgotten,
    Inconclusive,
}

/// Decides whether the peers' `outcomes` of a command confirm the error that this server got.
///
/// `has_quorum` says whether a quorum, counting this server, has the same error. Until
/// `has_timed_out`, even a quorum waits for the peers that have not reached the command.
fn evaluate_outcomes(
    outcomes: &BTreeMap<NodeId, Outcome>,
    has_quorum: bool,
    has_timed_out: bool,
) -> Verdict {
    let peer_with =
        |expected| outcomes.iter().find(|(_, outcome)| **outcome == expected).map(|(id, _)| *id);
    let have_all_forgotten =
        !outcomes.is_empty() && outcomes.values().all(|outcome| *outcome == Outcome::Forgotten);

    if peer_with(Outcome::Rejected).is_some() {
        // A quorum has confirmed the error earlier, and its servers have moved on to later
        // commands.
        Verdict::Confirmed
    } else if let Some(peer) = peer_with(Outcome::Passed) {
        // That peer may have told a client that the command has succeeded, so a rejection could
        // lose an acknowledged write. This outweighs a quorum with the error, whose servers may all
        // have received the same corrupt file.
        Verdict::Contradicted(peer)
    } else if has_quorum && (has_timed_out || peer_with(Outcome::Pending).is_none()) {
        Verdict::Confirmed
    } else if has_timed_out && have_all_forgotten {
        Verdict::Forgotten
    } else {
        Verdict::Inconclusive
    }
}

/// The time for which a quorum waits for the outcome of a server that responds, but is behind.
const LAGGING_PEER_TIMEOUT: Duration = Duration::from_secs(3);
const INITIAL_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_rejected_only_if_a_quorum_agrees_and_no_server_has_passed_it() {
        use Outcome::{Ambiguous, Forgotten, Passed, Pending, Rejected};
        use Verdict::{Confirmed, Contradicted, Inconclusive};
        let cases: [(&[Outcome], bool, bool, Verdict); 9] = [
            (&[], true, false, Confirmed),
            (&[], false, true, Inconclusive),
            (&[Ambiguous(1), Pending], true, false, Inconclusive),
            (&[Ambiguous(1), Pending], true, true, Confirmed),
            (&[Ambiguous(1), Passed], true, true, Contradicted(2.into())),
            (&[Passed, Rejected], false, false, Confirmed),
            (&[Forgotten, Pending], false, true, Inconclusive),
            (&[Forgotten], false, false, Inconclusive),
            (&[Forgotten], false, true, Verdict::Forgotten),
        ];
        for (outcomes, has_quorum, has_timed_out, expected) in cases {
            let by_id = (1..).map(NodeId::from).zip(outcomes.iter().copied()).collect();
            assert_eq!(
                evaluate_outcomes(&by_id, has_quorum, has_timed_out),
                expected,
                "{outcomes:?}"
            );
        }
    }
}
