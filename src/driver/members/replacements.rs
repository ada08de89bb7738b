//! Decides when a voter that has lost its disk is replaced.
//!
//! Such a server restarts with an empty directory and a new id, and repeatedly requests to join.
//! Its address still belongs to its old id. After a waiting time, the leader removes the old id,
//! and the server joins like any new one. A removed id can never return, so each check here
//! prevents the removal of a voter whose data may still exist, or is still needed.
//!
//! The leader probes the other members, which confirm that the old voter is silent. The probe also
//! carries the [`LostDiskStep`] for their status. `src/membership/lost_disk.rs` has the rules that
//! depend only on the membership.

use std::collections::BTreeMap;
use std::time::Duration;

use super::autopilot::duration_of_ticks;
use crate::common::id::NodeId;
use crate::common::tick::Tick;
use crate::common::version::Version;
use crate::core::witness::WitnessVote;
use crate::driver::context::NodeContext;
use crate::driver::server_env::Groups;
use crate::membership::{LostDisk, LostDiskStep, Member};
use crate::transport::probe::ReplacementMessage;

/// Tracks the pending replacements, by the id of the old member, which limits their number.
///
/// All times are ticks. A clock would continue while this machine is suspended, and each waiting
/// time would seem to have passed afterwards.
#[derive(Debug, Default)]
pub(crate) struct PendingReplacements {
    /// On the leader: the replacements that servers have requested in this term.
    requests: BTreeMap<NodeId, ReplacementRequest>,
    /// On the other servers: what each replacement waits for. The status shows it, and a host then
    /// stops moving replicas to that server.
    reported_steps: BTreeMap<NodeId, ReportedStep>,
}

/// The repeated requests of one server without data to join at the address of an old member.
#[derive(Debug)]
struct ReplacementRequest {
    joiner: NodeId,
    term: u64,
    first_join_at: Tick,
    /// The start of the waiting time. Since then, the old voter has been silent, and the joining
    /// server has kept sending requests.
    waiting_since: Tick,
    last_join_at: Tick,
    last_probe_at: Option<Tick>,
    step: LostDiskStep,
    /// The newest report of each other member.
    silence_reports: BTreeMap<NodeId, SilenceReport>,
}

/// The leader's response to a server without data.
#[derive(Clone, Copy, Debug)]
pub(super) enum Verdict {
    /// The old voter may be removed now.
    Replace,
    Wait(LostDiskStep),
}

#[derive(Debug)]
struct ReportedStep {
    step: LostDiskStep,
    received_at: Tick,
}

/// For how long another member has received no message from the old voter.
#[derive(Debug)]
struct SilenceReport {
    /// The tick at which this leader sent the probe. The report is at least as recent.
    asked_at: Tick,
    silent_for: Duration,
    /// On a host: whether a replica of the sender has failed in a group of the old voter.
    has_failed_replica: bool,
}

impl PendingReplacements {
    /// Handles a request to join from a server that this leader has reached at the address of the
    /// voter `old`.
    pub(super) fn handle_join(
        &mut self,
        node: &NodeContext,
        old: NodeId,
        joiner: &Member,
    ) -> Verdict {
        let is_suitable = node.core.membership().can_replace(old, joiner);
        let obstacle = match node.core.membership().has_witness() {
            true => LostDiskStep::HasWitness,
            false => LostDiskStep::Unsuitable,
        };
        let joiner = joiner.id;
        let (now, term) = (node.core.now(), node.core.term());
        self.requests.retain(|old, request| request.is_valid(node, *old));
        let request =
            self.requests.entry(old).or_insert_with(|| ReplacementRequest::new(joiner, term, now));
        let was_unsuitable =
            matches!(request.step, LostDiskStep::HasWitness | LostDiskStep::Unsuitable);
        // Each server must wait for the whole time itself. Otherwise, a server that has just
        // started, and whose disk is mounted seconds later, would replace its own old id.
        if request.joiner != joiner || was_unsuitable {
            *request = ReplacementRequest::new(joiner, term, now);
        }
        request.last_join_at = now;
        let verdict = if is_suitable { request.decide(node, old) } else { Verdict::Wait(obstacle) };
        request.step = match verdict {
            Verdict::Replace => LostDiskStep::Waiting { remaining: Duration::ZERO },
            Verdict::Wait(step) => step,
        };
        verdict
    }

    /// Records that the learner `old` has lost its disk, but that groups of the host still count on
    /// it. The probes inform all hosts. Otherwise, a group that is moving a replica to this server
    /// would wait for the server forever, while the server waits for the group.
    pub(super) fn wait_for_groups(&mut self, node: &NodeContext, old: NodeId, joiner: NodeId) {
        let request = ReplacementRequest::new(joiner, node.core.term(), node.core.now());
        // Keeps the probes and their responses, so that not each request to join causes new ones.
        let earlier = self.requests.remove(&old).map(|it| (it.last_probe_at, it.silence_reports));
        let (last_probe_at, silence_reports) = earlier.unwrap_or_default();
        let step = LostDiskStep::GroupsNeedIt;
        let request = ReplacementRequest { step, last_probe_at, silence_reports, ..request };
        self.requests.insert(old, request);
    }

