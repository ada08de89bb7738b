//! Decides when a voter that has lost its disk is replaced.
//!
//! Such a server restarts with an empty directory and a new id, and repeatedly requests to join.
//! Its address still belongs to its old id. After `Config::replace_lost_after`, the leader removes
//! the old id, and the server joins like any new one. A removed id can never return, so each check
//! here prevents the removal of a voter whose data may still exist, or is still needed.
//!
//! The leader probes the other members, which confirm that the old voter is silent. The probe also
//! carries the [`LostDiskStep`] for their status. `src/membership/lost_disk.rs` has the rules that
//! depend only on the membership.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::common::id::NodeId;
use crate::common::tick::{Tick, duration_of_ticks};
use crate::common::version::Version;
use crate::core::witness::WitnessVote;
use crate::driver::context::NodeContext;
use crate::driver::report::reporter::Source;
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
    /// On the other servers: what each replacement waits for. The status shows it, and a `Host`
    /// then stops moving replicas to that server.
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
pub(crate) enum Verdict {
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
    /// Handles a request to join from a server with a new id at the address of the voter `old`.
    ///
    /// That voter has probably lost its disk, but the disk may also just not be mounted yet. So the
    /// server must keep asking for a waiting time. Returns whether `old` may be removed now.
    pub(crate) fn handle_join(
        &mut self,
        node: &NodeContext,
        old: NodeId,
        joiner: &Member,
    ) -> Verdict {
        let request = self.start_or_continue_wait(node, old, joiner.id);

        // The server is eligible if it has the name of `old`, and would become a voter in its
        // stead. If not, the two other cases differ only in the reason that is reported.
        let membership = node.core.membership();
        let verdict = if membership.can_replace(old, joiner) {
            request.decide(node, old)
        } else if membership.has_witness() {
            Verdict::Wait(LostDiskStep::HasWitness)
        } else {
            Verdict::Wait(LostDiskStep::Unsuitable)
        };

        // Remember what the replacement waits for, which all members show in their status.
        request.step = match verdict {
            Verdict::Replace => LostDiskStep::Waiting { remaining: Duration::ZERO },
            Verdict::Wait(step) => step,
        };
        verdict
    }

    /// Records a request of `joiner` to replace `old`, and returns the state of its wait.
    fn start_or_continue_wait(
        &mut self,
        node: &NodeContext,
        old: NodeId,
        joiner: NodeId,
    ) -> &mut ReplacementRequest {
        let now = node.core.now();
        let term = node.core.term();

        // The server repeats its request, so an earlier one may already have started the wait.
        self.requests.retain(|old, request| request.is_valid(node, *old));
        let request =
            self.requests.entry(old).or_insert_with(|| ReplacementRequest::new(joiner, term, now));

        // Restart the wait if another server has started it, or if the server was not eligible so
        // far. Otherwise, a server that has just started, and whose disk is mounted seconds later,
        // could inherit an elapsed wait and replace its own old id.
        let was_unsuitable =
            matches!(request.step, LostDiskStep::HasWitness | LostDiskStep::Unsuitable);
        if request.joiner != joiner || was_unsuitable {
            *request = ReplacementRequest::new(joiner, term, now);
        }
        request.last_join_at = now;
        request
    }

    /// Records that the learner `old` has lost its disk, but that groups of the `Host` still count
    /// on it. The probes inform all servers. Otherwise, a group that is moving a replica to this
    /// server would wait for the server forever, while the server waits for the group.
    pub(crate) fn wait_for_groups(&mut self, node: &NodeContext, old: NodeId, joiner: NodeId) {
        let mut request = ReplacementRequest::new(joiner, node.core.term(), node.core.now());
        request.step = LostDiskStep::GroupsNeedIt;

        // Keep the probes and their responses, so that not each request to join causes new ones.
        if let Some(earlier) = self.requests.remove(&old) {
            request.last_probe_at = earlier.last_probe_at;
            request.silence_reports = earlier.silence_reports;
        }
        self.requests.insert(old, request);
    }

