//! Resolves ambiguous errors, which may be deterministic or local to this server.
//!
//! For example, deleting a row that an FTS5 index lacks has the same result code as a corrupt page.
//! If servers always stopped at that code, one command could stop the whole cluster. If they always
//! rejected the command, a server with a corrupt page would diverge. So the server blocks inside
//! `apply`, and queries its peers for their outcomes.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki::NodeId;

use super::queries::{self, Outcome, Query};
use super::{REPLACE_DATABASE, Server};
use crate::lock::lock;
use crate::progress::BlockedCommand;
use crate::response::Rejection;
use crate::writer::{STEP_LIMIT, Verdict};

/// Waits until the outcome of a command is certain. Returns the reason if this server must stop.
pub(crate) async fn decide(
    server: &Server,
    index: u64,
    doubt: Rejection,
) -> Result<Verdict, String> {
    let reason = doubt.reason.clone();
    let undecided = |_| format!("{reason}; the other servers have not confirmed this error");
    let runtime = server.runtime().map_err(undecided)?;
    server.progress().doubt = Some(BlockedCommand { index, code: doubt.code });
    let (began, mut pause, mut has_warned) = (runtime.now(), FIRST_PAUSE, false);
    loop {
        // At startup, the node applies commands before the peers are available, so keep polling.
        if let Ok(peers) = server.peers() {
            let outcomes = queries::send(&peers, Query::Outcome(index)).await.map_err(undecided)?;
            let (own, is_late) = (peers.raft().id(), runtime.now() >= began + MAX_WAIT_FOR_ALL);
            let has_error =
                |id| id == own || outcomes.get(&id) == Some(&Outcome::Doubtful(doubt.code));
            match judge(&outcomes, peers.is_quorum(has_error), is_late) {
                Judgement::Agreed => return Ok(Verdict::Reject(doubt)),
                // A peer has finished within the step limit, so this server must finish, too.
                Judgement::Contradicted(_) if doubt.code == STEP_LIMIT => {
                    server.progress().doubt = None;
                    return Ok(Verdict::Accept);
                }
                Judgement::Contradicted(other) => {
                    return Err(format!(
                        "{reason}; server {other} did not get this error, so start this server \
                         with the same release, functions and version of SQLite; if it has these, \
                         its database is corrupt: {REPLACE_DATABASE}"
                    ));
                }
                Judgement::Forgotten => {
                    return Err(format!(
                        "{reason}; the others have forgotten this command; {REPLACE_DATABASE}"
                    ));
                }
                Judgement::Open if is_late && !std::mem::replace(&mut has_warned, true) => {
                    peers.report(format!(
                        "the command {index} has failed ({reason}); this server waits until a \
                         quorum has the same error, or another server has applied the command"
                    ));
                }
                Judgement::Open => {}
            }
        } else if !lock(&server.node).has_companion {
            // Without a companion, the peers never become available, so the wait would not end.
            return Err(undecided(crate::Error::NotStarted));
        }
        runtime.timer(runtime.now() + pause).await;
        pause = MAX_PAUSE.min(2 * pause);
    }
}

#[derive(Debug, Eq, PartialEq)]
enum Judgement {
    /// A quorum has the same error, so the command is rejected.
    Agreed,
    /// This peer has processed the command without the error.
    Contradicted(NodeId),
    /// No responding peer remembers the outcome.
    Forgotten,
    Open,
}

/// Evaluates the peers' outcomes. `has_quorum` says whether a quorum, counting this server, has the
/// same error. `is_late` says whether [`MAX_WAIT_FOR_ALL`] has elapsed.
fn judge(outcomes: &BTreeMap<NodeId, Outcome>, has_quorum: bool, is_late: bool) -> Judgement {
    let with = |outcome| outcomes.iter().find(|(_, it)| **it == outcome).map(|(id, _)| *id);
    if with(Outcome::Rejected).is_some() {
        // A quorum has confirmed the error earlier, and its servers have moved on to later
        // commands.
        Judgement::Agreed
    } else if let Some(other) = with(Outcome::Passed) {
        // That peer may have told a client that the command has succeeded, so a rejection could
        // lose an acknowledged write. This outweighs a quorum with the error, whose servers may all
        // have received the same corrupt file.
        Judgement::Contradicted(other)
    } else if has_quorum && (is_late || with(Outcome::Pending).is_none()) {
        Judgement::Agreed
    } else if is_late
        && !outcomes.is_empty()
        && outcomes.values().all(|it| *it == Outcome::Forgotten)
    {
        Judgement::Forgotten
    } else {
        Judgement::Open
    }
}

/// The time for which a quorum waits for the outcome of a server that responds, but is behind.
const MAX_WAIT_FOR_ALL: Duration = Duration::from_secs(3);
const FIRST_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_rejected_only_if_a_quorum_agrees_and_no_server_has_passed_it() {
        use Judgement::{Agreed, Contradicted, Open};
        use Outcome::{Doubtful, Forgotten, Passed, Pending, Rejected};
        let cases: [(&[Outcome], bool, bool, Judgement); 9] = [
            (&[], true, false, Agreed),
            (&[], false, true, Open),
            (&[Doubtful(1), Pending], true, false, Open),
            (&[Doubtful(1), Pending], true, true, Agreed),
            (&[Doubtful(1), Passed], true, true, Contradicted(2.into())),
            (&[Passed, Rejected], false, false, Agreed),
            (&[Forgotten, Pending], false, true, Open),
            (&[Forgotten], false, false, Open),
            (&[Forgotten], false, true, Judgement::Forgotten),
        ];
        for (outcomes, has_quorum, is_late, expected) in cases {
            let by_id = (1..).map(NodeId::from).zip(outcomes.iter().copied()).collect();
            assert_eq!(judge(&by_id, has_quorum, is_late), expected, "{outcomes:?}");
        }
    }
}
