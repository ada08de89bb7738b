//! Exchanges reports for the model of health (`src/core/health`), and runs the tests of surveys.
//!
//! Twice in each election timeout, a follower sends its report to the leader, which responds with
//! its own. So the leader knows all members, and each follower knows whether it reaches the leader
//! and keeps up with it (`readiness.rs`). Only ticks cause these probes, and they wake no node, so
//! groups still sleep.

use std::time::{Duration, Instant};

mod commit_stall;
mod readiness;

use self::commit_stall::CommitStall;
use self::readiness::Readiness;
use crate::common::codec::encode;
use crate::common::id::{NodeId, RaftId};
use crate::common::tick::Tick;
use crate::driver::context::NodeContext;
use crate::driver::log::disk_state::DiskState;
use crate::transport::health::{Report, Survey, SurveyRequest};
use crate::transport::probe::{CheckMessage, HealthMessage};

/// The component of the driver that exchanges health reports.
#[derive(Default)]
pub(crate) struct HealthExchange {
    /// The report of this server.
    report: Report,
    /// Sent with each report.
    has_corrupt_files: bool,
    /// The leader that has received the last report.
    reported_to: Option<RaftId>,
    /// The tick at which the next report is due.
    next_report_at: Tick,
    /// The tick at which the other voters get a report.
    next_voter_report_at: Tick,
    /// Whether the log must run an fsync, unless it is about to do so anyway.
    must_test_disk: bool,
    /// The tick at which the last fsync has ended.
    stored_at: Tick,
    /// The tests that other members await. Each requester has at most one test of the disk, and one
    /// of each link.
    tests: Vec<PendingTest>,
    readiness: Readiness,
    commit_stall: CommitStall,
}

/// A test whose result another member awaits.
struct PendingTest {
    requester: RaftId,
    subject: Subject,
    /// The stamp of the request, which the result repeats.
    stamp: u64,
    expires_at: Tick,
}

/// What a test checks.
#[derive(Clone, Copy, PartialEq)]
enum Subject {
    /// The log of this server completes an fsync.
    Disk,
    /// This member responds to a request of this server.
    Link(RaftId),
}

/// The tests that the receiver of a request must run.
#[derive(Default)]
struct RequestedTests {
    disk: bool,
    /// The members that the receiver must reach.
    links: Vec<RaftId>,
}

/// Why this server sends a response.
#[derive(Clone, Copy, PartialEq)]
enum ResponseCause {
    DiskTestPassed,
    RequestReceived,
}

impl HealthExchange {
    /// Updates this server's health report and sends it to the leader. Also starts the active tests
    /// that are due: an fsync tests a disk, and a round trip tests a link between two members.
    pub(crate) fn tick(
        &mut self,
        node: &mut NodeContext,
        disk: DiskState,
        is_full: bool,
        is_corrupt: bool,
    ) {
        let now = node.core.now();
        self.readiness.tick(node, disk);
        self.commit_stall.tick(node);

        // The leader learns at once when a full disk or a lag begins or ends.
        let is_behind =
            node.shared.with_state(|state| state.stalled_at.is_some() || state.is_catching_up);
        let lags = is_behind || self.readiness.lags();
        if self.report.is_full != is_full || self.report.lags != lags {
            self.next_report_at = now;
        }
        self.report.is_full = is_full;
        self.report.lags = lags;
        self.has_corrupt_files = is_corrupt;
        self.update_report(node, disk);
        self.send_report(node);
        self.keep_voters_connected(node);

        // Drop the tests that no member awaits anymore, and ask the members for the test results
        // that the core is missing.
        self.tests.retain(|test| now < test.expires_at);
        if let Some(request) = node.core.observe().take_wanted() {
            self.request_tests(node, &request);
        }

        self.schedule_test_of_slow_disk(node);
        self.start_scheduled_disk_test(node, disk);
    }

