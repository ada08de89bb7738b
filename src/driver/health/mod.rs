//! Exchanges reports for the model of health (`src/core/health`), and runs the tests of surveys.
//!
//! Twice in each election timeout, a follower sends its report to the leader, which responds with
//! its own. So the leader knows all members, and each follower knows whether it reaches the leader
//! and keeps up with it (`readiness.rs`). Only ticks cause these probes, and they wake no node, so
//! groups still sleep.

use std::time::Instant;

mod readiness;

use self::readiness::Readiness;
use super::context::NodeContext;
use super::messages::DiskState;
use crate::common::codec::encode;
use crate::common::id::{NodeId, RaftId};
use crate::common::tick::Tick;
use crate::core::Release;
use crate::transport::health::{Report, Survey, SurveyRequest};
use crate::transport::probe::{AppliedMessage, CheckMessage, HealthMessage, QueryMessage};

#[derive(Default)]
pub(super) struct HealthExchange {
    /// The report of this server.
    report: Report,
    /// The leader that has received the last report, and the tick at which the next one is due.
    next_report: (Option<RaftId>, Tick),
    /// Whether the log must run an fsync, unless it is about to do so anyway.
    must_test_disk: bool,
    /// The tick at which the last fsync has ended.
    stored_at: Tick,
    /// Each member has at most one for the disk, and one for each other member.
    tests: Vec<PendingTest>,
    readiness: Readiness,
}

/// A test whose result another member awaits.
struct PendingTest {
    requester: RaftId,
    subject: Subject,
    stamp: u64,
    expires_at: Tick,
}

#[derive(Clone, Copy, PartialEq)]
enum Subject {
    Disk,
    Link(RaftId),
}

impl HealthExchange {
    pub(super) fn tick(&mut self, node: &mut NodeContext, disk: DiskState, is_full: bool) {
        let (now, timeout) = (node.core.now(), node.env.ticks.election as u64);
        self.readiness.tick(node, disk);
        let is_behind = node.shared.with_state(|it| it.stalled_at.is_some() || it.is_catching_up);
        let lags = is_behind || self.readiness.lags();
        if (self.report.is_full, self.report.lags) != (is_full, lags) {
            self.next_report.1 = now;
        }
        self.report = Report { is_full, lags, ..self.report };
        self.update_report(node, disk);
        self.tests.retain(|test| now < test.expires_at);
        self.send_report(node);
        if let Some(request) = node.core.observe().take_wanted() {
            self.request_tests(node, &request);
        }
        // Without a write, an idle server would never notice that its disk has recovered. The
        // catalog of a host is usually idle, and speaks for the disk that the groups use.
        let is_doubtful = self.readiness.has_slow_disk()
            || node.env.server.groups().is_some_and(|groups| groups.take_slow_disk());
        let pause = if node.env.host.is_some() { GROUP_TEST_TIMEOUTS * timeout } else { timeout };
        self.must_test_disk |= is_doubtful && self.stored_at + pause <= now;
        self.test_disk(node, disk);
    }

    /// Reports a completed fsync of the log to the members that await one.
    pub(super) fn handle_synced(
        &mut self,
        node: &mut NodeContext,
        disk: impl FnOnce(Instant) -> DiskState,
    ) {
        (self.must_test_disk, self.stored_at) = (false, node.core.now());
        if !self.tests.is_empty() {
            self.update_report(node, disk(node.now));
            self.complete_tests(node, Subject::Disk);
        }
    }

    pub(super) fn handle_message(
        &mut self,
        node: &mut NodeContext,
        from: RaftId,
        message: HealthMessage,
        disk: DiskState,
    ) {
        let now = node.core.now();
        // The stamps of an earlier process are almost certainly no tick of the past.
        let incarnation = node.env.incarnation;
        let tick_of =
            |stamp: u64| Some(Tick(stamp.wrapping_sub(incarnation))).filter(|at| *at <= now);
        match message {
            _ if node.core.membership().by_raft_id(from).is_none() => {}
            HealthMessage::Request { stamp, report, tests_disk, peers } => {
                self.note_report(node, from, report, Release::Current, now);
                self.update_report(node, disk);
                self.respond(node, from, stamp, false);
                let links = peers.into_iter().map(Subject::Link);
                for subject in links.chain(tests_disk.then_some(Subject::Disk)) {
                    self.begin_test(node, from, subject, stamp);
                }
                self.test_disk(node, disk);
            }
            HealthMessage::Response { stamp, report, has_stored, is_outpaced } => {
                let Some(asked_at) = tick_of(stamp) else { return };
                if node.core.observe().handle_answer(from, asked_at) {
                    self.note_report(node, from, report, Release::Current, asked_at);
                    self.readiness.handle_verdict(node, from, is_outpaced);
                    self.complete_tests(node, Subject::Link(from));
                }
                if has_stored {
                    node.core.observe().handle_stored(from, asked_at);
                }
            }
            HealthMessage::Reached { stamp, peer } => {
                if let Some(asked_at) = tick_of(stamp) {
                    node.core.observe().handle_link(from, peer, asked_at);
                }
            }
        }
    }

    /// Handles the response of a member that has proved to run 0.1.3 or earlier.
    pub(super) fn handle_old_response(
        &mut self,
        node: &mut NodeContext,
        from: RaftId,
        applied: u64,
    ) {
        let now = node.core.now();
        if node.core.observe().handle_answer(from, now) {
            self.note_report(
                node,
                from,
                Report { applied, ..Report::default() },
                Release::Old,
                now,
            );
            self.complete_tests(node, Subject::Link(from));
        }
    }