    /// Returns whether `server` has recently reported that its replicas work in the groups of
    /// `old`, or `None` if there is no such report.
    pub(crate) fn replicas_work(
        &self,
        node: &NodeContext,
        old: NodeId,
        server: NodeId,
    ) -> Option<bool> {
        // Servers before this version do not respond to the probe.
        if node.core.membership().version().kontiki < Version::VOTER_SLOTS {
            return Some(true);
        }

        let request = self.requests.get(&old)?;
        let report = request.recent_report(node, server)?;
        Some(!report.has_failed_replica)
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
            let report =
                ReportedStep { step: LostDiskStep::NoMajority, received_at: node.core.now() };
            self.reported_steps.insert(old.id, report);
        }
    }

    /// Handles a message about the member `old`, which seems to have lost its disk.
    ///
    /// Before the leader removes that member, it asks the others for how long they have not heard
    /// from it.
    pub(crate) fn handle_message(
        &mut self,
        node: &mut NodeContext,
        from: NodeId,
        message: ReplacementMessage,
    ) {
        let membership = node.core.membership();
        match message {
            ReplacementMessage::Request { old, asked_at, step }
                if membership.member(old).is_some() =>
            {
                // Record the leader's progress, so that this server's status can show it.
                let received_at = node.core.now();
                self.reported_steps.insert(old, ReportedStep { step, received_at });

                node.send_probe(from, silence_response(node, old, asked_at));
            }
            ReplacementMessage::Response { old, asked_at, silent_for, has_failed_replica }
                if membership.member(from).is_some() =>
            {
                if let Some(replacement) = self.requests.get_mut(&old) {
                    let report = SilenceReport { asked_at, silent_for, has_failed_replica };
                    replacement.add_report(from, report, node.core.now());
                }
            }
            // Ignore requests about non-members, and responses from non-members.
            ReplacementMessage::Request { .. } | ReplacementMessage::Response { .. } => {}
        }
    }

    /// Drops outdated requests and reports, sends the probes that are due, and updates the status.
    pub(crate) fn tick(&mut self, node: &mut NodeContext) {
        let now = node.core.now();
        let election_ticks = node.env.ticks.election as u64;

        self.requests.retain(|old, request| request.is_valid(node, *old));
        self.reported_steps.retain(|old, report| {
            let is_recent = now - report.received_at <= MAX_REPORT_AGE_TIMEOUTS * election_ticks;
            is_recent && !node.core.is_leader() && node.core.membership().member(*old).is_some()
        });

        for (&old, request) in &mut self.requests {
            if request.last_probe_at.is_none_or(|sent_at| now - sent_at >= election_ticks) {
                request.last_probe_at = Some(now);
                let probe = ReplacementMessage::Request { old, asked_at: now, step: request.step };
                node.send_probes(probe, |member| member.id != old);
            }
        }

        node.report_lost_disks(Source::Members, self.lost_disks(node));
    }

    /// Returns what each server without data waits for.
    fn lost_disks(&self, node: &NodeContext) -> Vec<LostDisk> {
        let membership = node.core.membership();
        let requested = self.requests.iter().map(|(old, request)| (old, request.step));
        let reported = self.reported_steps.iter().map(|(old, report)| (old, report.step));

        let mut lost_disks = Vec::new();
        for (&old, step) in requested.chain(reported) {
            if let Some(member) = membership.member(old) {
                let server = member.label();
                lost_disks.push(LostDisk { server, step, old_id: Some(old) });
            }
        }

        if let Some(name) = membership.vacant_place() {
            let server = name.to_owned();
            lost_disks.push(LostDisk { server, step: LostDiskStep::Vacant, old_id: None });
        }
        lost_disks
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
        let core = &node.core;
        let config = &node.env.config;
        let paused_ticks = core.now() - self.last_join_at;
        let max_pause =
            MAX_JOIN_PAUSE.max(config.election_timeout.saturating_mul(MAX_JOIN_PAUSE_TIMEOUTS));

        // Followers do not talk to each other. If time from before its election counted, a new
        // leader would find every other follower silent, and could remove a healthy voter.
        let is_same_leader = core.is_leader() && core.term() == self.term;

        // The disk was mounted after all: the old voter responds again, and the requests to join
        // have ended.
        let has_returned = core.health().is_heard(old.to_raft())
            && paused_ticks > MAX_REPORT_AGE_TIMEOUTS * node.env.ticks.election as u64;

        is_same_leader
            && core.membership().member(old).is_some()
            && !has_returned
            && duration_of_ticks(config.tick, paused_ticks) <= max_pause
    }

    /// Records the response of another member to a probe.
    fn add_report(&mut self, from: NodeId, report: SilenceReport, now: Tick) {
        // A delayed response must not replace a newer one. A tick in the future is from before a
        // restart of this server, and would make an old report look recent.
        let is_newer =
            self.silence_reports.get(&from).is_none_or(|last| last.asked_at <= report.asked_at);
        if is_newer && report.asked_at <= now {
            self.silence_reports.insert(from, report);
        }
    }

    /// Decides whether the voter `old`, which seems to have lost its disk, may be removed now. If
    /// not, returns the first reason to wait.
    fn decide(&mut self, node: &NodeContext, old: NodeId) -> Verdict {
        // A message from `old` proves that it still had its data, so only the time since then
        // counts.
        self.restart_wait_at_last_message(node, old);

        // Waiting cannot help if replacements are switched off, so report that obstacle first.
        let obstacle = cluster_obstacle(node, old);
        if obstacle == Some(LostDiskStep::SwitchedOff) {
            return Verdict::Wait(LostDiskStep::SwitchedOff);
        }

        // `old` is alive if it still sends messages after a new server has claimed its address.
        if self.is_address_used_twice(node, old) {
            return Verdict::Wait(LostDiskStep::OldServerResponds);
        }
        if let Some(remaining) = self.remaining_wait(node) {
            return Verdict::Wait(LostDiskStep::Waiting { remaining });
        }
        if let Some(obstacle) = obstacle {
            return Verdict::Wait(obstacle);
        }

        // The other voters must confirm the silence. Otherwise, a misconfigured server could
        // replace a healthy voter that has only lost its link to this leader.
        if node.core.health().is_heard(old.to_raft()) || !self.is_silence_confirmed(node, old) {
            return Verdict::Wait(self.step_without_confirmation(node));
        }

        // On a multi-group `Host`, each Raft group must keep a quorum without the old server.
        if !self.groups_can_lose(node, old) {
            return Verdict::Wait(LostDiskStep::GroupsNeedIt);
        }
        Verdict::Replace
    }

    /// Restarts the waiting time at the last message of `old`, which proves that its data existed.
    fn restart_wait_at_last_message(&mut self, node: &NodeContext, old: NodeId) {
        let last_heard_at = node.core.now().saturating_sub(silent_ticks(node, old));
        self.waiting_since = self.waiting_since.max(last_heard_at);
    }

    /// Returns whether `old` still sends messages after the first request to join at its address.
    /// An earlier message is normal, because the restart may have been quick.
    fn is_address_used_twice(&self, node: &NodeContext, old: NodeId) -> bool {
        node.core.health().is_heard(old.to_raft()) && self.waiting_since > self.first_join_at
    }

    /// Returns the rest of the waiting time in whole seconds, or `None` if it has passed.
    ///
    /// The disk may just not be mounted yet. Without this wait, the server would lose its id, and
    /// would have to receive the whole state.
    fn remaining_wait(&self, node: &NodeContext) -> Option<Duration> {
        let config = &node.env.config;
        let waited = duration_of_ticks(config.tick, node.core.now() - self.waiting_since);
        let remaining = config.replace_lost_after.saturating_sub(waited);
        if remaining.is_zero() { None } else { Some(round_up_to_seconds(remaining)) }
    }

    /// Returns the step to report while another voter has not confirmed the silence.
    ///
    /// Its last report may be from just before the end of the waiting time. That is no sign of the
    /// old server, so the wait only continues until a newer report must have arrived.
    fn step_without_confirmation(&self, node: &NodeContext) -> LostDiskStep {
        let config = &node.env.config;
        let waited = duration_of_ticks(config.tick, node.core.now() - self.waiting_since);
        let overtime = waited.saturating_sub(config.replace_lost_after);

        let max_age = MAX_REPORT_AGE_TIMEOUTS * node.env.ticks.election as u64;
        if overtime <= duration_of_ticks(config.tick, max_age) {
            LostDiskStep::Waiting { remaining: Duration::from_secs(1) }
        } else {
            LostDiskStep::OldServerResponds
        }
    }

    /// Returns whether all groups of the `Host`, if there is one, can do without the server `old`.
    /// A group that needs it for its quorum would never recover, even if the disk returned.
    fn groups_can_lose(&self, node: &NodeContext, old: NodeId) -> bool {
        // On a `Host`, this node replicates the list of all groups. An entry that is not applied
        // yet may create a group that needs the server.
        let is_applied = node.core.applied().index == node.core.last().index;
        let replicas_work = |server| {
            self.recent_report(node, server).is_some_and(|report| !report.has_failed_replica)
        };

        node.env.server.check_groups(|groups| {
            is_applied && groups.are_settled() && groups.can_lose(old, &replicas_work)
        })
    }

    /// Returns whether all other reachable voters have recently reported that `old` was silent for
    /// the whole waiting time.
    fn is_silence_confirmed(&self, node: &NodeContext, old: NodeId) -> bool {
        let core = &node.core;
        let mut reachable_voters = core
            .membership()
            .voters()
            .map(|voter| voter.id)
            .filter(|id| *id != old && *id != node.env.id)
            .filter(|id| core.health().is_heard(id.to_raft()));

        reachable_voters.all(|id| {
            let report = self.recent_report(node, id);
            report.is_some_and(|report| report.silent_for >= node.env.config.replace_lost_after)
        })
    }

    fn recent_report(&self, node: &NodeContext, from: NodeId) -> Option<&SilenceReport> {
        let max_age = MAX_REPORT_AGE_TIMEOUTS * node.env.ticks.election as u64;
        self.silence_reports
            .get(&from)
            .filter(|report| node.core.now() - report.asked_at <= max_age)
    }
}