    /// Reports a completed fsync of the log to the members that await one.
    pub(crate) fn handle_synced(
        &mut self,
        node: &mut NodeContext,
        disk: impl FnOnce(Instant) -> DiskState,
    ) {
        self.must_test_disk = false;
        self.stored_at = node.core.now();

        if !self.tests.is_empty() {
            self.update_report(node, disk(node.now));
            self.complete_tests(node, Subject::Disk);
        }
    }

    /// Handles a health check from another member, or a response to a check by this server.
    ///
    /// A request and its response each carry the health report of their sender. A request can also
    /// ask for tests: an fsync of the log, and a round trip to each of `peers`. Each response
    /// repeats the `stamp` of its request, which encodes when the request was sent.
    pub(crate) fn handle_message(
        &mut self,
        node: &mut NodeContext,
        from: RaftId,
        message: HealthMessage,
        disk: DiskState,
    ) {
        if node.core.membership().by_raft_id(from).is_none() {
            return;
        }

        match message {
            HealthMessage::Request { stamp, report, tests_disk, peers, has_corrupt_files } => {
                // Store the sender's report.
                let now = node.core.now();
                self.note_report(node, from, report, now);
                node.core.observe().handle_corruption(from, has_corrupt_files);

                // Respond at once with this server's own report.
                self.update_report(node, disk);
                self.respond(node, from, stamp, ResponseCause::RequestReceived);
                if let Some(stall) = self.commit_stall.report(node) {
                    node.send_probe_to(from, stall);
                }

                // Each requested test gets a response of its own when it has passed.
                for peer in peers {
                    self.begin_test(node, from, Subject::Link(peer), stamp);
                }
                if tests_disk {
                    self.begin_test(node, from, Subject::Disk, stamp);
                }
                self.start_scheduled_disk_test(node, disk);
            }
            HealthMessage::Response {
                stamp,
                report,
                has_stored: passed_disk_test,
                is_outpaced,
                has_corrupt_files,
            } => {
                let Some(requested_at) = tick_of_stamp(node, stamp) else { return };

                // The report is outdated if the response to a later request has overtaken it.
                let is_newest = node.core.observe().handle_answer(from, requested_at);
                if is_newest {
                    self.note_report(node, from, report, requested_at);
                    node.core.observe().handle_corruption(from, has_corrupt_files);
                    // A leader also says whether a quorum has much faster disks than this server.
                    self.readiness.handle_verdict(node, from, is_outpaced);
                    // The round trip to `from` has succeeded. Tell the members that have asked this
                    // server to test that link.
                    self.complete_tests(node, Subject::Link(from));
                }

                // The result of a disk test counts even if the response was overtaken.
                if passed_disk_test {
                    node.core.observe().handle_stored(from, requested_at);
                }
            }
            // The sender has passed the test of its link to `peer`.
            HealthMessage::Reached { stamp, peer } => {
                if let Some(requested_at) = tick_of_stamp(node, stamp) {
                    node.core.observe().handle_link(from, peer, requested_at);
                }
            }
            HealthMessage::Stalled { cause } => self.commit_stall.handle_report(node, from, cause),
        }
    }

    /// Answers a query for the health of all members (a survey), or forwards it to the leader.
    ///
    /// The leader knows most, so a follower forwards the queries of its own application. Any other
    /// query to a follower is dropped. `number` matches the response to the query.
    pub(crate) fn survey(
        node: &mut NodeContext,
        requester: NodeId,
        number: u64,
        request: SurveyRequest,
        is_log_full: bool,
    ) {
        let is_local = requester == node.env.id;
        if node.core.is_leader() {
            let survey = node.core.handle_survey(request);
            let content = encode(&Survey { is_log_full, ..survey });
            node.send_query_response(requester, number, content);
        } else if is_local && let Some(leader) = node.core.leader() {
            node.send_probe_to(leader, CheckMessage::Survey { number, request });
        }
    }

    /// Returns whether this server needs ticks to become ready again.
    pub(crate) fn is_busy(&self) -> bool {
        self.readiness.is_busy() || self.commit_stall.is_busy()
    }

