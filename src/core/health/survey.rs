//! Evidence for checks that permit something.
//!
//! The absence of a known fault is not enough for them: in an idle cluster, no server notices a
//! disk that hangs, or a broken link between two followers. A survey therefore lets the members
//! test both. Its caller repeats the request until it has the evidence, or gives up.

use super::{HealthModel, Record};
use crate::common::id::RaftId;
use crate::common::tick::Tick;
use crate::transport::health::{Finding, Survey, SurveyRequest};

/// What a member has shown, each with the tick of the request that has caused it.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    answered_at: Option<Tick>,
    stored_at: Option<Tick>,
    /// Its round trips to other members.
    links: Vec<(RaftId, Tick)>,
}

impl Evidence {
    pub(super) fn stored(&mut self, at: Tick) {
        self.stored_at = self.stored_at.max(Some(at));
    }

    pub(super) fn retain_links(&mut self, is_member: impl Fn(RaftId) -> bool) {
        self.links.retain(|(peer, _)| is_member(*peer));
    }

    pub(super) fn has_stored(&self, since: Tick) -> bool {
        self.stored_at >= Some(since)
    }

    fn reached_peers(&self, since: Tick) -> Vec<RaftId> {
        let recent_links = self.links.iter().filter(|(_, reached_at)| *reached_at >= since);
        recent_links.map(|(peer, _)| *peer).collect()
    }
}

impl HealthModel {
    /// Records the response to a health request of the tick `asked_at`. Returns `false` if the
    /// response to a later one has overtaken it.
    pub(crate) fn handle_answer(&mut self, from: RaftId, asked_at: Tick) -> bool {
        let Some(record) = self.record(from) else { return false };
        if record.evidence.answered_at > Some(asked_at) {
            return false;
        }

        self.handle_response(from);
        self.handle_link(self.own_id, from, asked_at);
        self.update(from, |record, _| record.evidence.answered_at = Some(asked_at));
        true
    }

    /// Records that a member, or this server, has completed an fsync after the tick `at`.
    pub(crate) fn handle_stored(&mut self, id: RaftId, at: Tick) {
        self.update(id, |record, _| record.evidence.stored(at));
    }

    /// Records that a member has completed a round trip to `peer` after the tick `at`.
    pub(crate) fn handle_link(&mut self, id: RaftId, peer: RaftId, at: Tick) {
        let Ok(slot) = self.position(id) else { return };
        if self.record(peer).is_none() {
            return;
        }

        let links = &mut self.members[slot].evidence.links;
        match links.iter_mut().find(|(linked, _)| *linked == peer) {
            Some((_, reached_at)) => *reached_at = at.max(*reached_at),
            None => links.push((peer, at)),
        }
    }

    /// Lets the members run the tests of a request at the next tick.
    pub(in crate::core) fn want(&mut self, request: SurveyRequest) {
        let mut wanted = self.wanted.take().unwrap_or_default();
        wanted.since = wanted.since.max(request.since);
        for id in request.linked {
            if self.record(id).is_some() && !wanted.linked.contains(&id) {
                wanted.linked.push(id);
            }
        }
        self.wanted = Some(wanted);
    }

    pub(crate) fn take_wanted(&mut self) -> Option<SurveyRequest> {
        self.wanted.take()
    }

    /// Returns the evidence from the tick `since` on. The caller adds what concerns the log.
    pub(crate) fn survey(&self, since: Tick) -> Survey {
        let since = match since {
            SurveyRequest::RECENT => self.now.saturating_sub(RECENT_TIMEOUTS * self.election_ticks),
            since => since.min(self.now + 1),
        };

        let waited = if self.leads() { self.now - self.committed_at } else { 0 };
        Survey {
            since,
            commit: 0,
            commit_wait: self.tick.saturating_mul(u32::try_from(waited).unwrap_or(u32::MAX)),
            is_log_full: false,
            members: self.members.iter().map(|record| self.finding(record, since)).collect(),
            corrupt: self.corrupt_members(),
        }
    }

    /// Omits silent members, whose last report may be from a process that has ended.
    fn corrupt_members(&self) -> Vec<RaftId> {
        let corrupt = self.members.iter().filter(|record| record.has_corrupt_files);
        let ids = corrupt.map(|record| record.id.to_raft());
        ids.filter(|id| *id == self.own_id || self.responds(*id)).collect()
    }

    /// Returns the health of a member, and which tests it has passed from the tick `since` on:
    /// responding to a health request, completing an fsync, and reaching other members.
    fn finding(&self, record: &Record, since: Tick) -> Finding {
        let raft_id = record.id.to_raft();
        let (report, _) = record.report.unwrap_or_default();

        // A time of `None` (never) is less than `Some(since)`.
        let has_answered = record.evidence.answered_at >= Some(since);
        let has_responded = has_answered && record.responded_at >= Some(since);
        Finding {
            raft_id,
            health: self.of(raft_id),
            reserved: false,
            has_responded: has_responded || raft_id == self.own_id,
            has_stored: record.evidence.has_stored(since),
            applied: report.applied,
            reaches: record.evidence.reached_peers(since),
        }
    }
}

/// The age of recent evidence, in election timeouts. A console that is open causes one fsync on
/// each idle server in this time.
const RECENT_TIMEOUTS: u64 = 3;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::membership::{Member, Membership};

    #[test]
    fn link_counts_only_after_a_test() {
        let mut model = HealthModel::new(RaftId(1), Duration::from_millis(50), 20);
        let voters = [Member::voter(1.into(), "a"), Member::voter(2.into(), "b")];
        model.handle_membership(&Membership::first(voters));
        let connected = |model: &HealthModel| {
            model.survey(SurveyRequest::RECENT).connected(vec![RaftId(1), RaftId(2)])
        };
        assert_eq!(connected(&model).len(), 1);

        model.handle_link(RaftId(2), RaftId(1), model.now());
        assert_eq!(connected(&model).len(), 2);
    }
}
