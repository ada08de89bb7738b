//! Checks the settings of a node before it touches its stores.

use std::sync::Arc;

use crate::config::Ticks;
use crate::driver::ServerEnv;
use crate::driver::features::joining::permit::PermitSettings;
use crate::parts::Parts;
use crate::results::operations::StartError;
use crate::state::companion::Companion;
use crate::storage::StorageError;

/// The settings of a node in addition to those in its [`Parts`].
pub(super) struct Settings {
    pub(super) ticks: Ticks,
    pub(super) companion: Option<Arc<dyn Companion>>,
    pub(super) server: ServerEnv,
    pub(super) permit: PermitSettings,
    /// The value of `max_inflight_appends` before it was limited to the queue of the transport.
    requested_inflight_appends: usize,
}

impl Settings {
    /// Returns a warning for each setting without an effect.
    pub(super) fn ignored(&self, parts: &Parts) -> Vec<String> {
        let mut warnings = parts.config.ignored(self.requested_inflight_appends);

        if parts.config.fsync_watermark && parts.log.maintenance().is_none() {
            let reason = "the log is not in files, or its wrapper does not forward `maintenance`";
            warnings.push(format!("Config::fsync_watermark is ignored: {reason}"));
        }
        warnings
    }
}

/// Validates the configuration, and adapts it to the state machine and the transport.
pub(super) fn check_settings(
    parts: &mut Parts,
    mut server: ServerEnv,
) -> Result<Settings, StartError> {
    let ticks = parts.config.ticks()?;

    let companion = parts.state_machine.companion();
    if companion.is_some() {
        parts.config.support_envelopes();
    }
    if server.is_group() {
        parts.config.check_for_host()?;
    }

    let requested_inflight_appends = parts.config.max_inflight_appends;
    fit_to_transport(parts)?;

    // The catalog of a `Host` creates its groups, which therefore need no permit.
    let permit = match server.host() {
        Some(_) => PermitSettings::default(),
        None => PermitSettings::new(parts, &server)
            .map_err(StorageError::io("looking for the permit"))?,
    };
    // A node in memory is for tests, and no restart of it could keep its cluster.
    server.is_single &= !parts.log.is_in_memory();

    Ok(Settings { ticks, companion, server, permit, requested_inflight_appends })
}

/// Checks that the transport supports the configuration, and limits the appends to its queue.
fn fit_to_transport(parts: &mut Parts) -> Result<(), StartError> {
    let queue_bytes =
        parts.transport.check(&parts.config.address, parts.config.max_message_bytes())?;
    for address in &parts.config.cluster {
        parts.transport.check(address, 0)?;
    }

    parts.config.limit_appends_in_flight(queue_bytes);
    Ok(())
}