    /// Refreshes the report of this server, and passes it to the local model of health.
    fn update_report(&mut self, node: &mut NodeContext, disk: DiskState) {
        let pending_for = disk.pending.unwrap_or_default();
        self.report.applied = node.core.applied().index;
        self.report.disk_time = disk.time();
        self.report.disk_hangs = pending_for >= node.env.config.hang_timeout();

        let own_id = node.env.id.to_raft();
        node.core.observe().handle_report(own_id, self.report);
        node.core.observe().handle_stored(own_id, self.stored_at);
        node.core.observe().handle_corruption(own_id, self.has_corrupt_files);
    }

    /// Records a report, which describes the member at the tick `as_of` or later.
    fn note_report(&mut self, node: &mut NodeContext, from: RaftId, report: Report, as_of: Tick) {
        node.core.observe().handle_report(from, report);

        // Two followers that lag must not measure themselves against each other.
        if node.core.is_leader() || node.core.leader().is_none_or(|leader| leader == from) {
            self.readiness.handle_report(from, report, as_of);
        }
    }

    /// Sends this follower's health report to the leader, twice per election timeout and after each
    /// leader change. Without a leader, sends it to the members that are heard but have not
    /// answered the last request, to find out whether they respond again.
    fn send_report(&mut self, node: &mut NodeContext) {
        let now = node.core.now();
        let leader = node.core.leader();
        let is_due = self.reported_to != leader || self.next_report_at <= now;
        if !is_due || node.core.is_leader() || node.shared.check_member().is_err() {
            return;
        }
        self.reported_to = leader;
        self.next_report_at = now + node.env.ticks.election as u64 / 2;

        let Some(leader) = leader else {
            let doubtful: Vec<RaftId> = node.core.health().doubtful().collect();
            for id in doubtful {
                self.request(node, id, RequestedTests::default());
            }
            return;
        };

        // Record the attempt, so that a leader that does not respond is reported as silent.
        node.core.observe().handle_attempt(leader);
        self.request(node, leader, RequestedTests::default());
    }

    /// Exchanges reports with the other voters, so that an election needs no new connection. DNS or
    /// file descriptors may be missing by then. Multi-group servers do this once for all their
    /// groups.
    fn keep_voters_connected(&mut self, node: &mut NodeContext) {
        let Some(leader) = node.core.leader() else { return };
        let now = node.core.now();
        let is_due = self.next_voter_report_at <= now && !node.env.server.is_group();
        if !is_due || node.core.is_leader() || !node.is_voter() {
            return;
        }

        let max_ticks = MAX_VOTER_REPORT_INTERVAL.as_nanos() / node.env.config.tick.as_nanos();
        let ticks = VOTER_REPORT_TIMEOUTS * node.env.ticks.election as u64;
        self.next_voter_report_at = now + ticks.min(u64::try_from(max_ticks).unwrap_or(ticks));

        let voters = node.core.membership().voters().map(|voter| voter.id.to_raft());
        let others: Vec<_> =
            voters.filter(|&id| id != leader && id != node.core.raft_id()).collect();
        for id in others {
            self.request(node, id, RequestedTests::default());
        }
    }

    /// Requests the reports of all members, and the tests that they have not passed yet.
    fn request_tests(&mut self, node: &mut NodeContext, request: &SurveyRequest) {
        for member in node.core.health().survey(request.since).members {
            let id = member.raft_id;
            if id == node.env.id.to_raft() {
                if !member.has_stored {
                    self.must_test_disk = true;
                }
                continue;
            }

            // The members in `linked` must show that they reach each other.
            let mut links = Vec::new();
            if request.linked.contains(&id) {
                links.clone_from(&request.linked);
                links.retain(|peer| *peer != id && !member.reaches.contains(peer));
            }
            self.request(node, id, RequestedTests { disk: !member.has_stored, links });
        }
    }

    /// Sends the report of this server to a member, which responds with its own and runs `tests`.
    fn request(&self, node: &mut NodeContext, to: RaftId, tests: RequestedTests) {
        let request = HealthMessage::Request {
            stamp: current_stamp(node),
            report: self.report,
            tests_disk: tests.disk,
            peers: tests.links,
            has_corrupt_files: self.has_corrupt_files,
        };
        node.send_probe_to(to, request);
    }

