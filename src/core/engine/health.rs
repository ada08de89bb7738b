//! Connects the engine with the model of health in `src/core/health`.

use super::{Engine, convert};
use crate::core::health::{HealthModel, LeaderLog};
use crate::core::witness::WitnessVote;
use crate::membership::{Member, Membership};
use crate::results::event::EventKind;

impl Engine {
    /// Returns the model of health, to pass it an observation.
    pub(crate) fn observe(&mut self) -> &mut HealthModel {
        &mut self.health
    }

    pub(super) fn tick_health(&mut self) {
        self.health.handle_tick(self.raw.raft.term, self.leader());
        if self.is_leader() {
            self.observe_progress();
            let unapplied = self.unapplied_membership();
            let membership = unapplied.as_ref().unwrap_or_else(|| self.history.current());
            self.health.compare_disks(membership);
            self.health.observe_space(membership);
        }
    }

    /// Shows the model of health how far each member has acknowledged this leader's log.
    pub(in crate::core) fn observe_progress(&mut self) {
        let log = &self.raw.raft.raft_log;
        let members = self.raw.raft.prs();
        self.health.handle_progress(&LeaderLog {
            committed: log.committed,
            last: log.last_index(),
            matched: &|id| members.get(id.0).map_or(0, |progress| progress.matched),
        });
    }

    /// Returns which members have become silent or respond again. Call this once per tick.
    pub(crate) fn take_health_events(
        &mut self,
        is_removed: bool,
        witness: WitnessVote,
    ) -> Vec<EventKind> {
        self.health.take_events(self.history.current(), is_removed, witness)
    }

    /// Causes a write with an fsync that changes nothing.
    pub(crate) fn test_disk(&mut self) {
        // A joining server has no hard state yet.
        if self.raw.raft.term > 0 {
            self.guarded(|engine| {
                let state = convert::hard_state_from_engine(&engine.raw.raft.hard_state());
                engine.writes.defer_hard_state(state);
                engine.writes.must_sync();
                engine.writes.flush();
            });
        }
    }

    /// Returns the result of a change that is committed, but waits for the disk of this server. The
    /// other servers already use that membership, and an operator may have stopped a removed
    /// server.
    pub(in crate::core) fn unapplied_membership(&self) -> Option<Membership> {
        let change = self.raw.store().changes_after(self.apply.ready_index()).next()?;
        if change.index > self.raw.raft.raft_log.committed {
            return None;
        }

        let record = convert::change_record(change);
        self.history.current().after(record.as_ref(), change.index)
    }

    /// Returns the best other voter to replace this leader, of those that are eligible.
    pub(in crate::core) fn successor(
        &self,
        is_eligible: &dyn Fn(&Member) -> bool,
    ) -> Option<&Member> {
        let raft = &self.raw.raft;
        let voters = self.history.current().voters();
        let candidates =
            voters.filter(|voter| voter.id.to_raft() != self.raft_id() && is_eligible(voter));
        candidates.max_by_key(|voter| {
            let matched = raft.prs().get(voter.id.raft_id()).map_or(0, |progress| progress.matched);
            self.health.rank_as_successor(voter, matched)
        })
    }
}