/// Returns why the configuration or the rest of the cluster prevents the replacement of `old`.
fn cluster_obstacle(node: &NodeContext, old: NodeId) -> Option<LostDiskStep> {
    if node.env.config.replace_lost_after.is_zero() {
        return Some(LostDiskStep::SwitchedOff);
    }
    let responds = |id| id != old.to_raft() && node.core.responds(id);
    node.core.membership().replacement_obstacle(responds)
}

/// Returns the response that tells the leader for how long `old` has been silent. A multi-group
/// `Host` also reports whether its replica has failed in any Raft group that it shares with `old`.
fn silence_response(node: &NodeContext, old: NodeId, asked_at: Tick) -> ReplacementMessage {
    let silent_for = duration_of_ticks(node.env.config.tick, silent_ticks(node, old));
    let has_failed_replica =
        !node.env.server.check_groups(|groups| groups.replicas_work_beside(old));
    ReplacementMessage::Response { old, asked_at, silent_for, has_failed_replica }
}

/// Returns the ticks since the last message of a member, or since the start of this node.
fn silent_ticks(node: &NodeContext, id: NodeId) -> u64 {
    node.core.health().unheard_ticks(id.to_raft())
}

fn round_up_to_seconds(duration: Duration) -> Duration {
    if duration.subsec_nanos() == 0 {
        return duration;
    }
    Duration::from_secs(duration.as_secs().saturating_add(1))
}

/// A longer pause between two requests to join restarts the waiting time.
const MAX_JOIN_PAUSE: Duration = Duration::from_secs(30);
/// The same limit in election timeouts. The longer of the two limits applies.
const MAX_JOIN_PAUSE_TIMEOUTS: u32 = 10;
/// The number of election timeouts after which the content of a probe is outdated.
const MAX_REPORT_AGE_TIMEOUTS: u64 = 3;
