//! Protects data that a state machine has from before kontiki.
//!
//! Such data is in no log. Each founder of a cluster takes its own state as the first one, so with
//! several founders, the replicas would differ. A server that joins receives the state of the
//! cluster, which would erase the data. Only a server that forms a cluster alone replicates it.

use crate::common::id::LogId;
use crate::driver::jobs::call_application;
use crate::parts::Parts;
use crate::results::database::DatabaseMismatch;
use crate::results::operations::StartError;
use crate::state::companion::Companion;
use crate::storage::Recovered;

/// Whether the state machine had data without a position when the node started.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ExistingData {
    Absent,
    /// The data may be the only copy, and `restore` would erase it.
    Protected,
    /// `restore` sets the data aside, or the application has chosen to discard it.
    Replaceable,
}

impl ExistingData {
    /// Finds out at startup whether the state machine has data from before it was replicated, and
    /// also returns its applied position.
    ///
    /// Joining a cluster replaces the state. So this returns an error if the data must not be
    /// erased (`Protected`), and the node could join without a further call of the application.
    pub(crate) async fn detect_and_check(
        parts: &mut Parts,
        companion: Option<&dyn Companion>,
        recovered: &Recovered,
    ) -> Result<(Self, LogId), StartError> {
        let applied = call_application(parts.state_machine.applied()).await;
        let applied = applied.map_err(StartError::state_machine)?;
        let existing_data = Self::ask(parts, companion, applied).await?;

        // This server has already formed or joined a cluster. The restore that follows compares
        // protected data with the state of that cluster.
        let has_cluster_state = recovered.base.log_id.index > 0;
        if has_cluster_state {
            return Ok((existing_data, applied));
        }

        let config = &parts.config;
        let has_cluster_id = recovered.identity.is_some_and(|identity| !identity.cluster.is_nil());
        let lists_peers = config.cluster.iter().any(|address| *address != config.address);
        let may_join = has_cluster_id || lists_peers;
        if existing_data == Self::Protected && may_join {
            return Err(DatabaseMismatch::NotEmpty.into());
        }
        Ok((existing_data, applied))
    }

    /// Returns whether this server may be one of so many founders of a cluster.
    pub(crate) fn may_found(self, founders: usize) -> bool {
        founders <= 1 || self == Self::Absent
    }

    async fn ask(
        parts: &mut Parts,
        companion: Option<&dyn Companion>,
        applied: LogId,
    ) -> Result<Self, StartError> {
        if companion.is_some_and(Companion::has_imported_state) {
            return Ok(Self::Replaceable);
        }
        // Data from before kontiki has no position.
        if applied != LogId::default() {
            return Ok(Self::Absent);
        }

        let machine = &mut parts.state_machine;
        let has_data = call_application(async { machine.has_existing_data().await }).await;
        Ok(match has_data.map_err(StartError::state_machine)? {
            true if parts.config.discard_existing_data => Self::Replaceable,
            true => Self::Protected,
            false => Self::Absent,
        })
    }
}