    /// Returns whether `server` has recently reported that its replicas work in the groups of
    /// `old`, or `None` if there is no such report.
    pub(super) fn replicas_work(
        &self,
        node: &NodeContext,
        old: NodeId,
        server: NodeId,
    ) -> Option<bool> {
        // Servers before this version do not respond to the probe.
        if node.core.membership().version().kontiki < Version::VOTER_SLOTS {
            return Some(true);
        }
        Some(!self.requests.get(&old)?.recent_report(node, server)?.has_failed_replica)
    }

    /// Handles a request to join while there is no leader. If the lost disk has caused quorum loss,
    /// the status says so, because only an operator can help.
    pub(crate) fn note_without_leader(&mut self, node: &NodeContext, joiner: &Member) {
        let membership = node.core.membership();
        let Some(old) = membership.voter_replaced_by(joiner) else { return };
        let silent: Vec<NodeId> = node.core.health().silent().collect();
        // The witness may refuse its vote, for example if the lost server has committed alone.
        let responds = |raft_id| {
            node.witness_vote != WitnessVote::Unavailable(raft_id)
                && !silent.iter().any(|id| id.to_raft() == raft_id)
        };
        if silent.contains(&old.id) && !membership.has_majority(responds) {
            let (step, received_at) = (LostDiskStep::NoMajority, node.core.now());
            self.reported_steps.insert(old.id, ReportedStep { step, received_at });
        }
    }

    /// Handles a probe, and returns the response to it.
    pub(crate) fn handle_message(
        &mut self,
        node: &NodeContext,
        from: NodeId,
        message: ReplacementMessage,
    ) -> Option<ReplacementMessage> {
        let membership = node.core.membership();
        match message {
            ReplacementMessage::Request { old, asked_at, step }
                if membership.member(old).is_some() =>
            {
                let received_at = node.core.now();
                self.reported_steps.insert(old, ReportedStep { step, received_at });
                let silent_for = duration_of_ticks(node.env.config.tick, silent_ticks(node, old));
                let has_failed_replica =
                    !node.env.server.check_groups(|groups| groups.replicas_work_beside(old));
                Some(ReplacementMessage::Response { old, asked_at, silent_for, has_failed_replica })
            }
            ReplacementMessage::Response { old, asked_at, silent_for, has_failed_replica }
                if membership.member(from).is_some() =>
            {
                let request = self.requests.get_mut(&old)?;
                let is_newer =
                    request.silence_reports.get(&from).is_none_or(|last| last.asked_at <= asked_at);
                // A delayed response must not replace a newer one. A tick in the future is from
                // before a restart of this server, and would make an old report look recent.
                if is_newer && asked_at <= node.core.now() {
                    let report = SilenceReport { asked_at, silent_for, has_failed_replica };
                    request.silence_reports.insert(from, report);
                }
                None
            }
            ReplacementMessage::Request { .. } | ReplacementMessage::Response { .. } => None,
        }
    }

    /// Drops outdated requests and reports. Returns the probes that are due, each with the old
    /// voter that it concerns. The caller sends each probe to all other members.
    pub(super) fn tick(&mut self, node: &NodeContext) -> Vec<(NodeId, ReplacementMessage)> {
        let (now, interval) = (node.core.now(), node.env.ticks.election as u64);
        self.requests.retain(|old, request| request.is_valid(node, *old));
        self.reported_steps.retain(|old, report| {
            let is_recent = now - report.received_at <= MAX_REPORT_AGE_TIMEOUTS * interval;
            is_recent && !node.core.is_leader() && node.core.membership().member(*old).is_some()
        });
        let mut probes = Vec::new();
        for (&old, request) in &mut self.requests {
            if request.last_probe_at.is_none_or(|at| now - at >= interval) {
                request.last_probe_at = Some(now);
                let probe = ReplacementMessage::Request { old, asked_at: now, step: request.step };
                probes.push((old, probe));
            }
        }
        probes
    }

    /// Returns what each server without data waits for.
    pub(super) fn lost_disks(&self, node: &NodeContext) -> Vec<LostDisk> {
        let membership = node.core.membership();
        let requested = self.requests.iter().map(|(old, request)| (old, request.step));
        let steps =
            requested.chain(self.reported_steps.iter().map(|(old, report)| (old, report.step)));
        let lost = |name: &str, step, old_id| LostDisk { server: name.to_owned(), step, old_id };
        let named = steps.filter_map(|(old, step)| {
            Some(lost(membership.member(*old)?.label(), step, Some(*old)))
        });
        let vacant = membership.vacant_place().map(|name| lost(name, LostDiskStep::Vacant, None));
        named.chain(vacant).collect()
    }
}

