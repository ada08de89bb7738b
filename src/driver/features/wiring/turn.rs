//! The calls in each turn, and those of a shutdown.

use std::task::Context;

use crate::driver::context::NodeContext;
use crate::driver::features::Features;
use crate::driver::features::failover::LeaderWatch;
use crate::driver::features::lost_disks::directory::Directory;
use crate::driver::plain::Plain;
use crate::error::StopReason;
use crate::runtime::BoxFuture;

impl Features {
    /// Returns whether a request to the witness has ended.
    pub(crate) fn poll_finished_work(
        &mut self,
        node: &mut NodeContext,
        cx: &mut Context<'_>,
    ) -> bool {
        self.witness.poll(node, cx)
    }

    /// Returns whether the test of the leader's machine has ended. A message of the leader cancels
    /// the test, so this must follow the messages of the turn.
    pub(crate) fn poll_new_work(&mut self, node: &mut NodeContext, cx: &mut Context<'_>) -> bool {
        self.leader_watch.poll(node, cx)
    }

    /// Starts the next request to the witness.
    pub(crate) fn begin_effects(&mut self, node: &mut NodeContext, cx: &mut Context<'_>) {
        self.witness.start_operation(node, cx);
    }

    pub(crate) fn handle_leader_change(&mut self) {
        self.restore.handle_leader_change();
        self.log_time.handle_leader_change();
    }

    pub(crate) fn before_log_write(&mut self, node: &NodeContext) {
        self.space.publish_claim(node);
    }

    pub(crate) fn log_synced(&mut self, Plain { node, log, .. }: &mut Plain) {
        self.health.handle_synced(node, |now| log.disk_state(now));
    }

    pub(crate) fn log_written(&mut self, plain: &Plain) {
        self.space.log_written(plain.log.is_full());
    }

    /// Ends a `join` that has waited for the membership that the turn has published.
    pub(crate) fn turn_ended(&mut self, plain: &Plain) {
        self.forming.finish_joining(&plain.node, plain.applying.has_restore());
    }

    pub(crate) async fn before_clean_shutdown(&mut self, node: &mut NodeContext) {
        self.witness.release(node).await;
    }

    /// On a removed server, turns a clean shutdown into an error if its directory was replaced.
    pub(crate) fn check_shutdown(
        &self,
        node: &NodeContext,
        reason: StopReason,
    ) -> impl Future<Output = StopReason> + use<> {
        self.directory.check_shutdown(node, reason)
    }

    /// After data loss, marks the data directory so that it is not deleted.
    pub(crate) fn protect_after_data_loss(
        node: &NodeContext,
        reason: &StopReason,
    ) -> BoxFuture<'static> {
        Directory::protect_after_data_loss(node, reason)
    }

    /// Fails the pending calls, and ends the pending test, because the node stops.
    pub(crate) fn fail_all(&mut self, node: &NodeContext) {
        self.forming.fail_all();
        self.leader_watch = LeaderWatch::new(node.now);
    }
}