    /// Responds to the query `number` of a member, or of a handle of this server. The leader knows
    /// most, so a follower runs a survey itself only if its leader is too old for that.
    pub(super) fn survey(
        node: &mut NodeContext,
        requester: NodeId,
        number: u64,
        request: SurveyRequest,
        is_log_full: bool,
    ) {
        let (leader, is_local) = (node.core.leader(), requester == node.env.id);
        let has_old_leader =
            leader.is_some_and(|leader| node.core.health().release(leader) != Release::Current);
        if node.core.is_leader() || is_local && has_old_leader {
            let is_log_full = is_log_full && node.core.is_leader();
            let content = encode(&Survey { is_log_full, ..node.core.handle_survey(request) });
            match is_local {
                true => node.shared.queries.add_response(number, requester, content),
                false => node.send_probe(requester, QueryMessage::Response { number, content }),
            }
        } else if is_local && let Some(leader) = leader {
            node.send_probe_to(leader, CheckMessage::Survey { number, request });
        }
    }

    /// Returns whether this server needs ticks to become ready again.
    pub(super) fn is_busy(&self) -> bool {
        self.readiness.is_busy()
    }

    fn update_report(&mut self, node: &mut NodeContext, disk: DiskState) {
        let (own, pending) = (node.env.id.to_raft(), disk.pending.unwrap_or_default());
        self.report.applied = node.core.applied().index;
        self.report.disk_time = disk.time();
        self.report.disk_hangs = pending >= node.env.config.hang_timeout();
        node.core.observe().handle_report(own, self.report, Release::Current);
        node.core.observe().handle_stored(own, self.stored_at);
    }

    /// Records a report, which describes the member at the tick `at` or later.
    fn note_report(
        &mut self,
        node: &mut NodeContext,
        from: RaftId,
        report: Report,
        release: Release,
        at: Tick,
    ) {
        node.core.observe().handle_report(from, report, release);
        self.readiness.handle_report(from, report, at);
    }

    /// Sends the regular report to the leader. Without one, finds out whether silent members
    /// respond again.
    fn send_report(&mut self, node: &mut NodeContext) {
        let (now, leader) = (node.core.now(), node.core.leader());
        let is_due = self.next_report.0 != leader || self.next_report.1 <= now;
        if !is_due || node.core.is_leader() || node.shared.check_member().is_err() {
            return;
        }
        self.next_report = (leader, now + node.env.ticks.election as u64 / 2);
        let Some(leader) = leader else {
            let doubtful: Vec<RaftId> = node.core.health().doubtful().collect();
            return doubtful.into_iter().for_each(|id| self.request(node, id, false, Vec::new()));
        };
        if node.core.health().release(leader) != Release::First {
            node.core.observe().handle_attempt(leader);
        }
        self.request(node, leader, false, Vec::new());
    }

    /// Requests the reports of all members, and the tests that they have not passed yet.
    fn request_tests(&mut self, node: &mut NodeContext, request: &SurveyRequest) {
        for member in node.core.health().survey(request.since).members {
            let id = member.raft_id;
            if id == node.env.id.to_raft() {
                self.must_test_disk |= !member.has_stored;
                continue;
            }
            let mut peers = request.linked.clone();
            let is_linked = peers.contains(&id);
            peers.retain(|peer| is_linked && *peer != id && !member.reaches.contains(peer));
            self.request(node, id, !member.has_stored, peers);
        }
    }

    fn request(&self, node: &mut NodeContext, to: RaftId, tests_disk: bool, peers: Vec<RaftId>) {
        let (stamp, report) = (node.env.incarnation.wrapping_add(node.core.now().0), self.report);
        node.send_probe_to(to, HealthMessage::Request { stamp, report, tests_disk, peers });
        if !node.core.health().sends_reports(to) {
            // An old release ignores the request, and reveals itself in its response to this one.
            node.send_probe_to(to, AppliedMessage::Request);
        }
    }

    fn respond(&self, node: &mut NodeContext, to: RaftId, stamp: u64, has_stored: bool) {
        let (report, is_outpaced) = (self.report, node.core.health().is_outpaced(to));
        node.send_probe_to(to, HealthMessage::Response { stamp, report, has_stored, is_outpaced });
    }

    fn begin_test(
        &mut self,
        node: &mut NodeContext,
        requester: RaftId,
        subject: Subject,
        stamp: u64,
    ) {
        match subject {
            Subject::Disk => self.must_test_disk = true,
            Subject::Link(peer) if node.core.membership().by_raft_id(peer).is_some() => {
                self.request(node, peer, false, Vec::new());
            }
            Subject::Link(_) => return,
        }
        // The requester repeats its request as long as it waits.
        let expires_at = node.core.now() + 2 * node.env.ticks.election as u64;
        self.tests.retain(|test| (test.requester, test.subject) != (requester, subject));
        self.tests.push(PendingTest { requester, subject, stamp, expires_at });
    }

    fn complete_tests(&mut self, node: &mut NodeContext, subject: Subject) {
        while let Some(at) = self.tests.iter().position(|test| test.subject == subject) {
            let PendingTest { requester, stamp, .. } = self.tests.swap_remove(at);
            match subject {
                Subject::Disk => self.respond(node, requester, stamp, true),
                Subject::Link(peer) => {
                    node.send_probe_to(requester, HealthMessage::Reached { stamp, peer });
                }
            }
        }
    }

    fn test_disk(&mut self, node: &mut NodeContext, disk: DiskState) {
        // On a full disk, tests would use the space that elections need.
        if !disk.is_writing && std::mem::take(&mut self.must_test_disk) && !self.report.is_full {
            node.core.test_disk();
        }
    }
}

/// The election timeouts between two tests of a slow disk by a group. An idle one sleeps earlier.
const GROUP_TEST_TIMEOUTS: u64 = 8;
