//! How a server gets the beginning of its log, and how a leader lets other servers join.

use std::time::Instant;

use crate::common::escape::Escaped;
use crate::common::id::NodeId;
use crate::driver::apply::task::ApplyTask;
use crate::driver::context::NodeContext;
use crate::driver::features::Features;
use crate::driver::features::joining::FirstWrite;
use crate::driver::features::joining::gate::Joiner;
use crate::driver::features::joining::joiners::{self, JoinStep};
use crate::driver::features::joining::state::Forming;
use crate::driver::features::skip_ahead::remove_snapshots_before;
use crate::driver::plain::Plain;
use crate::driver::snapshots::results::{SaveError, TakenSnapshot};
use crate::membership::Member;
use crate::storage::WriteBatch;
use crate::transport::{Rejection, Reply, Request, RequestId};

type SaveResult = Result<TakenSnapshot, SaveError>;

/// This server forms or joins a cluster, or skips ahead after a recovery.
impl Features {
    /// Continues to form or join a cluster, and looks for the other members if all of them are
    /// silent. Call this once per tick.
    pub(crate) fn find_cluster(&mut self, plain: &mut Plain) {
        let write = self.forming.tick(&mut plain.node, plain.applying.is_busy());
        start_first_write(plain, write);

        let has_probed = plain.node.probe_members();
        if has_probed {
            Forming::locate_moved_members(&mut plain.node);
        }
    }

    pub(crate) fn handle_introduction(
        &mut self,
        plain: &mut Plain,
        round: u64,
        address: &str,
        result: Result<Reply, Rejection>,
    ) {
        let write = self.forming.handle_introduction(&mut plain.node, round, address, result);
        start_first_write(plain, write);
    }

    pub(crate) fn handle_join_response(
        &mut self,
        plain: &mut Plain,
        number: u64,
        result: Result<Reply, Rejection>,
    ) {
        let write = self.forming.handle_join_response(&mut plain.node, number, result);
        start_first_write(plain, write);
    }

    /// Returns `result`, unless it is the snapshot with which a new or recovered cluster begins.
    pub(crate) fn unless_first_snapshot(
        &mut self,
        plain: &mut Plain,
        result: SaveResult,
    ) -> Option<SaveResult> {
        if self.forming.is_founding() {
            if let Ok(taken) = &result {
                plain.snapshots.first_taken(&plain.node, taken);
            }
            let write = self.forming.first_snapshot_taken(&plain.node, result);
            start_first_write(plain, write);
            return None;
        }

        let Some(skip_ahead) = &mut self.skip_ahead else { return Some(result) };
        match result {
            Ok(taken) if skip_ahead.awaits(&taken) => {
                skip_ahead.handle_snapshot(taken);
                None
            }
            Ok(taken) => Some(Ok(taken)),
            Err(error) => {
                let text = "a recovered server needs a snapshot before it leads";
                tracing::error!(error = %Escaped(&error), "{text}");
                Some(Err(error))
            }
        }
    }

    /// Returns the write with which the log of a recovered server begins again, if it is due.
    pub(crate) fn first_write(&self, node: &NodeContext) -> Option<WriteBatch> {
        self.skip_ahead.as_ref()?.due_write(node)
    }

    /// Continues with a log whose beginning has become durable.
    pub(crate) fn first_written(&mut self, plain: &mut Plain) {
        let Plain { node, commands, snapshots, .. } = plain;
        let Some(skip_ahead) = self.skip_ahead.take() else {
            // If this server has formed the cluster itself, its log begins after a snapshot.
            if let Some(snapshot) = self.forming.initialized(node) {
                commands.own.skip_to(snapshot.index, snapshot.index);
            }
            return;
        };

        match skip_ahead.finish(node) {
            Ok(snapshot) => {
                let position = snapshot.meta.log_id.index;
                commands.own.skip_to(position, position);
                // The older snapshots belong to the old log.
                remove_snapshots_before(node, snapshot.meta.log_id);
                snapshots.taken(node, snapshot);
            }
            Err(reason) => node.shutdown.fail(reason),
        }
    }
}

/// Other servers want to join.
impl Features {
    /// Checks the join secret of a request that needs one. The error has the rejection to send.
    pub(crate) fn check_join_secret(
        &mut self,
        node: &NodeContext,
        request: &Request,
    ) -> Result<(), Option<Rejection>> {
        self.join_gate.check_secret(node, request)
    }

    pub(crate) fn report_unknown_sender(&mut self, node: &NodeContext, from: NodeId) {
        self.join_gate.report_unknown(node, from);
    }

    /// Responds to a server that looks for a cluster.
    pub(crate) fn introduce(&mut self, node: &mut NodeContext, id: RequestId, sender: Member) {
        self.forming.note_searcher(node, &sender.address);

        let response = self.forming.introduce(node, &mut self.join_gate, &sender);
        node.network.respond_to_joiner(id, sender.address, response);
    }

    /// Handles a request to join on the leader.
    pub(crate) fn handle_join(
        &mut self,
        plain: &mut Plain,
        id: RequestId,
        member: Member,
        deadline: Instant,
    ) {
        // A new server needs a snapshot, so it is rejected if the state cannot be saved.
        let save_error = plain.snapshots.unreadable_state();
        match self.join_gate.handle_join(&mut plain.node, id, member, deadline, save_error) {
            JoinStep::Add(joiner) => self.add_joiner(plain, joiner),
            JoinStep::Other(next) => plain.pass(next),
        }
    }

    pub(crate) fn note_join_without_leader(&mut self, node: &NodeContext, joiner: &Member) {
        self.replacements.note_without_leader(node, joiner);
    }

    /// Returns whether this leader has sent the request `number` to test the address of `joiner`.
    pub(crate) fn has_contacted(&self, joiner: NodeId, number: u64) -> bool {
        self.join_gate.has_contacted(joiner, number)
    }

    /// Returns whether a response belongs to such a test. It proves that the server is reachable,
    /// which is then added.
    pub(crate) fn claim_response(&mut self, plain: &mut Plain, from: NodeId, number: u64) -> bool {
        let Some(joiner) = self.join_gate.take_contacted(from, number) else { return false };
        self.add_joiner(plain, joiner);
        true
    }

    /// Handles the deadlines of joining servers and of replacements. Call this once per tick.
    pub(crate) fn expire_joiners(&mut self, node: &mut NodeContext) {
        self.join_gate.expire(node);

        self.replacements.tick(node);
    }

    fn add_joiner(&mut self, plain: &mut Plain, joiner: Joiner) {
        let Plain { node, members, .. } = plain;
        let next = match self.replacements.defer_join(node, members, joiner.id, &joiner.member) {
            Some(next) => next,
            None => joiners::add(node, members, joiner),
        };
        plain.pass(next);
    }
}

/// Starts a write with which this server becomes part of a cluster, if there is one.
pub(super) fn start_first_write(plain: &mut Plain, write: Option<FirstWrite>) {
    match write {
        Some(FirstWrite::Log(batch)) => plain.log.initialize(*batch),
        Some(FirstWrite::Snapshot(meta)) => plain.applying.start(ApplyTask::Capture(meta)),
        None => {}
    }
}
