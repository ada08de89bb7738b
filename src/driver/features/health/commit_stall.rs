//! Notices that the cluster has a leader, but commits nothing.
//!
//! A proxy that refuses large messages lets the heartbeats pass, for example. Only the leader sees
//! that its entries are pending, so it tells the followers with each of its health reports.

use crate::common::escape::Escaped;
use crate::common::id::RaftId;
use crate::common::tick::Tick;
use crate::driver::context::NodeContext;
use crate::transport::probe::HealthMessage;

#[derive(Default)]
pub(super) struct CommitStall {
    current: Option<Box<Stall>>,
    /// Whether the status shows a stall.
    is_published: bool,
}

struct Stall {
    cause: String,
    /// The leader that has found it, and the commit position of this server at that time.
    leader: RaftId,
    commit: u64,
    /// A leader looks for the cause again at this tick. A follower forgets the stall.
    expires_at: Tick,
}

impl CommitStall {
    /// Lets a leader look for a stall, ends one that is over, and shows the result in the status.
    pub(super) fn tick(&mut self, node: &NodeContext) {
        let core = &node.core;
        self.current.take_if(|stall| {
            core.leader() != Some(stall.leader)
                || core.commit() > stall.commit
                || core.now() >= stall.expires_at
        });

        let hang_timeout = node.env.config.hang_timeout();
        if self.current.is_none() && core.health().is_commit_stalled(hang_timeout) {
            self.begin(node, core.raft_id(), find_cause(node), 1);
        }
        if self.current.is_none() && self.is_published {
            self.is_published = false;
            node.shared.show(|status| status.commit_stall = None);
        }
    }

    /// Records a stall of which `from` has told this server.
    pub(super) fn handle_report(&mut self, node: &NodeContext, from: RaftId, cause: String) {
        if node.core.leader() == Some(from) {
            self.begin(node, from, cause, REPORT_TIMEOUTS);
        }
    }

    /// Returns the message with which a leader tells a member of its stall.
    pub(super) fn report(&self, node: &NodeContext) -> Option<HealthMessage> {
        let stall = self.current.as_ref().filter(|_| node.core.is_leader())?;
        Some(HealthMessage::Stalled { cause: stall.cause.clone() })
    }

    /// Returns whether ticks are needed to end the stall.
    pub(super) fn is_busy(&self) -> bool {
        self.is_published
    }

    /// Publishes a stall, which counts for this number of election timeouts.
    fn begin(&mut self, node: &NodeContext, leader: RaftId, cause: String, timeouts: u64) {
        if !self.is_published {
            self.is_published = true;
            tracing::error!(parent: &node.shared.span, "nothing can commit: {}", Escaped(&cause));
        }
        node.shared.show(|status| status.commit_stall = Some(cause.clone()));

        let expires_at = node.core.now() + timeouts * node.env.ticks.election as u64;
        let commit = node.core.commit();
        self.current = Some(Box::new(Stall { cause, leader, commit, expires_at }));
    }
}

/// Names the unhealthy voters, each with the last error of the transport.
fn find_cause(node: &NodeContext) -> String {
    let errors = node.network.errors();
    let mut causes = Vec::new();
    for voter in node.core.membership().voters() {
        let Some(problem) = node.core.health().of(voter.id.to_raft()).problem() else { continue };
        causes.push(match errors.of(voter.id) {
            Some(error) => format!("{} {problem} ({error})", voter.label()),
            None => format!("{} {problem}", voter.label()),
        });
    }

    if causes.is_empty() {
        return "the disks or the links are too slow".to_owned();
    }
    causes.join("; ")
}

/// The election timeouts for which a follower believes a report. Some of them may be lost, because
/// the refused messages also end the connection.
const REPORT_TIMEOUTS: u64 = 5;
