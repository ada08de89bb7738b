//! The periodic work of a node, in the order in which it is done.

use crate::driver::Driver;
use crate::driver::commands::lost_responses;
use crate::driver::leadership::step_down_if_replaceable;
use crate::driver::peers::request_kind::RequestKind;
use crate::driver::plain::Plain;
use crate::transport::Rejection;

impl Driver {
    /// Advances the clock of the core, and runs the periodic work of all components and features.
    pub(in crate::driver) fn handle_tick(&mut self) {
        self.features.before_tick(&mut self.plain);
        self.advance_core();
        self.features.watch_leader_and_disk(&mut self.plain);

        self.expire_operations();
        self.check_health();
        self.features.manage_cluster(&mut self.plain);

        let next = self.plain.members.update_own_entry(&mut self.plain.node);
        self.plain.pass(next);
        self.features.find_cluster(&mut self.plain);

        self.report_progress();
        self.features.consider_sleep(&mut self.plain);
    }

    fn advance_core(&mut self) {
        let Plain { node, snapshots, .. } = &mut self.plain;
        if let Some(config) = node.shared.take_changed_config() {
            node.env.config = config;
            snapshots.settings_changed(node);
        }

        node.core.handle_tick();
        // Followers usually learn the commit index with the next command. In case no command
        // follows, tell the core that they are waiting, so that it sends the index separately.
        node.core.note_awaited_commit();
        // End the pause after a request that could not be sent, or after a rejected read.
        node.requests.resume();
    }

    /// Fails the operations whose deadline has passed.
    fn expire_operations(&mut self) {
        lost_responses::ask_leader(&mut self.plain.node);
        let admission_limit = self.features.check_waiting_commands(&mut self.plain);

        let Plain { node, commands, members, reads, snapshots, .. } = &mut self.plain;
        commands.expire(node, admission_limit);
        reads.expire(node);
        for request in node.requests.expire(node.now) {
            match request {
                RequestKind::ReadIndex(round) => reads.handle_timeout(round),
                request => request.respond(Err(Rejection::Unknown)),
            }
        }
        self.features.expire_joiners(node);
        members.changes.expire(node);

        snapshots.expire_transfers(node);
        // A partly received snapshot is useless once the log has caught up with it, unless it
        // replaces an outvoted state.
        let needed_after = node.shared.fence.paused_at().unwrap_or_else(|| node.core.commit());
        node.shared.reception.discard_up_to(needed_after);
    }

    /// Checks the disk, the read rounds and the state machine of this server.
    fn check_health(&mut self) {
        let Self { plain: Plain { node, leadership, log, reads, .. }, features } = self;
        features.report_health(node, log.disk_state(node.now));

        if let Some(obstacle) = log.tick(node) {
            step_down_if_replaceable(node, obstacle);
        }
        features.check_directory(node);
        if let Some(obstacle) = reads.tick(node) {
            step_down_if_replaceable(node, obstacle);
        }
        leadership.watch_state_machine(node);
    }

    /// Publishes which members are silent, and their replication progress.
    fn report_progress(&mut self) {
        let Self { plain, features } = self;
        plain.node.report_silence();
        plain.node.ask_about_removals();
        let progress = features.progress(plain);
        plain.node.publish_progress(progress, &plain.event_loop.timings);
    }
}