impl ReplacementRequest {
    fn new(joiner: NodeId, term: u64, now: Tick) -> Self {
        Self {
            joiner,
            term,
            first_join_at: now,
            waiting_since: now,
            last_join_at: now,
            last_probe_at: None,
            step: LostDiskStep::OldServerResponds,
            silence_reports: BTreeMap::new(),
        }
    }

    /// Returns `false` if the waiting time must begin again with the next request.
    fn is_valid(&self, node: &NodeContext, old: NodeId) -> bool {
        let (core, config) = (&node.core, &node.env.config);
        let paused = core.now() - self.last_join_at;
        let max_pause = MAX_JOIN_PAUSE.max(config.election_timeout.saturating_mul(10));
        // Followers do not talk to each other. If time from before its election counted, a new
        // leader would find every other follower silent, and could remove a healthy voter.
        let is_same_leader = core.is_leader() && core.term() == self.term;
        // The disk was mounted after all: the old voter responds again, and the requests to join
        // have ended.
        let has_returned = core.health().is_heard(old.to_raft())
            && paused > MAX_REPORT_AGE_TIMEOUTS * node.env.ticks.election as u64;
        is_same_leader
            && core.membership().member(old).is_some()
            && !has_returned
            && duration_of_ticks(config.tick, paused) <= max_pause
    }

    fn decide(&mut self, node: &NodeContext, old: NodeId) -> Verdict {
        let (core, wait) = (&node.core, node.env.config.replace_lost_after);
        let responds = |id| id != old.to_raft() && core.responds(id);
        let obstacle = core.membership().replacement_obstacle(responds);
        // Each message of the old voter proves that its data exists, and restarts the waiting time.
        self.waiting_since =
            self.waiting_since.max(core.now().saturating_sub(silent_ticks(node, old)));
        let waited = duration_of_ticks(node.env.config.tick, core.now() - self.waiting_since);
        let remaining = wait.saturating_sub(waited);
        if wait.is_zero() || obstacle == Some(LostDiskStep::SwitchedOff) {
            return Verdict::Wait(LostDiskStep::SwitchedOff);
        }
        // The old voter has sent a message after the first request to join, so two servers use its
        // address. An earlier message is normal, because the restart may have been quick.
        if core.health().is_heard(old.to_raft()) && self.waiting_since > self.first_join_at {
            return Verdict::Wait(LostDiskStep::OldServerResponds);
        }
        // The disk may just not be mounted yet. Without this wait, the server would lose its id,
        // and would have to receive the whole state.
        if !remaining.is_zero() {
            let seconds = remaining.as_secs().saturating_add((remaining.subsec_nanos() > 0).into());
            return Verdict::Wait(LostDiskStep::Waiting {
                remaining: Duration::from_secs(seconds),
            });
        }
        if let Some(obstacle) = obstacle {
            return Verdict::Wait(obstacle);
        }
        // If only the link between this leader and a healthy voter were broken, a misconfigured
        // server at its address would replace it.
        if core.health().is_heard(old.to_raft()) || !self.is_silence_confirmed(node, old) {
            return Verdict::Wait(LostDiskStep::OldServerResponds);
        }
        // On a host, this node replicates the list of all groups. A group that needs the old server
        // for its quorum would never recover, even if the disk returned. An entry that is not
        // applied yet may create such a group.
        let is_applied = core.applied().index == core.last().index;
        let works = |id| self.recent_report(node, id).is_some_and(|it| !it.has_failed_replica);
        let can_lose =
            |all: &dyn Groups| is_applied && all.are_settled() && all.can_lose(old, &works);
        if !node.env.server.check_groups(can_lose) {
            return Verdict::Wait(LostDiskStep::GroupsNeedIt);
        }
        Verdict::Replace
    }

    /// Returns whether all other reachable voters have recently reported that `old` was silent for
    /// the whole waiting time.
    fn is_silence_confirmed(&self, node: &NodeContext, old: NodeId) -> bool {
        let core = &node.core;
        let confirms = |it: &SilenceReport| it.silent_for >= node.env.config.replace_lost_after;
        let others = core.membership().voters().map(|voter| voter.id);
        let others = others.filter(|id| *id != old && *id != node.env.id);
        let mut responding = others.filter(|id| core.health().is_heard(id.to_raft()));
        responding.all(|id| self.recent_report(node, id).is_some_and(confirms))
    }

    fn recent_report(&self, node: &NodeContext, from: NodeId) -> Option<&SilenceReport> {
        let max_age = MAX_REPORT_AGE_TIMEOUTS * node.env.ticks.election as u64;
        self.silence_reports.get(&from).filter(|it| node.core.now() - it.asked_at <= max_age)
    }
}

/// Returns the ticks since the last message of a member, or since the start of this node.
fn silent_ticks(node: &NodeContext, id: NodeId) -> u64 {
    node.core.health().unheard_ticks(id.to_raft())
}

/// A longer pause between two requests to join restarts the waiting time.
const MAX_JOIN_PAUSE: Duration = Duration::from_secs(30);
/// The number of election timeouts after which the content of a probe is outdated.
const MAX_REPORT_AGE_TIMEOUTS: u64 = 3;