    fn respond(&self, node: &mut NodeContext, to: RaftId, stamp: u64, cause: ResponseCause) {
        let response = HealthMessage::Response {
            stamp,
            report: self.report,
            has_stored: cause == ResponseCause::DiskTestPassed,
            is_outpaced: node.core.health().is_outpaced(to),
            has_corrupt_files: self.has_corrupt_files,
        };
        node.send_probe_to(to, response);
    }

    /// Starts a test for another member, and replaces its earlier request for the same test.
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
                self.request(node, peer, RequestedTests::default());
            }
            Subject::Link(_) => return,
        }

        // The requester repeats its request as long as it waits.
        let expires_at = node.core.now() + TEST_EXPIRY_TIMEOUTS * node.env.ticks.election as u64;
        self.tests.retain(|test| (test.requester, test.subject) != (requester, subject));
        self.tests.push(PendingTest { requester, subject, stamp, expires_at });
    }

    /// Informs all members that await a test of `subject` that it has passed.
    fn complete_tests(&mut self, node: &mut NodeContext, subject: Subject) {
        while let Some(position) = self.tests.iter().position(|test| test.subject == subject) {
            let PendingTest { requester, stamp, .. } = self.tests.swap_remove(position);
            match subject {
                Subject::Disk => {
                    self.respond(node, requester, stamp, ResponseCause::DiskTestPassed)
                }
                Subject::Link(peer) => {
                    node.send_probe_to(requester, HealthMessage::Reached { stamp, peer });
                }
            }
        }
    }

    /// Schedules an fsync if the disk was slow, and has not completed one for some time. Without a
    /// write, an idle server would never notice that its disk has recovered.
    fn schedule_test_of_slow_disk(&mut self, node: &NodeContext) {
        // The catalog of a `Host` is usually idle, and also reports on the disk that the groups
        // use.
        let mut was_slow = self.readiness.has_slow_disk();
        if !was_slow && let Some(groups) = node.env.server.groups() {
            was_slow = groups.take_slow_disk();
        }

        let pause_timeouts = if node.env.server.is_group() { GROUP_TEST_TIMEOUTS } else { 1 };
        let pause = pause_timeouts * node.env.ticks.election as u64;
        if was_slow && self.stored_at + pause <= node.core.now() {
            self.must_test_disk = true;
        }
    }

    /// Starts the scheduled test of the disk, unless the log is being written.
    fn start_scheduled_disk_test(&mut self, node: &mut NodeContext, disk: DiskState) {
        if disk.is_writing || !self.must_test_disk {
            return;
        }
        self.must_test_disk = false;

        // On a full disk, tests would use the space that elections need.
        if !self.report.is_full {
            node.core.test_disk();
        }
    }
}

/// Returns the stamp for a request: the current tick, offset by the random number of this process.
fn current_stamp(node: &NodeContext) -> u64 {
    node.env.incarnation.wrapping_add(node.core.now().0)
}

/// Returns the tick at which this process has created a stamp. The stamp of an earlier process
/// almost certainly yields a tick in the future, and therefore `None`.
fn tick_of_stamp(node: &NodeContext, stamp: u64) -> Option<Tick> {
    let tick = Tick(stamp.wrapping_sub(node.env.incarnation));
    (tick <= node.core.now()).then_some(tick)
}

/// The election timeouts after which a test is dropped, unless it is requested again.
const TEST_EXPIRY_TIMEOUTS: u64 = 2;
/// The election timeouts between two tests of a slow disk by a group. An idle group sleeps earlier.
const GROUP_TEST_TIMEOUTS: u64 = 8;
/// The election timeouts between two reports to the other voters.
const VOTER_REPORT_TIMEOUTS: u64 = 5;
/// Transports and proxies close a connection that is idle for much longer.
const MAX_VOTER_REPORT_INTERVAL: Duration = Duration::from_secs(15);
