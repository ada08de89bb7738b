//! Publishes how many groups are in which state. `docs/guide/monitoring.md` explains the gauges.

use std::sync::Weak;
use std::time::Duration;

use metrics::gauge;

use super::shared::{HostState, SharedHost};
use crate::results::status::Health;

/// Publishes the gauges of a host until it stops.
pub(super) async fn publish(shared: Weak<SharedHost>) {
    while let Some(host) = shared.upgrade().filter(|host| !host.is_stopping()) {
        host.publish_gauges();
        let timer = host.runtime.timer(host.runtime.now() + INTERVAL);
        drop(host);
        timer.await;
    }
}

impl SharedHost {
    fn publish_gauges(&self) {
        let [mut all, mut asleep, mut failed, mut led, mut unavailable, mut without_snapshot] =
            [0_u32; 6];
        let mut corrupt = 0;
        for replica in self.replicas().values() {
            all += 1;
            match &replica.state {
                HostState::Deleted | HostState::Deleting | HostState::Opening => {}
                HostState::Failed(_) => failed += 1,
                HostState::Running(running) => running.raft.with_status(|status| {
                    let is_open = matches!(
                        status.health(),
                        Health::CatchingUp | Health::Joining(_) | Health::Ready
                    );
                    asleep += u32::from(status.is_asleep);
                    corrupt += u32::from(status.has_corrupt_files);
                    led += u32::from(status.leader == Some(status.id));
                    unavailable += u32::from(!status.is_asleep && !is_open);
                    without_snapshot += u32::from(status.snapshot_error.is_some());
                }),
            }
        }
        let node = self.limits.name();
        for (name, count) in [
            ("raft.groups", all),
            ("raft.groups.asleep", asleep),
            ("raft.groups.corrupt", corrupt),
            ("raft.groups.failed", failed),
            ("raft.groups.led", led),
            ("raft.groups.unavailable", unavailable),
            ("raft.groups.withoutSnapshot", without_snapshot),
        ] {
            gauge!(name, "node" => node.to_owned()).set(f64::from(count));
        }
    }
}

const INTERVAL: Duration = Duration::from_secs(10);
