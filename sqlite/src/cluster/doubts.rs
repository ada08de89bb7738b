//! Decides about a command whose error may come from the command, or from this server.
//!
//! Deleting a row that an FTS5 index lacks has the same result code as a corrupt page. If the
//! server stopped, such a command would stop all of them. If it rejected the command, a corrupt
//! page would make it differ from the others. So it waits inside `apply`, and asks them.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki::NodeId;

use super::queries::{self, Outcome, Query};
use super::{REPLACE_DATABASE, Server};
use crate::lock::lock;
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
    server.progress().doubt = Some((index, doubt.code));
    let (began, mut pause, mut has_warned) = (runtime.now(), FIRST_PAUSE, false);
    loop {
        // The node applies its first commands before it starts the companion.
        if let Ok(peers) = server.peers() {
            let outcomes = queries::send(&peers, Query::Outcome(index)).await.map_err(undecided)?;
            let (own, is_late) = (peers.raft().id(), runtime.now() >= began + MAX_WAIT_FOR_ALL);
            let has_error =
                |id| id == own || outcomes.get(&id) == Some(&Outcome::Doubtful(doubt.code));
            match judge(&outcomes, peers.is_quorum(has_error), is_late) {
                Judgement::Agreed => return Ok(Verdict::Reject(doubt)),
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
            return Err(undecided(crate::Error::NotStarted));
        }
        runtime.timer(runtime.now() + pause).await;
        pause = MAX_PAUSE.min(2 * pause);
    }
}

#[derive(Debug, Eq, PartialEq)]
enum Judgement {
    Agreed,
    Contradicted(NodeId),
    Forgotten,
    Open,
}

/// `has_quorum` says whether a quorum, with this server, has the same error.
fn judge(outcomes: &BTreeMap<NodeId, Outcome>, has_quorum: bool, is_late: bool) -> Judgement {
    let with = |outcome| outcomes.iter().find(|(_, it)| **it == outcome).map(|(id, _)| *id);
    if with(Outcome::Rejected).is_some() {
        // A quorum has agreed before, and its servers have continued.
        Judgement::Agreed
    } else if let Some(other) = with(Outcome::Passed) {
        // That server may have told a client that the command has succeeded. This counts more than
        // a quorum, whose servers may have received the same corrupt file.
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
