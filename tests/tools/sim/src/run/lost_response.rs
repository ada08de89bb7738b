//! Checks that a command which may be repeated succeeds if only the leader's response is lost.

use std::sync::Arc;

use kontiki::{CommandId, Raft};

use super::Run;
use crate::checker::Invariant;
use crate::client::Outcome;
use crate::cluster::Cluster;

impl Run {
    /// Loses the response to a command of a follower in `group`. The command has a session of its
    /// own, or relies on `exactly_once`.
    pub(super) fn lose_response(&mut self, group: Arc<Cluster>, has_own_session: bool) {
        if group.options.sessions.is_none() {
            return;
        }

        let leader = group.leader();
        let follower = group.running_members().into_iter().find(|&n| Some(n) != leader);
        let Some(raft) = follower.and_then(|n| group.raft(n)) else { return };
        self.as_operator(async move {
            group.check_lost_response(&raft, has_own_session).await;
            true
        });
    }
}

impl Cluster {
    async fn check_lost_response(self: &Arc<Self>, raft: &Raft, has_own_session: bool) {
        let mut session = None;
        if has_own_session {
            let Ok(registered) = raft.register_session().await else { return };
            session = Some(registered);
        }
        let id = |number| session.map(|session| CommandId { session, number });

        // The first command shows that the server is fast enough for a second attempt.
        let began = self.sim.elapsed();
        let outcome = self.write_with_one_call(raft, id(1)).await;
        let is_prompt = self.sim.elapsed() - began < self.options.election_timeout();
        if outcome != Outcome::Succeeded || !is_prompt {
            return self.checker.excuse(Invariant::OutcomeKnown, "a second attempt would be late");
        }
        self.checker.checks(Invariant::OutcomeKnown);

        self.links.lose_next_response(raft.id());
        let outcome = self.write_with_one_call(raft, id(2)).await;
        if outcome != Outcome::Succeeded {
            let what = format!(
                "one response to server {} was lost, and its command ends as {outcome:?}\n{}",
                raft.id(),
                self.describe()
            );
            self.checker.violated(Invariant::OutcomeKnown, what);
        }
    }

    /// Proposes a command, and leaves all retries to the library.
    async fn write_with_one_call(self: &Arc<Self>, raft: &Raft, id: Option<CommandId>) -> Outcome {
        let mut client = self.new_old_client();
        let prepared = client.prepare();
        let (pending, command) = client.begin(raft, prepared);
        let result = match id {
            Some(id) => self.call(raft.id(), "propose once", raft.propose_once(id, command)).await,
            None => self.call(raft.id(), "propose", raft.propose(command)).await,
        };

        let result = client.check_result(pending.number, result);
        let outcome = Outcome::of_write(result.as_ref());
        client.finish(raft, &pending, result);
        outcome
    }
}
