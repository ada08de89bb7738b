//! Brings the state machine to a state from which the log continues.

use std::sync::Arc;

use super::existing_data::ExistingData;
use super::settings::Settings;
use super::stored_state::{Restored, restore};
use super::stores::StoredData;
use crate::config::Config;
use crate::driver::features::lost_disks::foreign_database::find_removal;
use crate::error::Removed;
use crate::membership::Membership;
use crate::parts::Parts;
use crate::results::operations::StartError;
use crate::state::batch::Batch;
use crate::state::companion::{Companion, Starting};
use crate::state::sessions::COMMAND_HEAD_BYTES;

/// The result of [`restore_state`].
pub(super) enum InitialState {
    /// The cluster has removed this server, and the database belongs to its replacement.
    Removed(Removed),
    Restored(Box<Restored>),
}

/// Restores the state machine from a snapshot, or checks that its stored state fits the log.
pub(super) async fn restore_state(
    parts: &mut Parts,
    settings: &Settings,
    stored: &StoredData,
) -> Result<InitialState, StartError> {
    let StoredData { recovered, snapshots, membership, .. } = stored;
    parts.state_machine.attach(Arc::clone(&parts.runtime));

    // `restore` below fails if another server has taken over the database. If the cluster has
    // removed this server, it must start anyway, so that the application learns of the removal.
    if let Some(removed) = find_removal(parts, recovered, membership).await? {
        return Ok(InitialState::Removed(removed));
    }

    // The companion is an optional part of the state machine that prepares commands before they are
    // proposed. It may reject the version or the settings of the cluster.
    let companion = settings.companion.as_deref();
    if let Some(companion) = companion {
        check_companion(companion, &parts.config, membership)?;
    }

    // Data from before the application was replicated must not be overwritten by accident.
    let (existing_data, applied) =
        ExistingData::detect_and_check(parts, companion, recovered).await?;
    let positions = membership.positions();
    let restored = restore(parts, snapshots, recovered, positions, existing_data, applied).await?;
    Ok(InitialState::Restored(Box::new(restored)))
}

/// Lets the companion of the state machine check whether this release can run in the cluster.
fn check_companion(
    companion: &dyn Companion,
    config: &Config,
    membership: &Membership,
) -> Result<(), StartError> {
    let overhead = Batch::BYTES_AROUND_ONE + COMMAND_HEAD_BYTES;
    let is_alone = config.cluster.iter().all(|address| *address == config.address);
    let has_members = membership.members().next().is_some();

    let starting = Starting {
        version: membership.version(),
        max_envelope_bytes: config.max_command_bytes.saturating_sub(overhead),
        may_found: is_alone && !has_members,
    };
    companion.check(&starting).map_err(StartError::state_machine)
}
