//! Starts a node. [`start`] lists the phases, and the submodules implement them.

use std::path::Path;
use std::sync::Arc;

pub(super) mod existing_data;
mod node;
mod settings;
mod state;
pub(super) mod stored_state;
mod stores;
mod tasks;

use self::node::{StartingNode, start_core, start_removed};
use self::settings::{Settings, check_settings};
use self::state::{InitialState, restore_state};
use self::stores::{prune_snapshots, recover_stores};
use self::tasks::spawn_tasks;
use super::{ServerEnv, SharedNode};
use crate::config::Config;
use crate::parts::Parts;
use crate::results::operations::StartError;

/// Starts a node, which may be one of several in a [`Host`](crate::Host). Returns the state that
/// its handles share with it.
pub(crate) async fn start(
    mut parts: Parts,
    server: ServerEnv,
) -> Result<Arc<SharedNode>, StartError> {
    // Check the settings first, so that a mistake leaves the stores untouched.
    let settings = check_settings(&mut parts, server)?;
    let (mut parts, stored) = recover_stores(parts, &settings).await?;

    let restored = match restore_state(&mut parts, &settings, &stored).await? {
        InitialState::Removed(removed) => return start_removed(parts, &settings, stored, removed),
        InitialState::Restored(restored) => *restored,
    };

    let node = start_core(&parts, &settings, stored, restored)?;
    report_start(&parts, &settings, &node);
    prune_snapshots(&*parts.snapshots, &parts.config, &node.shared, &node.restored).await;

    spawn_tasks(parts, settings, node).await
}

/// Logs the start, warns of doubtful settings, and reports a removal that the log contains.
fn report_start(parts: &Parts, settings: &Settings, node: &StartingNode) {
    let shared = &node.shared;
    let is_standalone = !settings.server.is_group();
    if is_standalone {
        log_start(node, &parts.config, settings.server.path.as_deref());
    }

    shared.warn_of_ignored(&settings.ignored(parts));
    shared.record_stored_removal();
}

/// Logs what has started, and from which data.
fn log_start(node: &StartingNode, config: &Config, directory: Option<&Path>) {
    let cluster = node.shared.local().cluster;
    let restored = node.restored.replayed.last;
    let last = node.core.last();
    tracing::info!(
        parent: &node.shared.span,
        version = %env!("CARGO_PKG_VERSION"),
        application_version = config.application_version,
        address = config.address,
        directory = directory.map(|path| display(path.display())),
        cluster = (!cluster.is_nil()).then(|| display(cluster)),
        %restored,
        %last,
        "the server has started"
    );
}
